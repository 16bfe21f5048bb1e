"""The change feed, in Python, on the command line and over HTTP."""

from __future__ import annotations

import asyncio
import json
import shutil
import sqlite3
import sys
import time
from contextlib import closing
from itertools import islice
from types import SimpleNamespace

import pytest
from pydantic import BaseModel
from starlette.requests import ClientDisconnect, Request

from child_processes import ChildProcess
from integration import billing_app
from integration.billing import Billing, billing, keys  # noqa: F401 - a fixture
from integration.billing_app import Bill
from manual import EXAMPLES, write_examples
from polling import WAIT_S, until
from raytx import (
    App,
    Client,
    DefiniteError,
    IndefiniteError,
    Operator,
    Saga,
    SerializableService,
    State,
    Step,
    connect,
)
from raytx.actors.shop.serializable import app as serializable_shop
from raytx.orchestrator.transaction_log import commits
from raytx.orchestrator.transaction_log.positions import OwnBranch, Positions
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.serve import Token
from raytx.serve.changes import change_page
from raytx.storage.engines import place_at
from raytx.storage.log_rows import EXPIRED_COMMIT
from raytx.storage.tables import LogChanges
from unit.serve.api import caller

# ruff: noqa: F811 - the tests take the fixture

SECRET = "s" * 32


def commit(client: Client, *names: str, saga: str = "fee") -> None:
    """Resume sales first, because several tests commit after a restore."""
    Operator(client).resume_sales(who="ann")
    for name in names:
        assert client.submit(saga, Bill(what=name), key=name).outcome(WAIT_S).committed


def keys_after(client: Client, after: str | int | None) -> list[str]:
    return [change.key for change in client.changes(after, follow=False)]


def last_position(client: Client) -> str:
    return list(client.changes(follow=False))[-1].position


@pytest.mark.parametrize("records_max", [1, 4_096])
def test_the_feed_has_each_commit_with_its_content(
    billing: Billing, monkeypatch, records_max
) -> None:
    monkeypatch.setattr(commits, "RECORDS_MAX", records_max)
    with billing.start() as client:
        client.submit("renew", Bill(what="asleep"), key="cancelled").waiting().answer(WAIT_S)
        commit(client, "ann")
        client.cancel(key="cancelled").outcome(WAIT_S)
        commit(client, "bob", saga="collect")
        saga, flow = client.changes(follow=False)
        ann, bob = ({"what": name, "period": 1} for name in ("ann", "bob"))
        assert saga.key == "ann"
        assert saga.flow == "fee"
        assert saga.labels == {"what": "ann"}
        assert saga.input == ann
        assert saga.results == {"charge": ann}
        assert saga.value is None
        assert (flow.input, flow.value, flow.results_missing) == (bob, "paid bob", False)
        outcome = client.lookup(key="bob").outcome(WAIT_S)
        assert flow.transaction == outcome.transaction
        assert flow.results == outcome.results
        assert saga.position < flow.position
        assert [keys_after(client, one.position) for one in (saga, flow)] == [["bob"], []]
    lines = [json.loads(line) for line in billing.run("changes").stdout.splitlines()]
    names = ("position", "transaction", "key", "labels", "input", "results", "value", "erased")
    assert [{name: line[name] for name in names} for line in lines] == [
        {name: getattr(one, name) for name in names} for one in (saga, flow)
    ]
    assert billing.ask("changes", "--after", saga.position)["key"] == "bob"


def test_a_follower_gets_the_results_of_locking_steps(tmp_path) -> None:
    saga = next(one for one in serializable_shop.flows if one.name == "place_order")
    with connect(tmp_path / "data", app=serializable_shop, in_process=True) as client:
        for name, data in serializable_shop.opening_inputs():
            client.submit(name, data).outcome(WAIT_S)
        feed = client.changes(last_position(client))
        handles = [client.submit(saga, saga.sample(number)) for number in range(40)]
        first = next(feed)
        outcomes = {
            one.transaction: one for one in (h.outcome(WAIT_S) for h in handles) if one.committed
        }
        changes = [first, *islice(feed, len(outcomes) - 1)]
        assert {one.transaction: one.results for one in changes} == {
            txn: one.results for txn, one in outcomes.items()
        }


