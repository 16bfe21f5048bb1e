"""The audit lists resolved steps apart from violations, and excuses only unfinished rows."""

from __future__ import annotations

import pytest

from raytx.wire.records import Decision, Resolved
from unit.admin.fake_stores import BEGAN_MS, FakeLog, History, id_of


def assert_resolved(history: History, number: int, step: str, decision: Decision) -> None:
    one = Resolved(id_of(number), step, decision, "ann", "refunded by hand", at_ms=5)
    history.log.assertions.setdefault(id_of(number), []).append(one)


def test_a_resolved_step_is_listed_but_is_not_a_violation() -> None:
    history = History()
    history.begin(90, "aborted")
    history.row(90, "charge", "PREPARED")
    assert history.audit().by_check["orphan_hold"] == 1
    assert_resolved(history, 90, "charge", Decision.ABORT)
    report = history.audit()
    assert report.ok
    assert report.asserted == 1
    assert [one.step for one in report.asserted_steps] == ["charge"]
    assert report.asserted_steps[0].who == "ann"
    assert history.audit().to_json()["asserted_steps"][0]["reason"] == "refunded by hand"


@pytest.mark.parametrize(
    ("state", "decision", "row"),
    [
        ("aborted", Decision.ABORT, "COMMITTED"),
        ("committed", Decision.COMMIT, "ROLLED_BACK"),
        ("committed", Decision.COMMIT, ""),
    ],
)
def test_a_resolution_does_not_excuse_a_row_that_contradicts_the_decision(
    state: str, decision: Decision, row: str
) -> None:
    history = History()
    history.begin(90, state, flow="give")
    if row:
        history.row(90, "charge", row)
    assert_resolved(history, 90, "charge", decision)
    report = history.audit()
    assert report.by_check["atomicity"] == 1
    assert report.asserted == 1


def test_a_lost_row_is_found_even_after_the_retention_period() -> None:
    history = History()
    history.begin(90, "committed", flow="give")
    assert_resolved(history, 90, "charge", Decision.COMMIT)
    history.log.watermark_ms = BEGAN_MS + 1_000
    # A resolution that no ledger has confirmed is not purged.
    assert history.audit().by_check["atomicity"] == 1


def test_a_performed_step_that_was_resolved_may_be_purged() -> None:
    history = History()
    history.begin(90, "committed", flow="give")
    resolved = Resolved(
        id_of(90), "charge", Decision.COMMIT, "ann", "told by hand", at_ms=5, awaited=False
    )
    history.log.assertions[id_of(90)] = [resolved]
    history.log.watermark_ms = BEGAN_MS + 1_000
    assert history.audit().ok


def test_a_resolution_excuses_its_own_step_only() -> None:
    history = History()
    history.begin(90, "aborted")
    history.row(90, "charge", "PREPARED")
    history.row(90, "hold", "PREPARED")
    assert_resolved(history, 90, "charge", Decision.ABORT)
    assert history.audit().violations == 1


def test_a_ledger_that_caught_up_during_the_audit_is_not_a_violation() -> None:
    history = History()
    history.begin(90, "aborted")
    history.row(90, "charge", "PREPARED")
    assert_resolved(history, 90, "charge", Decision.ABORT)
    history.earlier = FakeLog(history.log.summaries, assertions=history.log.assertions)
    # By the second reading, the ledger has confirmed the resolution.
    history.log.assertions = {}
    report = history.audit()
    assert report.ok
    assert report.asserted == 0
