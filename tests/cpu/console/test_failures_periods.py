"""The overview's counts are right for the period that it states, also of a step's tries."""

from __future__ import annotations

from urllib.parse import unquote

import pytest

from raytx.console import failures
from raytx.console.queries import Queries
from raytx.console.security import Access
from raytx.definitions.settings import LogLevel
from raytx.orchestrator.transaction_log import older_aborts
from raytx.storage.data_directory import DataDirectory
from raytx.telemetry.event_log import configure_logging, iso, log_event
from raytx.wire.records import Decided, Decision, Ended
from unit.console.site import ConsoleSite, begun, transaction_id, write_log

CODES = ("E_TIMEOUT", "SOLD_OUT", "")
COUNT = 90


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    records = []
    for number in range(COUNT):
        start = begun(number)
        code = CODES[number % len(CODES)]
        decision = Decision.ABORT if code else Decision.COMMIT
        decided = Decided(
            start.transaction, decision, start.began_ms, code, "", "inventory", "receive"
        )
        records += [start, decided, Ended(start.transaction, start.began_ms)]
    found = DataDirectory(tmp_path_factory.mktemp("periods") / "data")
    write_log(found, records)
    return found


@pytest.mark.parametrize(
    ("runs_max", "found_max", "is_cut"), [(99, 99, False), (2, 99, True), (99, 6, True)]
)
def test_a_count_covers_exactly_its_period(directory, monkeypatch, runs_max, found_max, is_cut):
    monkeypatch.setattr(failures, "READ_MAX", 4)
    monkeypatch.setattr(older_aborts, "RUN_ROWS", 7)
    monkeypatch.setattr(older_aborts, "RUNS_MAX", runs_max)
    monkeypatch.setattr(older_aborts, "FOUND_MAX", found_max)
    groups = Queries(directory, "raytx.actors.shop:app").failures().groups
    assert [group.cause.code for group in groups] == ["E_TIMEOUT", "SOLD_OUT"]
    for first, group in enumerate(groups):
        began_ms = [begun(number).began_ms for number in range(first, COUNT, len(CODES))]
        assert group.transactions == sum(at_ms > group.since_ms for at_ms in began_ms)
        assert bool(group.since_ms) == is_cut
        assert not group.may_have_more


@pytest.mark.parametrize(
    ("older", "newer"),
    [
        (("E_TIMEOUT", "payment", "checkout"), ("E_TIMEOUT", "inventory", "checkout")),
        (("E_TIMEOUT", "payment", "refund"), ("E_TIMEOUT", "payment", "checkout")),
        (("DECLINED", "payment", "checkout"), ("SOLD_OUT", "inventory", "checkout")),
    ],
)
def test_a_flood_of_aborts_does_not_hide_an_older_cause(tmp_path, monkeypatch, older, newer):
    monkeypatch.setattr(failures, "READ_MAX", 4)
    monkeypatch.setattr(older_aborts, "RUN_ROWS", 7)
    monkeypatch.setattr(older_aborts, "FOUND_MAX", 6)
    records = []
    for number, (code, service, flow) in enumerate([older] * 3 + [newer] * 30):
        start = begun(number, flow)
        decided = Decided(start.transaction, Decision.ABORT, start.began_ms, code, "", service)
        records += [start, decided, Ended(start.transaction, start.began_ms)]
    directory = DataDirectory(tmp_path / "data")
    write_log(directory, records)
    flood, hidden = Queries(directory, "raytx.actors.shop:app").failures().groups
    assert (hidden.cause.code, hidden.cause.service, hidden.cause.saga) == older
    assert hidden.may_have_more
    page = ConsoleSite(directory, Access()).browser().get("/").text
    assert f"until={iso(flood.since_ms)}" in unquote(page)


def test_the_tries_before_a_restart_count_too(directory):
    where = {"transaction": transaction_id(0), "step": "receive", "level": "ERROR"}
    configure_logging("inventory", directory.path, LogLevel.INFO, stderr=False)
    try:
        for attempt in (1, 2, 3, 1, 2):
            log_event("ask_failed", **where, attempt=attempt, message="answered 503")
    finally:
        configure_logging("inventory", None, LogLevel.OFF, stderr=False)
    page = ConsoleSite(directory, Access()).browser().get(f"/transactions/{transaction_id(0)}")
    assert "5 attempts" in page.text