async def test_a_cancelled_wait_loses_nothing_and_closing_ends_the_feed(billing: Billing) -> None:
    with billing.start() as client:
        feed = client.changes()
        waiting = asyncio.ensure_future(anext(feed))
        await asyncio.sleep(0)
        waiting.cancel()
        for name in ("ann", "bob"):
            await client.submit("fee", Bill(what=name), key=name)
            assert (await anext(feed)).key == name
        assert [change async for change in client.changes(feed.position, follow=False)] == []
    with pytest.raises(IndefiniteError, match="closed"):
        await anext(feed)


def test_a_restore_cuts_off_later_positions_even_once_they_are_reused(billing: Billing) -> None:
    with billing.start() as client:
        commit(client, "kept")
        until(lambda: keys(client, state="open"), [])
        kept = last_position(client)
        backup = billing.back_up()
        commit(client, "lost")
        lost = last_position(client)
    billing.restore(backup)
    with billing.start() as client:
        for added in ([], ["new", "newer"]):
            commit(client, *added)
            with pytest.raises(
                DefiniteError, match=r"E_POSITION_LOST.* lost the commits after"
            ) as cut:
                keys_after(client, lost)
            assert (
                keys_after(client, kept)
                == keys_after(client, cut.value.message.split()[-1])
                == added
            )
        with pytest.raises(DefiniteError, match="E_POSITION_LOST"):
            keys_after(client, int(lost.partition("-")[0]))


def test_a_restore_names_the_last_surviving_position_after_any_restarts(billing: Billing) -> None:
    def run(name: str) -> str:
        with billing.start() as client:
            commit(client, name)
            until(lambda: keys(client, state="open"), [])
            return last_position(client)

    run("kept")
    backup = billing.back_up()
    lost = [run("lost"), run("lost later")]
    billing.restore(backup)
    run("new")
    with billing.start() as client:
        commit(client, "newer")
        for position in lost:
            with pytest.raises(DefiniteError, match="lost the commits after") as cut:
                keys_after(client, position)
            assert keys_after(client, cut.value.message.split()[-1]) == ["new", "newer"]


def test_a_position_survives_a_thousand_restarts() -> None:
    meta = {"last_record": 1_100, EXPIRED_COMMIT: 0}
    owner = SimpleNamespace(meta=meta.get, damaged=None)
    reader = SimpleNamespace(meta=meta, damaged=None)
    first = None
    for sequence in range(1, 1_101):
        written = LogChanges(records=[(sequence, b"")])
        OwnBranch(owner, f"{sequence:08x}").save(written)
        meta.update(written.meta)
        first = first or Positions(reader).at(1)
    assert Positions(reader).at(1) == first


async def test_a_consumer_can_start_from_now(billing: Billing) -> None:
    with billing.start() as client:
        await client.submit("fee", Bill(what="old"), key="old")
        feed = client.changes("now")
        page = (await caller(client).get("/v1/changes?after=now")).json()
        done = billing.run("changes", "--after", "now")
        assert page["changes"] == []
        assert done.exit_code == 0
        assert done.stdout == ""
        await client.submit("fee", Bill(what="new"), key="new")
        assert keys_after(client, page["position"]) == [(await anext(feed)).key] == ["new"]


def test_a_feed_that_does_not_follow_ignores_later_commits(billing: Billing, monkeypatch) -> None:
    monkeypatch.setattr(commits, "RECORDS_MAX", 2)
    with billing.start() as client:
        commit(client, "ann", "bob")
        feed = client.changes(follow=False)
        assert next(feed).key == "ann"
        commit(client, "cy")
        assert [one.key for one in feed] == ["bob"]
        assert keys_after(client, feed.position) == ["cy"]


