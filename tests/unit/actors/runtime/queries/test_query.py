"""Queries of a service: their definition, what they see, and how they are answered."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
from pydantic import BaseModel

from raytx.actors.runtime.queries import query_server
from raytx.actors.runtime.service_actor import ServiceActor
from raytx.actors.runtime.stored_state import store
from raytx.actors.service import Refused, Service, State
from raytx.application.app import App
from raytx.application.participant import ParticipantSpec
from raytx.definitions.definition import decode_plain, encode_plain
from raytx.definitions.settings import make_settings
from raytx.errors import DefiniteError
from raytx.rpc import bundling
from raytx.storage.data_directory import DataDirectory
from raytx.storage.sqlite.schema import create_store
from raytx.testing.benches import ServiceBench
from raytx.wire.messages import (
    Command,
    CommandBundle,
    Kind,
    QueryBundle,
    QueryReply,
    QueryReplyBundle,
    QueryRequest,
    ReplyBundle,
)
from raytx.wire.records import encode
from unit.actors.runtime.actor_rig import OneLoop, Owner, txn


class Owned(BaseModel):
    owner: str


class Purse(BaseModel):
    left: int
    held: int


class Text(BaseModel):
    text: str


class Purses(Service):
    """Payments are held until the commit."""

    name = "purse"

    def prepare_pay(self, state: State, request: Purse) -> Purse:
        left, held = state.get("ann", (100, 0))
        state["ann"] = (left - request.held, held + request.held)
        return request

    def commit_pay(self, state: State, request: Purse, result: Purse) -> None:
        left, held = state["ann"]
        state["ann"] = (left, held - request.held)

    def rollback_pay(self, state: State, request: Purse, result: Purse) -> None: ...

    def query_purse(self, state: State, request: Owned) -> Purse | Refused:
        found = state.get(request.owner)
        if found is None:
            return Refused("UNKNOWN_OWNER", f"{request.owner} has no purse")
        return Purse(left=found[0], held=found[1])

    def query_takes(self, state: State, request: Owned) -> Text:
        state[request.owner] = (0, 0)
        return Text(text="taken")

    def query_fails(self, state: State, request: Owned) -> Text:
        return Text(text=str(1 // len(request.owner[:0])))

    def query_wrong(self, state: State, request: Owned) -> Text:
        return {"text": "no model"}  # type: ignore[return-value]

    def query_long(self, state: State, request: Owned) -> Text:
        return Text(text="x" * int(request.owner))

    def query_endless(self, state: State, request: Owned) -> Text:
        while True:
            # Swallow every exception, as careless code does.
            with contextlib.suppress(Exception):
                state.get(request.owner)

    def query_keys(self, state: State, request: Owned) -> Text:
        return Text(text=",".join(key for key in state if key > request.owner))


app = App([Purses()], [])

Ask = Callable[..., Any]


@pytest.fixture
async def actor(tmp_path: Path) -> AsyncIterator[ServiceActor]:
    create_store(DataDirectory(tmp_path).service_path("purse"), app.services[0].name)
    settings = make_settings().pack()
    spec = ParticipantSpec("purse", f"{__name__}:app", str(tmp_path), "test", "run", settings)
    made = ServiceActor(spec, Owner(), OneLoop())
    yield made
    await made.close()


async def ask(actor: ServiceActor, *queries: tuple[str, Any]) -> list[QueryReply]:
    sent = [
        QueryRequest(number, name, encode_plain(request))
        for number, (name, request) in enumerate(queries)
    ]
    answer = await actor.query(encode(QueryBundle(1, sent)))
    return msgspec.msgpack.decode(answer, type=QueryReplyBundle).replies


async def pay(actor: ServiceActor, kind: Kind, amount: int = 10) -> None:
    request = encode_plain({"left": 0, "held": amount}) if kind is Kind.PREPARE else b""
    command = Command(txn(1), "pay", kind, attempt=1, epoch=1, operation="pay", request=request)
    answer = await actor.exchange(
        encode(CommandBundle(schema=1, sender="shard-0", incarnation="a", commands=[command]))
    )
    assert len(msgspec.msgpack.decode(answer, type=ReplyBundle).replies) == 1


ANN = {"owner": "ann"}


async def test_a_query_sees_holds_and_committed_data(actor: ServiceActor) -> None:
    (unknown,) = await ask(actor, ("purse", ANN))
    assert unknown.code == "UNKNOWN_OWNER"
    assert unknown.message == "ann has no purse"
    await pay(actor, Kind.PREPARE)
    (held,) = await ask(actor, ("purse", ANN))
    assert decode_plain(held.answer) == {"left": 90, "held": 10}
    await pay(actor, Kind.COMMIT)
    (paid,) = await ask(actor, ("purse", ANN))
    assert decode_plain(paid.answer) == {"left": 90, "held": 0}


async def test_a_query_does_not_see_the_writes_of_an_uncommitted_round(
    actor: ServiceActor, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pay(actor, Kind.PREPARE)
    order: list[str] = []
    commit = actor._store.commit

    def slow_commit(*changes: Any, sync: bool) -> None:
        order.append("commit begins")
        commit(*changes, sync=sync)
        order.append("durable")

    value = actor._store.value_for_query

    def noted(key: str) -> bytes | None:
        order.append("query")
        return value(key)

    monkeypatch.setattr(actor._store, "commit", slow_commit)
    monkeypatch.setattr(actor._store, "value_for_query", noted)
    _, (answer,) = await asyncio.gather(pay(actor, Kind.COMMIT), ask(actor, ("purse", ANN)))
    assert order == ["commit begins", "durable", "query"]
    assert decode_plain(answer.answer) == {"left": 90, "held": 0}


async def test_a_failed_query_names_its_problem_and_does_not_affect_others(
    actor: ServiceActor,
) -> None:
    await pay(actor, Kind.PREPARE)
    replies = await ask(
        actor,
        ("purse", {"owner": 7}),
        ("purses", ANN),
        ("takes", ANN),
        ("fails", ANN),
        ("wrong", ANN),
        ("long", {"owner": str(5 * 1024 * 1024)}),
        ("purse", ANN),
    )
    expected = [
        ("E_INVALID_INPUT", "purse: owner: "),
        ("E_INVALID_INPUT", "service 'purse' has no query 'purses': it has endless, "),
        ("E_SERVICE_ERROR", "state['ann']: a query only reads the state"),
        ("E_SERVICE_ERROR", "ZeroDivisionError"),
        ("E_SERVICE_ERROR", "returned a dict, not a Text"),
        ("E_TOO_LARGE", "query_long returned 5242891 bytes"),
        ("", ""),
    ]
    for reply, (code, text) in zip(replies, expected, strict=True):
        assert reply.code == code
        assert text in reply.message
    for reply in replies[2:5]:
        assert "test_query.py, line" in reply.message
    assert decode_plain(replies[-1].answer) == {"left": 90, "held": 10}


async def test_all_waiting_queries_are_answered_in_one_job(
    actor: ServiceActor, monkeypatch
) -> None:
    # A job also ends when its time slice expires, which would make this test depend on the machine.
    monkeypatch.setattr(query_server, "SLICE_S", 3_600)
    await pay(actor, Kind.PREPARE)
    jobs: list[Any] = []
    run = actor._writer.run

    def counted(*arguments: Any, **more: Any) -> None:
        jobs.append(arguments)
        run(*arguments, **more)

    actor._writer.run = counted  # type: ignore[method-assign]
    callers = [ask(actor, *[("purse", ANN)] * 5) for _ in range(20)]
    answers = await asyncio.gather(*callers)
    assert [len(replies) for replies in answers] == [5] * 20
    # The first call runs alone, and the others queue up behind it for one more job.
    assert len(jobs) == 2


async def test_too_many_queries_are_refused(
    actor: ServiceActor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(query_server, "WAITING_MAX", 3)
    replies = await ask(actor, *[("purse", ANN)] * 4)
    assert {(reply.code, reply.retry_after_ms) for reply in replies} == {("E_OVERLOADED", 100)}
    assert len(await ask(actor, *[("purse", ANN)] * 3)) == 3


async def test_queries_that_do_not_fit_into_a_reply_are_retried(
    actor: ServiceActor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(query_server, "BUNDLE_BYTES_MAX", 1_000)
    assert bundling.BUNDLE_BYTES_MAX > 1_000
    replies = await ask(actor, *[("long", {"owner": "600"})] * 3)
    assert [reply.code for reply in replies] == ["", "", "E_NOT_READY"]


async def test_a_query_reads_the_keys_in_order(
    actor: ServiceActor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "KEYS_PAGE", 2)
    await pay(actor, Kind.PREPARE)
    names = ["", "ann", "ann\0", "ann\0b", "zoë", "\U0001f600"]
    with closing(sqlite3.connect(actor._store.tables.name)) as connection, connection:
        connection.executemany(
            "INSERT OR IGNORE INTO state VALUES (?, x'01', 0)", [(name,) for name in names]
        )
    connection.close()
    (keys,) = await ask(actor, ("keys", {"owner": ""}))
    assert decode_plain(keys.answer) == {"text": ",".join(names[1:])}


@pytest.mark.usefixtures("prompt_interruptions")
async def test_a_query_that_never_returns_is_interrupted(
    actor: ServiceActor, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pay(actor, Kind.PREPARE)
    monkeypatch.setattr(query_server, "QUERY_S_MAX", 0.2)
    endless, (purse,), _ = await asyncio.gather(
        ask(actor, ("endless", ANN), ("purse", ANN)),
        ask(actor, ("purse", ANN)),
        pay(actor, Kind.COMMIT),
    )
    assert endless[0].code == "E_SERVICE_ERROR"
    assert "query_endless took longer than 0.2 s (" in endless[0].message
    assert "test_query.py, line" in endless[0].message
    for reply in (endless[1], purse):
        assert decode_plain(reply.answer)["left"] == 90


async def test_a_service_that_is_not_serving_refuses_queries(tmp_path: Path) -> None:
    settings = make_settings().pack()
    spec = ParticipantSpec("purse", f"{__name__}:app", str(tmp_path), "test", "run", settings)
    actor = ServiceActor(spec, Owner(), OneLoop())
    (reply,) = await ask(actor, ("purse", ANN))
    assert reply.code == "E_STORE_REFUSED"
    await actor.close()


async def test_bytes_that_are_not_queries_are_refused(actor: ServiceActor) -> None:
    for payload in (b"", b"\xc1", encode(QueryBundle(2, []))):
        with pytest.raises(DefiniteError, match="E_INVALID_INPUT"):
            await actor.query(payload)
    reply = msgspec.msgpack.decode(
        await actor.query(encode(QueryBundle(1, [QueryRequest(1, "purse", b"\xc1")]))),
        type=QueryReplyBundle,
    ).replies[0]
    assert reply.code == "E_INVALID_INPUT"


def test_the_bench_runs_queries() -> None:
    bench = ServiceBench(Purses())
    assert bench.query("purse", ANN) == Refused("UNKNOWN_OWNER", "ann has no purse")
    bench.prepare("t1", "pay", {"left": 0, "held": 10})
    assert bench.query("purse", Owned(owner="ann")) == Purse(left=90, held=10)
    with pytest.raises(TypeError, match="a query only reads the state"):
        bench.query("takes", ANN)
    with pytest.raises(DefiniteError, match="owner"):
        bench.query("purse", {})
    with pytest.raises(DefiniteError, match="has no query 'nothing'"):
        bench.query("nothing", {})


def right(self: Any, state: State, request: Owned) -> Text: ...


async def asynchronous(self: Any, state: State, request: Owned) -> Text: ...


def yielding(self: Any, state: State, request: Owned) -> Text:
    yield


def without_state(self: Any, request: Owned) -> Text: ...


def unknown_answer(self: Any, state: State, request: Owned) -> State: ...


def unknown_request(self: Any, state: State, request: State) -> Text: ...


def helper(self: Any, countries: list[str], cents: int) -> int: ...


def no_answer(self: Any, state: State, request: Owned): ...


@pytest.mark.parametrize(
    ("name", "method", "says"),
    [
        ("query_x", asynchronous, "query_x is `async def`, but a query only reads the state"),
        ("query_x", yielding, "query_x contains a yield"),
        ("query_x", without_state, "must take the state first: write `def"),
        ("query_x", staticmethod(right), "must be a plain method"),
        ("query_X", right, "lower-case letters"),
        ("query_x", unknown_answer, "one answer besides Refused with a type"),
        ("query_x", no_answer, "one answer besides Refused with a type"),
        ("query_x", helper, "must take the state"),
        ("query_x", unknown_request, "its request with a type"),
    ],
)
def test_an_invalid_query_is_refused_when_it_is_called(name: str, method: Any, says: str) -> None:
    """Not refusing it earlier lets first-release services keep helpers with such names."""
    wrong = type("Wrong", (Service,), {"name": "wrong", name: method})()
    assert wrong.bound_queries == {}
    with pytest.raises(DefiniteError, match="E_SERVICE_DEFINITION") as caught:
        ServiceBench(wrong).query(name.removeprefix("query_"), {})
    assert says in caught.value.message
