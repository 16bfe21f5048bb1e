"""Upper limits on measurements, and the minimum activity that a run needs to prove anything."""

from __future__ import annotations

import pytest
from rich.console import Console

from raytx.loadgen.checker.check import Limits, check_caps, check_enough, gauges
from raytx.loadgen.checker.report import CheckReport, Invariant
from raytx.loadgen.clients.history import Note


def notes():
    return [
        Note(1, 1, what="measured", values={"shard-0.rss_bytes": 5, "log.rss_bytes": 9}),
        Note(2, 2, what="measured", values={"shard-0.rss_bytes": 8}),
        Note(3, 3, what="killed", values={"shard-0.rss_bytes": 99}),
    ]


def test_gauges_keep_their_highest_values():
    assert gauges(notes()) == {"shard-0.rss_bytes": 8, "log.rss_bytes": 9}


@pytest.mark.parametrize(
    ("caps", "message"),
    [
        ({"*.rss_bytes": 9}, ""),
        ({"shard-*": 7}, "it reached 8, but the cap is 7"),
        ({"files": 1}, "no value of that name"),
        ({}, ""),
        ({"log.rss_bytes": 8, "shard-0.*": 8}, "it reached 9"),
    ],
)
def test_an_exceeded_cap_is_a_violation(caps, message):
    report = CheckReport()
    check_caps(Limits(caps=caps), gauges(notes()), report)
    assert report.ok is not bool(message)
    if message:
        assert message in report.findings[Invariant.BOUNDED].first.text


@pytest.mark.parametrize("name", ["commits", "aborts", "duplicates"])
def test_a_run_with_too_little_activity_is_rejected(name):
    report = CheckReport()
    report.counts.update(told_committed=5, told_aborted=5, duplicates=5)
    check_enough(Limits(**{f"{name}_min": 5}), report)
    assert report.ok
    check_enough(Limits(**{f"{name}_min": 6}), report)
    assert "at least 6" in report.findings[Invariant.ENOUGH].first.text


def test_the_first_and_the_worst_violation_are_reported():
    report = CheckReport()
    assert report.worst is None
    assert report.violations == 0
    assert report.ok is True
    report.add(Invariant.BOUNDED, "a", "some", weight=5, times=3)
    report.add(Invariant.CONSERVED, "b", "first", weight=1)
    report.add(Invariant.CONSERVED, "c", "worst", weight=7)
    report.add(Invariant.CONSERVED, "d", "last", weight=7)
    report.equal(Invariant.CONSERVED, "e", "it", 1, 1)
    assert report.violations == 6
    assert str(report.worst) == "C c: worst"
    plain = report.to_json()
    assert plain["findings"]["C"] == {"first": "C b: first", "worst": "C c: worst"}
    assert plain["by_invariant"]["C"] == 3
    assert plain["by_invariant"]["B"] == 3
    assert plain["by_invariant"]["A"] == 0


def test_a_report_is_printed_as_readable_text():
    console = Console(width=200)
    report = CheckReport()
    report.counts["reads"] = 1_234
    report.left_out.append("replay of x: rows were purged")
    with console.capture() as captured:
        console.print(report.render())
    assert "history ok" in captured.get()
    assert "reads 1,234" in captured.get()
    assert "not checked: replay of x" in captured.get()
    report.add(Invariant.KEPT, "key", "told COMMITTED, the log says ABORTED")
    with console.capture() as captured:
        console.print(report.render())
    assert "history BROKEN" in captured.get()
    assert "told COMMITTED, the log says ABORTED" in captured.get()
