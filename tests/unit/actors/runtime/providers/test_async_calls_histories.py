"""The ways in which an `ask_x` call can end, with the real runner, store and event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from pydantic import BaseModel, FutureDatetime

from raytx.actors.runtime.providers.async_calls import AsyncCalls, CallsOnSameLoop
from raytx.actors.runtime.providers.provider import Provider
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention, RowState
from raytx.actors.runtime.steps.work import Handled, Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.service import Service, State
from raytx.definitions.definition import encode_plain
from raytx.definitions.settings import BreakerPolicy
from raytx.storage.sqlite.schema import create_store
from raytx.storage.sqlite.tables import SqliteServiceTables
from raytx.wire.ids import make_id
from raytx.wire.messages import Command, Kind, Reply, Status
from unit.waiting import WAIT_S

NOW_MS = 5_000
TXN = make_id(NOW_MS, 9, 1, 1)


class Ride(BaseModel):
    at: FutureDatetime


class Booked(BaseModel):
    number: int


class Taxis(Service):
    """Books rides at an external provider; the test decides when the answer arrives."""

    name = "taxis"

    def __init__(self) -> None:
        super().__init__()
        self.calls = 0
        self.gate = asyncio.Event()
        self.error: Exception | None = None

    async def ask_ride(self, request: Ride) -> int:
        self.calls += 1
        await self.gate.wait()
        if self.error is not None:
            raise self.error
        return self.calls

    def prepare_ride(self, state: State, request: Ride, answer: int) -> Booked:
        state["booked"] = state.get("booked", 0) + 1
        return Booked(number=answer)

    def commit_ride(self, state: State, request: Ride, result: Booked) -> None: ...

    def rollback_ride(self, state: State, request: Ride, result: Booked) -> None:
        state["booked"] -= 1


class Office:
    """The service as `ServiceActor` runs it; its durable replies go to `replies`."""

    def __init__(self, path: Path) -> None:
        self.taxis = Taxis()
        create_store(path, self.taxis.name)
        self.store = Store(SqliteServiceTables(path, "taxis", "run"))
        self.replies: list[Reply] = []
        self.told = asyncio.Event()
        self.start()

    def start(self) -> None:
        self.runner = RoundRunner("taxis", self.taxis.bound, self.store)
        self.asking = AsyncCalls(
            "taxis",
            self.taxis.bound,
            self.run,
            self.deliver,
            self.failed,
            thread=CallsOnSameLoop(),
            provider=Provider("taxis", BreakerPolicy()),
        )

    async def restart(self) -> None:
        """Stop the process, so that the outcome of its calls is unknown."""
        await self.asking.close()
        self.start()

    def run(self, works: list[Work]) -> None:
        self.deliver(self.runner.run(works, Retention(), NOW_MS))

    def deliver(self, outcomes: list[Handled]) -> None:
        for outcome in outcomes:
            work = outcome.work
            reply = outcome.reply
            if reply is None:
                self.asking.start(work)
            else:
                self.replies.append(reply)
                self.told.set()

    def failed(self, error: BaseException) -> None:
        raise error

    def send(self, kind: Kind, request: bytes = b"") -> None:
        self.run(
            [
                Work(
                    Command(
                        TXN, "ride", kind, attempt=1, epoch=1, operation="ride", request=request
                    ),
                    "shard",
                )
            ]
        )

    async def reply(self) -> Reply:
        async with asyncio.timeout(WAIT_S):
            await self.told.wait()
        self.told.clear()
        return self.replies[-1]

    def row(self) -> RowState:
        return self.store.load([(TXN, "ride")])[TXN, "ride"].state


@pytest.fixture
def office(tmp_path: Path) -> Iterator[Office]:
    made = Office(tmp_path / "taxis.sqlite")
    yield made
    made.store.close()


def soon() -> tuple[bytes, Callable[[], None]]:
    """A request for a ride in the near future, and a function that waits until it expires."""
    at = datetime.now(UTC) + timedelta(seconds=0.3)

    def passes() -> None:
        while datetime.now(UTC) <= at:
            pass

    return encode_plain({"at": at}), passes


async def test_a_call_can_be_retried_and_undone_after_its_request_has_expired(
    office: Office,
) -> None:
    """The service was down when the transaction aborted; the request was valid at its prepare."""
    request, passes = soon()
    office.send(Kind.PREPARE, request)
    await office.restart()
    passes()
    office.taxis.gate.set()
    office.send(Kind.ROLLBACK)
    assert (await office.reply()).status is Status.ACK
    assert office.row() == RowState.ROLLED_BACK
    assert office.runner._store.value("booked") == b"\x00"


async def test_an_answer_that_arrives_after_the_requests_expiry_still_counts(
    office: Office,
) -> None:
    request, passes = soon()
    office.send(Kind.PREPARE, request)
    passes()
    office.taxis.gate.set()
    assert (await office.reply()).status is Status.YES
    assert office.row() is RowState.PREPARED


async def test_a_rollback_stays_open_as_long_as_the_call_raises(office: Office) -> None:
    """The external effect is unknown; the shard parks the step after several attempts."""
    request, _ = soon()
    office.taxis.gate.set()
    office.taxis.error = ConnectionError("the line is dead")
    office.send(Kind.PREPARE, request)
    assert (await office.reply()).status is Status.ERROR
    for _ in range(3):
        office.send(Kind.ROLLBACK)
        reply = await office.reply()
        assert reply.status == Status.ERROR
        assert reply.calls == 1
        assert office.row() == RowState.ASKED
        assert "the line is dead" in reply.message
    office.taxis.error = None
    office.send(Kind.ROLLBACK)
    assert (await office.reply()).status is Status.ACK
    assert office.row() is RowState.ROLLED_BACK
