"""The audit, exports, copies and erasures treat holds and the log's votes as stored data."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest
from msgspec.structs import replace

from polling import WAIT_S, until
from raytx import IndefiniteError, Operator
from raytx.actors.runtime.stored_state.store import decode_lock, lock_columns
from raytx.admin.audit.auditor import audit
from raytx.admin.data.backup import copy_deployment
from raytx.orchestrator.transaction_log import eraser
from raytx.storage.engines import place_at
from raytx.wire.messages import Kind
from stored_data import theatre
from stored_data.clinic import ANN, assert_audit_passes, read_log, settle
from stored_data.erasing import forget, on_sqlite, places_of
from stored_data.exporting import exported
from stored_data.theatre import asleep, lock_rows, pay, run, start, state_of


@pytest.fixture
def busy(data, monkeypatch) -> str:
    """A stopped deployment in which one flow holds, and two commits are only in the log's votes.

    One of those commits ends a hold.
    """
    with start(data) as client:
        run(client, "restock", teas=10)
        asleep(client, "reserve", "ann")
        asleep(client, "reserve", "bob", seat="B1", guest="bob", teas=2)
        until(lambda: lock_rows(data) == ["(held)"] * 2)
        settle(client)
    with theatre.losing(monkeypatch, lambda one: one.kind is Kind.COMMIT), start(data) as client:
        client.signal(theatre.paid, theatre.Done(), key="bob").answer(WAIT_S)
        assert client.lookup(key="bob").outcome().committed
        assert client.submit("restock", {"teas": 5}).outcome().committed
        client.deployment.stop()
    assert state_of(data) == {"tea": 10}
    assert len(votes_in(data)) == 2
    return data


def votes_in(data) -> list:
    with read_log(place_at(data)) as log:
        return log.votes()


def test_an_export_applies_the_logged_votes_and_leaves_out_the_holds(busy, tmp_path) -> None:
    assert_audit_passes(place_at(busy), theatre.app)
    found = exported(place_at(busy), tmp_path / "out", theatre.app)
    assert found["hall"] == {"B1": "bob", "tea": 13}


def test_a_copy_on_the_other_engine_has_the_holds_and_redoes_the_votes(
    busy, postgres_url, tmp_path, monkeypatch
) -> None:
    copy = str(tmp_path / "copy") if "://" in busy else postgres_url
    copy_deployment(place_at(busy), place_at(copy), theatre.app, lambda _: None)
    with start(copy) as client:
        assert run(client, "book").code == "E_HELD"
        assert pay(client, "ann").committed
        settle(client)
    assert state_of(copy) == {"A1": "ann", "B1": "bob", "tea": 10}
    assert_audit_passes(place_at(copy), theatre.app)
    # The log of the copy accepts the carried votes of the copy's services.
    theatre.commit_without_applying(copy, monkeypatch, "restock")
    assert len(votes_in(copy)) == 1


def execute(path, statement: str, values=()) -> list:
    with closing(sqlite3.connect(path)) as connection, connection:
        return connection.execute(statement, values).fetchall()


def lose_the_hold(place, holder: str) -> None:
    execute(place.service_path("hall"), "DELETE FROM locks WHERE txn = ?", [holder])


def hold_a_step_of_no_stage(place, holder: str) -> None:
    store = place.service_path("hall")
    ((data,),) = execute(store, "SELECT data FROM locks WHERE txn = ?", [holder])
    hold = decode_lock(data)
    extra = replace(hold.earlier[0], row=replace(hold.earlier[0].row, step="extra"))
    row = lock_columns(replace(hold, earlier=(*hold.earlier, extra)))
    execute(store, "REPLACE INTO locks VALUES (?, ?, ?, ?, ?, ?)", row)


def lose_the_votes(place, _holder: str) -> None:
    execute(place.log_path, "DELETE FROM raytx_votes")


@on_sqlite
@pytest.mark.parametrize(
    ("damage", "step"),
    [(lose_the_hold, "seat"), (hold_a_step_of_no_stage, "extra"), (lose_the_votes, "restock")],
)
def test_the_audit_finds_what_a_hold_or_a_commit_lacks(busy, damage, step) -> None:
    place = place_at(busy)
    with read_log(place) as log:
        holder = log.identify("ann")
    damage(place, holder)
    report = audit(place.path, theatre.app)
    assert not report.ok
    assert f"{step!r}" in str(report.examples)


def test_nothing_remains_of_an_erased_flow_with_parts(data) -> None:
    with start(data) as client:
        run(client, "book")
        # The flow's first booking is refused, and the result of its second one has the address.
        holder = asleep(client, "reserve", "erased", guest=ANN)
        until(lambda: lock_rows(data) == ["(held)"])
        assert forget(client, [holder]) != [("done", "")]
        assert not client.cancel(key="erased").outcome().committed
        settle(client)
        assert places_of(ANN, data)
        assert forget(client, [holder]) == [("done", "")]
        assert places_of(ANN, data) == []
    assert_audit_passes(place_at(data), theatre.app)


@on_sqlite
def test_an_erasure_waits_until_older_votes_have_left_the_log(data, monkeypatch) -> None:
    monkeypatch.setattr(eraser, "VOTES_CHECKS", 1)
    with start(data) as client:
        erased = run(client, "restock", guest=ANN).transaction
        settle(client)
        with theatre.losing(monkeypatch, lambda one: one.kind is Kind.COMMIT):
            other = client.submit("book", {}).outcome().transaction
            with pytest.raises(IndefiniteError, match=f"acknowledged the commit of {other}"):
                Operator(client, 1.5).forget([erased], who="dpo")
        assert forget(client, [erased]) == [("done", "")]
        assert votes_in(data) == []
        assert places_of(ANN, data) == []
