"""A later flow may give back what an earlier flow has held, but only if it commits."""

from datetime import timedelta

import pytest
from pydantic import BaseModel

from raytx import Abort, App, Call, Flow, Service, Tx
from raytx.testing import given, provider_books


class Booking(BaseModel):
    then: str
    hold: str = ""


class Deposits(Service):
    """Leaves each hold to a later flow."""

    name = "deposits"
    call_ms_max = 2_000

    async def prepare_hold(self, call: Call, then: str) -> str:
        provider_books().hold(call.reference, call.idempotency_key)
        return call.reference

    async def commit_hold(self, call: Call, then: str, result: str) -> None:
        if then == "release_itself":
            provider_books().release(result, call.idempotency_key)

    async def rollback_hold(self, call: Call, then: str, result: str | None) -> None:
        provider_books().release(call.reference, call.idempotency_key)

    async def perform_capture(self, call: Call, hold: str) -> None:
        provider_books().capture(hold, call.idempotency_key)

    async def perform_release(self, call: Call, hold: str) -> None:
        provider_books().release(hold, call.idempotency_key)

    async def prepare_void(self, call: Call, hold: str) -> None:
        provider_books().release(hold, call.idempotency_key)

    async def commit_void(self, call: Call, hold: str, result: None) -> None: ...

    async def rollback_void(self, call: Call, hold: str, result: None) -> None: ...


async def book(tx: Tx, booking: Booking) -> None:
    hold = await tx.step(deposits.prepare_hold, booking.then)
    tx.start("settle", Booking(then=booking.then, hold=hold), key="settle")


async def settle(tx: Tx, booking: Booking) -> None:
    await tx.sleep(timedelta(days=1))
    if booking.then.startswith("void"):
        await tx.step(deposits.prepare_void, booking.hold)
    if booking.then == "void_and_abort":
        raise Abort("NO")
    if booking.then in ("capture", "release"):
        tx.after_commit(f"deposits.{booking.then}", booking.hold)


deposits = Deposits()
flows = [
    Flow(name=run.__name__, input=Booking, run=run, services=[deposits]) for run in (book, settle)
]


def run(then: str) -> None:
    given(App([deposits], flows)).submitted("book", {"then": then}).run()


@pytest.mark.parametrize("then", ["capture", "release", "void"])
def test_a_later_flow_that_commits_may_settle_a_hold(then):
    run(then)


@pytest.mark.parametrize(
    ("then", "state"),
    [("nothing", "held"), ("void_and_abort", "released"), ("release_itself", "released")],
)
def test_a_lost_hold_fails_the_scenario_with_its_cause_and_a_short_trace(then, state):
    with pytest.raises(AssertionError) as failure:
        run(then)
    cause, *trace = str(failure.value).splitlines()
    assert cause.startswith("the provider of deposits has")
    assert f"{state}, not captured" in cause
    assert 0 < len(trace) <= 31
