"""A locking step locks every key that its result reads, and a `State` expires with its handler."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import pytest
from pydantic import BaseModel, field_serializer, model_validator

from conformance.engines import MemoryEngine
from raytx import SerializableService, State
from raytx.actors.runtime.locking.runner import SerializableRunner
from raytx.actors.runtime.rounds.round_runner import run_round
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.wire.messages import Reply, Status
from unit.actors.scripted_services import (
    NOW_MS,
    Script,
    Seen,
    brief,
    commit,
    prepare,
    run_script,
    txn,
)


class Streamed(BaseModel):
    values: Iterable[int]

    @field_serializer("values")
    def as_list(self, values: Iterable[int]) -> list[int]:
        return list(values)


# The actions that the next serializer or validator runs.
_pending: list[Callable[[], Any]] = []


class Serialized(BaseModel):
    values: list[Any]

    @field_serializer("values")
    def after_reading(self, values: list[Any]) -> list[Any]:
        while _pending:
            _pending.pop()()
        return values


class Validated(BaseModel):
    values: list[int]

    @model_validator(mode="after")
    def after_reading(self) -> Validated:
        while _pending:
            _pending.pop()()
        return self


class Lazy(SerializableService):
    name = "shelf"
    kept: Any = None

    def transact_run(self, state: State, request: Script) -> Seen:
        return run_script(state, request)

    def transact_stream(self, state: State, request: Script) -> Streamed:
        return Streamed(values=(value for _, value in state.scan("a")))

    def transact_serialize(self, state: State, request: Script) -> Serialized:
        result = Serialized(values=[])
        _pending.append(lambda: run_script(state, request))
        return result

    def transact_validate(self, state: State, request: Script) -> Validated:
        result = Validated(values=[])
        _pending.append(lambda: run_script(state, request))
        return result

    def transact_keep(self, state: State, request: Script) -> Seen:
        self.kept = {"state": state, "get": state.get, "scan": state.scan(), "keys": iter(state)}
        return Seen(values=[])

    def transact_reuse(self, state: State, request: Script) -> Seen:
        return Seen(values=[USES[request.lines[0]](self.kept)])

    def transact_alias(self, state: State, request: Script) -> Seen:
        state["list"] = result = [1]
        result.append(2)
        return Seen(values=[result, state["list"]])


USES = {
    "read": lambda kept: kept["state"]["a"],
    "write": lambda kept: kept["state"].update(a=5),
    "bound method": lambda kept: kept["get"]("a"),
    "scan": lambda kept: next(kept["scan"]),
    "keys": lambda kept: next(kept["keys"]),
}


@pytest.fixture
def send() -> Callable[..., list[Reply]]:
    store = Store(MemoryEngine().open_service())
    runner = SerializableRunner("shelf", Lazy().bound, store)

    def send(*commands) -> list[Reply]:
        works = [Work(command, "shard") for command in commands]
        return [one.reply for one in run_round(runner, store, works, Retention(), NOW_MS)]

    send(prepare(0, "put a 1"))
    send(commit(0))
    return send


@pytest.mark.parametrize("operation", ["serialize", "validate"])
def test_a_read_during_encoding_takes_its_lock(send, operation) -> None:
    replies = send(prepare(1, "get a", operation=operation), prepare(2, "put a 2"))
    assert replies[0].status is Status.YES
    assert brief(replies[1]) == (2, "waits", "a", 1)


@pytest.mark.parametrize("operation", ["stream", "serialize", "validate"])
def test_a_read_during_encoding_waits_for_a_writer(send, operation) -> None:
    replies = send(prepare(1, "put a 2"), prepare(2, "get a", operation=operation))
    assert brief(replies[1]) == (2, "waits", "a", 1)


def test_a_write_during_encoding_is_locked_and_committed(send) -> None:
    replies = send(prepare(1, "put b 7", operation="serialize"), prepare(2, "get b"))
    assert brief(replies[1]) == (2, "waits", "b", 1)
    assert brief(send(commit(1))[-1]) == (2, "yes", 7)


@pytest.mark.parametrize("use", USES)
def test_a_state_cannot_be_used_after_its_handler(send, use) -> None:
    replies = send(prepare(1, operation="keep"), prepare(2, use, operation="reuse"))
    (reply,) = (one for one in replies if one.transaction == txn(2))
    assert reply.status is Status.ERROR
    assert "the handler that received this state has returned" in reply.message


def test_a_result_does_not_alias_the_state(send) -> None:
    assert brief(*send(prepare(1, operation="alias"))) == (1, "yes", [1, 2], [1])
