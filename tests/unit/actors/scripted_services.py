"""Services whose steps run the script in their request, and a shard's messages for them."""

from __future__ import annotations

from dataclasses import astuple
from typing import Any

import msgspec
from pydantic import BaseModel

from command_terms import changed
from raytx import TooLittle
from raytx.actors.service import Refused, SerializableService, Service, State
from raytx.definitions.definition import encode_plain
from raytx.wire.ids import make_id
from raytx.wire.messages import ALL_EXECUTIONS, Caution, Command, Kind, Reply, Status

NOW_MS = 1_700_000_000_000


class Script(BaseModel):
    """Lines such as "get a", "add a 5", "put a 1", "del a", "take a 1", "give a 1" and "len"."""

    lines: list[str]


class Seen(BaseModel):
    values: list[Any]


def run_script(state: State, script: Script) -> Seen | Refused:  # noqa: C901, PLR0912 - one case for each verb
    seen: list[Any] = []
    for line in script.lines:
        match line.split():
            case ["get", key]:
                seen.append(state.get(key))
            case ["add", key, amount]:
                state[key] = state.get(key, 0) + int(amount)
            case ["take", key, amount]:
                state.take(key, int(amount))
            case ["take", key, amount, floor]:
                state.take(key, int(amount), floor=None if floor == "none" else int(floor))
            case ["peek", key, amount]:
                try:
                    state.take(key, int(amount))
                except TooLittle as short:
                    seen.append(short.value)
            case ["holds", *prefix]:
                seen.append([list(astuple(hold)) for hold in state.holds(*prefix)])
            case ["give", key, amount]:
                state.add(key, int(amount))
            case ["held", key]:
                seen.append(state.held(key))
            case ["put", key, value]:
                state[key] = int(value)
            case ["fill", key, size]:
                state[key] = "x" * int(size)
            case ["del", key]:
                del state[key]
            case ["need", key] if key not in state:
                return Refused("MISSING")
            case ["scan", *prefix]:
                seen.append(dict(state.scan(*prefix)))
            case ["len"]:
                seen.append(len(state))
            case ["first", prefix]:
                seen.append(dict(state.scan(prefix, limit=1)))
            case ["last", prefix, *after]:
                seen.append(dict(state.scan(prefix, *after, limit=1, reverse=True)))  # type: ignore[misc]
            case ["until", key, value]:
                while state.get(key) != int(value):
                    pass
    return Seen(values=seen)


class Vault(SerializableService):
    name = "shelf"
    calls = 0

    def transact_run(self, state: State, request: Script) -> Seen | Refused:
        self.calls += 1
        return run_script(state, request)

    def query_run(self, state: State, request: Script) -> Seen | Refused:
        return run_script(state, request)


class Stack(Service):
    """A prepare pushes its first line onto "held", and a commit moves it to "done"."""

    name = "shelf"

    def prepare_run(self, state: State, request: Script) -> Seen:
        state["held"] = [*state.get("held", []), request.lines[0]]
        return Seen(values=[])

    def commit_run(self, state: State, request: Script, result: Seen) -> None:
        self.rollback_run(state, request, result)
        state["done"] = [*state.get("done", []), request.lines[0]]

    def rollback_run(self, state: State, request: Script, result: Seen) -> None:
        if request.lines[0] == "broken":
            raise ValueError("it cannot be undone")
        state["held"] = [one for one in state["held"] if one != request.lines[0]]

    def query_run(self, state: State, request: Script) -> Seen | Refused:
        return run_script(state, request)


def txn(number: int) -> str:
    """A smaller number is an older transaction."""
    return make_id(NOW_MS + number, 3, 1, number)


def prepare(number: int, *lines: str, step: str = "s", execution: int = 1, **more: Any) -> Command:
    """Make a prepare that joins no chain, unless `caution` says otherwise."""
    request = encode_plain({"lines": lines})
    command = Command(txn(number), step, Kind.PREPARE, 1, epoch=1, operation="run", request=request)
    return changed(command, **{"execution": execution, "caution": Caution.ALONE} | more)


def commit(number: int, step: str = "s", execution: int = 1, attempt: int = 1) -> Command:
    return Command(
        txn(number), step, Kind.COMMIT, attempt, epoch=1, operation="run", execution=execution
    )


def rollback(number: int, step: str = "s", execution: int = ALL_EXECUTIONS) -> Command:
    return Command(
        txn(number), step, Kind.ROLLBACK, attempt=1, epoch=1, operation="run", execution=execution
    )


def brief(reply: Reply) -> tuple[Any, ...]:
    """Summarize a reply: the transaction's number, then its reads, wait (key, holder) or error."""
    number = int(reply.transaction[-10:], 16)
    if reply.lock is not None and not reply.code:
        return number, "waits", reply.lock.key, int(reply.lock.holder[-10:], 16)
    if reply.status is Status.YES:
        return number, "yes", *msgspec.msgpack.decode(reply.result).get("values", ())
    return number, reply.code or reply.status.name.lower()
