"""App code that tries to exit its process fails one message, and the service keeps running."""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

import pytest
from pydantic import BaseModel

from raytx.actors.runtime.providers.async_calls import AsyncCalls, CallThread
from raytx.actors.runtime.providers.provider import Provider
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Handled, Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.service import Service, State
from raytx.definitions.definition import BuilderError, Context, Step, encode_plain
from raytx.definitions.settings import BreakerPolicy
from raytx.storage.sqlite.schema import create_store
from raytx.storage.sqlite.tables import SqliteServiceTables
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind, Status
from unit.waiting import WAIT_S

# Libraries written in Rust raise this exception.
PanicException = type("PanicException", (BaseException,), {"__module__": "pyo3_runtime"})


def panics() -> NoReturn:
    raise PanicException("index out of bounds")


EXITS: dict[str, Callable[[], Any]] = {
    "nothing": sys.exit,
    "code": lambda: sys.exit(3),
    "text": lambda: sys.exit("no configuration found"),
    "builtin": lambda: exec("raise SystemExit"),
    "argparse": lambda: argparse.ArgumentParser(exit_on_error=True).parse_args(["--unknown"]),
    "panic": panics,
}


class Job(BaseModel):
    exits: str
    at: str


class Done(BaseModel):
    pass


class Tools(Service):
    """Runs code that was written as a command-line program."""

    name = "tools"

    def prepare_use(self, state: State, request: Job) -> Done:
        return self._run(state, request, "prepare")

    def commit_use(self, state: State, request: Job, result: Done) -> None:
        self._run(state, request, "commit")

    def rollback_use(self, state: State, request: Job, result: Done) -> None:
        self._run(state, request, "rollback")

    def perform_tell(self, state: State, request: Job) -> Done:
        return self._run(state, request, "perform")

    async def ask_order(self, request: Job) -> Done:
        return self._run({}, request, "ask")

    def prepare_order(self, state: State, request: Job, answer: Done) -> Done:
        return answer

    def commit_order(self, state: State, request: Job, result: Done) -> None: ...

    def rollback_order(self, state: State, request: Job, result: Done) -> None: ...

    def _run(self, state: Any, request: Job, at: str) -> Done:
        state["runs"] = state.get("runs", 0) + 1
        if request.at == at:
            EXITS[request.exits]()
        return Done()


def work(number: int, kind: Kind, *, exits: str = "", at: str = "", operation: str = "use") -> Work:
    request = (
        encode_plain({"exits": exits, "at": at}) if kind in (Kind.PREPARE, Kind.PERFORM) else b""
    )
    return Work(
        Command(
            make_id(5_000, 9, 1, number),
            "use",
            kind,
            attempt=1,
            epoch=1,
            operation=operation,
            request=request,
        ),
        "shard",
    )


@pytest.mark.parametrize("exits", EXITS)
@pytest.mark.parametrize(
    ("at", "kind"),
    [
        ("prepare", Kind.PREPARE),
        ("commit", Kind.COMMIT),
        ("rollback", Kind.ROLLBACK),
        ("perform", Kind.PERFORM),
    ],
)
def test_a_handler_that_exits_fails_only_its_own_step(
    tmp_path: Path, exits: str, at: str, kind: Kind
) -> None:
    tools = Tools()
    create_store(tmp_path / "tools.sqlite", tools.name)
    store = Store(SqliteServiceTables(tmp_path / "tools.sqlite", "tools", "run"))
    runner = RoundRunner("tools", tools.bound, store)
    begins = Kind.PERFORM if kind is Kind.PERFORM else Kind.PREPARE
    operation = "tell" if kind is Kind.PERFORM else "use"
    works = [
        work(1, begins, exits=exits, at=at, operation=operation),
        work(2, begins, operation=operation),
    ]
    if kind in (Kind.COMMIT, Kind.ROLLBACK):
        assert {one.reply.status for one in runner.run(works, Retention(), 1)} == {Status.YES}
        works = [work(1, kind), work(2, kind)]
    failed, done = (one.reply for one in runner.run(works, Retention(), 1))
    assert failed.status == Status.ERROR
    assert failed.code == "E_SERVICE_ERROR"
    assert "test_round_runner_exiting_handlers.py" in failed.message
    assert done.status in (Status.YES, Status.ACK)
    store.close()


@pytest.mark.parametrize("exits", EXITS)
async def test_an_external_call_that_exits_counts_as_failed(exits: str) -> None:
    told: asyncio.Future[list[Handled]] = asyncio.get_running_loop().create_future()
    asking = AsyncCalls(
        "tools",
        Tools().bound,
        told.set_exception,
        told.set_result,
        told.set_exception,
        thread=CallThread("calls-tools"),
        provider=Provider("tools", BreakerPolicy()),
    )
    asking.start(work(1, Kind.PREPARE, exits=exits, at="ask", operation="order"))
    (outcome,) = await asyncio.wait_for(told, WAIT_S)
    reply = outcome.reply
    assert reply.status == Status.ERROR
    assert reply.code == "E_SERVICE_ERROR"


@pytest.mark.parametrize("exits", EXITS)
def test_a_request_builder_that_exits_aborts_its_transaction(exits: str) -> None:
    step = Step(
        name="use", service="tools", request=lambda _: EXITS[exits](), compensation="nothing"
    )
    with pytest.raises(BuilderError, match=r"raised (SystemExit|PanicException)"):
        step.build(Context("", None, {}))
