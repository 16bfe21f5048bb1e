"""An order that opens a ticket in a subflow, holds a payment, and waits for a verdict."""

from datetime import timedelta

from pydantic import BaseModel

from raytx import (
    Abort,
    App,
    Call,
    Event,
    Flow,
    Refused,
    SerializableService,
    Service,
    State,
    Subflow,
    Tx,
)
from raytx.testing import provider_books


class Meal(BaseModel):
    id: str = "m1"
    dish: str = "soup"


class Ticket(BaseModel):
    id: str
    number: int


class Tickets(SerializableService):
    """Keeps each ticket's state, and all events in order."""

    name = "tickets"

    def transact_open(self, state: State, meal: Meal) -> Ticket | Refused:
        if meal.dish == "stone" or state.get(meal.id) == "open":
            return Refused("NOT_SERVED", meal.dish)
        self._move(state, meal.id, "open")
        return Ticket(id=meal.id, number=len(state["events"]))

    def transact_close(self, state: State, change: tuple[str, str]) -> Refused | None:
        if state.get(change[0]) != "open" or state.get("is_jammed"):
            return Refused("NOT_OPEN")
        return self._move(state, *change)

    def transact_jam(self, state: State, is_jammed: bool) -> None:
        state["is_jammed"] = is_jammed

    def query_events(self, state: State) -> list[str]:
        return state.get("events", [])

    def _move(self, state: State, ticket: str, to: str) -> None:
        state["events"] = [*state.get("events", []), f"{ticket} {to}"]
        state[ticket] = to


class Till(Service):
    name = "till"
    call_ms_max = 2_000

    async def prepare_hold(self, call: Call, cents: int) -> None:
        provider_books().hold(call.reference, call.idempotency_key)

    async def commit_hold(self, call: Call, cents: int, result: None) -> None:
        provider_books().capture(call.reference, call.idempotency_key)

    async def rollback_hold(self, call: Call, cents: int, result: None) -> None:
        provider_books().release(call.reference, call.idempotency_key)


async def open_ticket(tx: Tx, meal: Meal) -> Ticket:
    return await tx.step(tickets.transact_open, meal)


async def cancel_ticket(tx: Tx, ticket: Ticket) -> None:
    await tx.step(tickets.transact_close, (ticket.id, "cancelled"))


async def dine(tx: Tx, meal: Meal) -> int:
    ticket = await tx.step("open_ticket.prepare", meal)
    await tx.step(till.prepare_hold, 500)
    if not await tx.wait(verdict, timeout=timedelta(days=30)):
        raise Abort("REJECTED")
    await tx.step(tickets.transact_close, (ticket.id, "accepted"))
    return ticket.number


async def jam(tx: Tx, meal: Meal) -> None:
    await tx.step(tickets.transact_jam, bool(meal.dish))


tickets = Tickets()
till = Till()
verdict = Event("verdict", bool)


def diner(run=dine, *, do=open_ticket, undo=cancel_ticket, **options) -> App:
    """Return the app, with any of its three functions replaced."""
    opening = Subflow(
        do=Flow(name="open_ticket", input=Meal, run=do, services=[tickets, till]),
        undo=Flow(name="cancel_ticket", input=Ticket, run=undo, services=[tickets]),
    )
    services = [tickets, till, opening]
    options.setdefault("example", lambda number: Meal(id=f"m{number}"))
    flows = [
        Flow(name="dine", input=Meal, run=run, services=services, events=[verdict], **options),
        Flow(name="jam", input=Meal, run=jam, services=[tickets]),
    ]
    return App(services=services, flows=[*flows, *opening.raytx_flows])


app = diner()
