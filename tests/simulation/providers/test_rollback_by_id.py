"""A rollback that cannot take None gets the result of its prepare, beside turns and attempts."""

from datetime import timedelta
from decimal import Decimal

import pytest
from pydantic import BaseModel

from raytx import (
    Abort,
    App,
    Call,
    Flow,
    NotSent,
    Refused,
    RetryPolicy,
    Service,
    StepError,
    Turns,
    Tx,
)
from raytx.actors.runtime.providers.async_calls import AsyncCalls
from raytx.testing import Simulator, Workload, given, provider_books
from raytx.wire.messages import Kind
from samples import sample

SOON = timedelta(seconds=1)


class Trip(BaseModel):
    guest: str = "ann"


class Room(BaseModel):
    id: str
    price: Decimal


class Hotel(Service):
    name = "hotel"
    call_ms_max = 3_000

    async def prepare_room(self, call: Call, guest: str, nights: int) -> Room | Refused:
        books = provider_books()
        room = books.state.setdefault(call.idempotency_key, f"room-{len(books.state)}")
        books.hold(room, call.idempotency_key, amount=nights)
        return Room(id=room, price=Decimal("99.50"))

    async def commit_room(self, call: Call, result: Room) -> None:
        provider_books().capture(result.id, call.idempotency_key)

    async def rollback_room(self, call: Call, result: Room) -> None:
        provider_books().release(result.id, call.idempotency_key)


hotel = Hotel()
turns = Turns()


@Flow.define(services=[hotel, turns], example=lambda _: Trip())
async def book(tx: Tx, trip: Trip) -> None:
    await turns.take(tx, trip.guest)
    await tx.step(hotel.prepare_room, trip.guest, 2, timeout=SOON)


@Flow.define(services=[hotel], example=lambda _: Trip())
async def fall_back(tx: Tx, trip: Trip) -> None:
    try:
        async with tx.attempt():
            await tx.step(hotel.prepare_room, trip.guest, 1, timeout=SOON)
            raise Abort("TOO_SHORT")  # noqa: TRY301 - this ends the attempt
    except Abort, StepError:
        await tx.sleep(timedelta(days=1))
        await tx.step(hotel.prepare_room, trip.guest, 2)


app = App(flows=[book, fall_back])


def states(ended):
    return [str(hold.state) for hold in ended.provider_books("hotel").holds.values()]


@pytest.mark.parametrize("fault", ["lost", "late", "never"])
def test_an_unanswered_prepare_is_repeated_and_undone_before_the_turn_passes(fault):
    scenario = given(app).submitted(book, Trip(), key="first").provider("hotel", fault)
    ended = scenario.submitted(book, Trip(), key="second", after=SOON / 2).run()
    assert (ended.outcome("first"), ended.outcome("second")) == ("ABORTED", "COMMITTED")
    assert states(ended) == ["released", "captured"]


@pytest.mark.parametrize("fault", ["lost", "late", "never"])
def test_an_abandoned_prepare_is_undone_while_its_flow_sleeps(fault):
    ended = given(app).submitted(fall_back, Trip()).provider("hotel", fault).expect("COMMITTED")
    assert states(ended) == ["released", "captured"]


@pytest.mark.parametrize(
    ("first", "later", "holds"),
    [
        (NotSent, NotSent, []),
        (ConnectionRefusedError, ConnectionRefusedError, ["released"]),
        (TimeoutError, NotSent, ["released"]),
    ],
)
def test_after_an_outage_only_a_prepare_that_may_have_been_sent_is_repeated(first, later, holds):
    errors = [first, *[later] * 5]

    class Unreachable(Hotel):
        async def prepare_room(self, call: Call, guest: str, nights: int) -> Room | Refused:
            if errors:
                raise errors.pop(0)
            return await super().prepare_room(call, guest, nights)

    unreachable = Unreachable()

    @Flow.define(services=[unreachable])
    async def book_now(tx: Tx, trip: Trip) -> None:
        retry = RetryPolicy(attempt_timeout_ms=10_000, attempts_max=3)
        await tx.step(unreachable.prepare_room, trip.guest, 2, prepare_retry=retry)

    ended = given(App(flows=[book_now])).submitted(book_now, Trip()).expect("ABORTED")
    assert states(ended) == holds


def test_the_simulator_finds_a_prepare_that_wrongly_counts_as_unsent(monkeypatch):
    is_rollback = lambda _, work: work.command.kind is Kind.ROLLBACK  # noqa: E731
    monkeypatch.setattr(AsyncCalls, "_would_send_first", is_rollback)
    with pytest.raises(AssertionError, match="has held"):
        given(app).submitted(book, Trip()).provider("hotel", "lost").run()


@pytest.mark.parametrize("flow", ["book", "fall_back"])
def test_random_schedules_pass(flow):
    simulator = Simulator(Workload(app, flow=flow))
    seeds = range(sample(3, long=10))
    assert [run.violation for run in map(simulator.run, seeds) if run.violation] == []