@pytest.mark.parametrize("polls", [1, 4])
def test_a_feed_that_does_not_follow_waits_a_while_for_results(
    tmp_path, monkeypatch, polls
) -> None:
    unready = iter([0] * polls)
    monkeypatch.setattr(commits, "_count_ready", lambda _, page: next(unready, len(page)))
    monkeypatch.setattr("raytx.client.changes.RESULT_POLLS_MAX", 2)
    with Billing(tmp_path, "", monkeypatch).start() as client:
        commit(client, "ann")
        feed = client.changes(follow=False)
        if polls > 2:
            with pytest.raises(IndefiniteError, match="has yet to apply the next commit"):
                next(feed)
        assert [one.key for one in feed] == ["ann"]


class Scan(BaseModel):
    image: bytes = b""


class Scanner(SerializableService):
    name = "scanner"

    def transact_scan(self, state: State, request: Scan) -> Scan:
        state["used"] = True
        return Scan(image=bytes(400_000))


def test_the_results_count_towards_the_size_of_a_page(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(commits, "PAGE_BYTES_MAX", 1_000_000)
    step = Step(name="scan", service="scanner", request=lambda context: context.input)
    app = App(services=[Scanner()], flows=[Saga(name="scan", input=Scan, steps=[step])])
    with connect(tmp_path / "data", app=app, in_process=True) as client:
        for key in "abcde":
            client.submit("scan", {}, key=key).outcome(WAIT_S)
        assert keys_after(client, None) == list("abcde")
        page = commits.read_commits(client.deployment.place, None)
    assert len(page.commits) == 2
    assert page.has_more is True


async def test_a_long_poll_ends_when_its_client_has_gone(billing: Billing) -> None:
    messages = asyncio.Queue()
    for kind in ("http.request", "http.disconnect"):
        messages.put_nowait({"type": kind})
    request = Request({"type": "http", "query_string": b"wait=60", "headers": []}, messages.get)
    anybody = SimpleNamespace(require_any=lambda _: None)
    with billing.start() as client, pytest.raises(ClientDisconnect):
        await change_page(client.deployment, request, anybody, lambda: False)


def test_a_restore_that_raytx_cannot_notice_cuts_off_positions_too(tmp_path, monkeypatch) -> None:
    billing = Billing(tmp_path, "", monkeypatch)
    positions = []
    billing.start().close()
    copy = shutil.copytree(billing.data, tmp_path / "copy")
    for data in (billing.data, str(copy)):
        billing.data = data
        with billing.start() as client:
            commit(client, "ann", "bob")
            positions.append(next(client.changes()).position)
    done = billing.run("changes", "--after", positions[0])
    assert done.exit_code == 2
    assert "E_POSITION_LOST" in done.stderr


def test_positions_survive_restarts_and_a_move(billing: Billing, tmp_path) -> None:
    for name in ("ann", "bob", "cy"):
        with billing.start() as client:
            commit(client, name)
            positions = [change.position for change in client.changes(follow=False)]
    billing.ask("copy", "--move", billing.data, tmp_path / "moved")
    with connect(tmp_path / "moved", in_process=True) as client:
        commit(client, "di")
        assert [len(keys_after(client, one)) for one in positions] == [3, 2, 1]


def test_only_a_position_before_an_expired_commit_has_expired(billing: Billing) -> None:
    billing.days_ahead = -9
    with billing.start() as client:
        commit(client, "older", "old")
        older, old = (change.position for change in client.changes(follow=False))
        client.cancel(key="aborted").outcome(WAIT_S)
    place = place_at(billing.data)
    day_ms = 86_400_000
    clock = [time.time_ns() // 1_000_000]
    with closing(
        LogStore(place.open_log(place.record().run), "", day_ms, clock=lambda: clock[0])
    ) as log:
        for _ in range(9):
            clock[0] += day_ms
            log.purge(clock[0], 100)
    billing.days_ahead = 0.1
    with billing.start() as client:
        commit(client, "new")
        assert keys(client) == keys_after(client, old) == keys_after(client, None) == ["new"]
        with pytest.raises(DefiniteError, match=f"E_POSITION_EXPIRED.* oldest position is {old}"):
            keys_after(client, older)


def test_an_export_names_the_position_at_which_to_continue(billing: Billing, tmp_path) -> None:
    with billing.start() as client:
        commit(client, "before")
        export = billing.ask("export", tmp_path / "out")
        commit(client, "after")
        for after in (export["changes_after"], export["position"]):
            assert keys_after(client, after) == ["after"]


def test_an_erased_transaction_has_no_content(billing: Billing) -> None:
    with billing.start() as client:
        commit(client, "ann")
        commit(client, "bob", saga="collect")
        until(lambda: keys(client, state="open"), [])
        Operator(client).forget(["ann", "bob"], who="test", compact=False)
        assert [
            (one.key, one.erased, one.labels, one.input, one.results, one.value)
            for one in client.changes(follow=False)
        ] == [(key, True, {}, None, {}, None) for key in ("ann", "bob")]
    text = billing.run("changes").stdout
    assert text.count('"erased": true') == 2
    assert "period" not in text
    assert "paid" not in text


def test_a_malformed_position_is_refused(tmp_path) -> None:
    with connect(tmp_path / "data", app=billing_app.app, in_process=True) as client:
        for after in "", "later", -1, True, 1.5, "1-G", "9" * 30:
            with pytest.raises(DefiniteError, match="E_INVALID_INPUT: after"):
                client.changes(after)


async def test_a_token_follows_only_its_sagas_over_http(billing: Billing) -> None:
    with billing.start() as client:

        def http(**rights):
            token = Token(name="search", secret=SECRET, **rights)
            return caller(client, {"Authorization": f"Bearer {SECRET}"}, tokens=[token])

        assert (await http(look_up=["*"], search=["*"]).get("/v1/changes")).status_code == 403
        get = http(changes=["fee"]).get
        waiting = asyncio.ensure_future(get("/v1/changes?wait=60&limit=1"))
        for saga, name in (("collect", "hidden"), ("fee", "ann"), ("fee", "bob")):
            await client.submit(saga, Bill(what=name), key=name)
        first = (await waiting).json()
        second = (await get(f"/v1/changes?after={first['position']}")).json()
        assert [[one["key"] for one in page["changes"]] for page in (first, second)] == [
            ["ann"],
            ["bob"],
        ]
        assert second["changes"][0]["results"] == {"charge": {"what": "bob", "period": 1}}
        statuses = {"after=999-ab": 410, "after=": 422, "afer=1": 400, "limit=0": 400}
        assert {one: (await get(f"/v1/changes?{one}")).status_code for one in statuses} == statuses
        for query in ("", *statuses):
            assert (await get(f"/v1/changes?{query}")).headers["cache-control"] == "no-store"


def test_the_consumer_in_the_manual_resumes_after_a_kill(tmp_path, monkeypatch) -> None:
    write_examples(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "trips", raising=False)

    def indexed() -> list[str]:
        with closing(sqlite3.connect("index.sqlite")) as index:
            if not index.execute("SELECT * FROM sqlite_master").fetchall():
                return []
            return [name for (name,) in index.execute("SELECT card FROM charges")]

    assert "index_charges" in EXAMPLES
    with connect("pay-data", app="cards:app", in_process=True) as client:
        for expected in (["tok_1"], ["tok_1", "tok_2"]):
            charge = {"card": expected[-1], "amount_minor": 5}
            assert client.submit("charge", charge).outcome(WAIT_S).committed
            with ChildProcess([sys.executable, "index_charges.py"]) as consumer:
                try:
                    until(indexed, expected)
                finally:
                    consumer.kill()
    del sys.modules["cards"]
