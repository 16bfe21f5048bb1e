"""Operators and callers see a flow's holds and fallbacks, but none of its built-in steps."""

from __future__ import annotations

import io

import pytest
from rich.console import Console

from polling import WAIT_S, until
from raytx.admin.health.diagnosis import advise
from raytx.admin.health.observation import observe
from raytx.admin.timeline.chart import tracks
from raytx.admin.timeline.history import timeline, with_live_state
from raytx.admin.timeline.steps import GrantedLock, HeldKey
from raytx.cli.show import render
from raytx.cli.status import backlog_lines
from raytx.client.changes import read_page
from raytx.client.json_forms import json_commit
from raytx.storage.engines import place_at
from raytx.wire.statuses import read_statuses
from stored_data import theatre
from stored_data.theatre import asleep, lock_rows, pay, run, start

pytestmark = pytest.mark.parametrize("data", ["sqlite"], indirect=True)


def shown(data, transaction: str):
    return timeline(place_at(data).path, theatre.app, transaction)


def text_of(view) -> str:
    out = io.StringIO()
    Console(file=out, width=160).print(render(view))
    return out.getvalue()


def steps_of(view) -> list[tuple]:
    return [(one.step, one.state, one.code, one.abandoned) for one in view.steps]


def test_a_sleeper_shows_its_held_keys_and_warns_of_refusals(data) -> None:
    with start(data) as client:
        run(client, "restock", teas=10)
        holder = asleep(client, "reserve", "ann")
        until(lambda: lock_rows(data) == ["(held)"])
        view = shown(data, holder)
        assert [one.holds for one in view.steps] == [[HeldKey("A1")], [HeldKey("tea", -3)]]
        assert [track.step for track in tracks(view, view.began_ms)] == ["seat", "tea", "paid"]
        assert 'step tea holds at hall: key "tea" (takes 3)' in text_of(view)
        assert [run(client, "book").code for _ in range(2)] == ["E_HELD"] * 2

        def observed():
            place = place_at(data)
            return observe(place, place.record(), read_statuses(client.deployment.statuses()))

        assert "1 flow with holds at hall" in backlog_lines(observed())
        (warning,) = (one for one in advise(observed()) if "refused" in one.what)
        assert warning.what.startswith(f"hall refused 2 steps in 5 min: {holder} (reserve, waiting")
        assert warning.what.endswith("holds key 'A1'")
        assert f"raytx cancel {holder}" in warning.do
        pay(client, "ann")
        assert not [one for one in advise(observed()) if "refused" in one.what]


def test_refused_and_undone_steps_are_shown_as_such_and_have_no_result(data) -> None:
    with start(data) as client:
        run(client, "restock", teas=10)
        run(client, "book")
        handle = client.submit("reserve", {"guest": "bob"}, key="bob")
        waiting = handle.waiting().answer(WAIT_S)
        assert list(waiting.results) == ["standing"]
        until(lambda: lock_rows(data) == ["(held)"])
        assert sorted(steps_of(shown(data, "bob"))) == [
            ("seat", "REFUSED", "TAKEN", False),
            ("standing", "PREPARED", "", False),
            ("tea", "ROLLED_BACK", "", True),
        ]
        assert "stage 0: undo tea; hold standing; wait for paid" in text_of(shown(data, "bob"))
        assert list(pay(client, "bob").results) == ["standing"]
    view = shown(data, "bob")
    assert sorted(steps_of(view)) == [
        ("seat", "REFUSED", "TAKEN", True),
        ("standing", "COMMITTED", "", False),
        ("tea", "ROLLED_BACK", "", True),
    ]
    assert "(resume" not in text_of(view) + str(view.to_json())
    *_, commit = read_page(place_at(data), None).commits
    assert json_commit(theatre.app, commit)["results"] == {"standing": {"text": "Standing bob"}}


def test_carried_locks_come_from_the_service(data, monkeypatch) -> None:
    async def both(tx, order):
        await tx.step(theatre.hall.transact_book, order, name="seat")
        await tx.step(theatre.hall.transact_restock, order, name="lost")

    app = theatre.app_with(both=both)
    with theatre.losing(monkeypatch, lambda one: one.step == "lost"), start(data, app) as client:
        transaction = client.submit("both", {}).accepted().answer(WAIT_S)

        def live_steps():
            return with_live_state(
                shown(data, transaction), read_statuses(client.deployment.statuses())
            ).steps

        (step,) = until(live_steps)
        assert step.step == "seat"
        assert step.state == "PREPARED"
        assert step.locks == [GrantedLock("A1", "exclusive")]
        assert not client.cancel(transaction=transaction).outcome().committed
        client.deployment.stop()


def test_the_locks_of_an_unapplied_commit_come_from_the_log(data, monkeypatch) -> None:
    unapplied = theatre.commit_without_applying(data, monkeypatch, "book", seat="B1")
    assert shown(data, unapplied).steps[0].locks == [GrantedLock("B1", "exclusive")]
