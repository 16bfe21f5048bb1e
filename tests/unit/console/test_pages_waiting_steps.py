"""`show`, `status` and the console report that a step is waiting, since when, and why."""

from __future__ import annotations

import json
from contextlib import closing

import pytest
from typer.testing import CliRunner

from raytx.cli.main import cli
from raytx.console.security import Access
from raytx.orchestrator.transaction_log.queries import WaitingSteps
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.data_directory import DataDirectory
from raytx.wire.records import Decided, Decision, Parked
from unit.console.site import (
    BEGAN_MS,
    HOSTILE,
    ConsoleSite,
    begun,
    status_of,
    transaction_id,
    write_log,
)

REASON = f"a reviewer is asked {HOSTILE}"
SINCE_MS = BEGAN_MS + 5


def wait(number, reason, at_ms, step="receive"):
    return Parked(
        transaction_id(number),
        step,
        code="",
        message=reason,
        at_ms=at_ms,
        service="inventory",
        is_wait=True,
    )


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """Transactions 0 and 1 are waiting, 2 has stopped waiting, and 3 waits after its commit."""
    found = DataDirectory(tmp_path_factory.mktemp("waiting") / "data")
    records = [
        *(begun(number) for number in range(4)),
        wait(0, "an earlier reason", SINCE_MS),
        wait(0, REASON, SINCE_MS),
        wait(1, "later", SINCE_MS + 1),
        wait(2, "over", BEGAN_MS),
        wait(2, "", SINCE_MS),
        Decided(transaction_id(3), Decision.COMMIT, BEGAN_MS),
        wait(3, "the printer is busy", SINCE_MS + 2, "print"),
    ]
    write_log(found, records)
    return found


def test_the_backlog_lists_waiting_steps_without_treating_them_as_faults(directory):
    with closing(LogReader(directory.read_log())) as log:
        backlog = log.backlog(BEGAN_MS + 3_600_000)
        assert log.verify() == []
    assert backlog.waiting == (
        WaitingSteps(
            "inventory",
            "receive",
            transactions=2,
            transaction=transaction_id(0),
            since_ms=SINCE_MS,
            reason=REASON,
        ),
        WaitingSteps(
            "inventory",
            "print",
            transactions=1,
            transaction=transaction_id(3),
            since_ms=SINCE_MS + 2,
            reason="the printer is busy",
        ),
    )
    assert backlog.open == 4
    assert backlog.unfinished == 0
    assert backlog.parked == {}


def test_show_prints_the_reason_and_start_of_a_wait(directory):
    words = [
        "show",
        transaction_id(0),
        "--data",
        str(directory.path),
        "--app",
        "raytx.actors.shop:app",
    ]
    shown = json.loads(CliRunner().invoke(cli, [*words, "--json"]).stdout)
    assert shown["waiting"] == [{"step": "receive", "reason": REASON, "since_ms": SINCE_MS}]
    assert "waiting: step receive since 20" in CliRunner().invoke(cli, words).stdout


@pytest.mark.parametrize("path", ["/", f"/transactions/{transaction_id(0)}"])
def test_the_console_shows_the_reason_as_text(directory, path):
    text = ConsoleSite(directory, Access()).browser().get(path).text
    assert "a reviewer is asked &lt;" in text
    assert "<script>alert" not in text


@pytest.mark.parametrize(("reported", "is_known"), [({"blocked": []}, True), ({}, False)])
def test_the_silence_of_an_older_shard_does_not_mean_that_nothing_waits(
    directory, reported, is_known
):
    site = ConsoleSite(directory, Access())
    site.link.attach(status_of("shard-0", "orchestrator", **reported))
    page = site.browser().get("/waiting?service=payment").text
    assert ("No transaction is waiting" in page) == is_known
    assert ("4 open transactions" in page) != is_known
