"""The app of a theatre: a flow that may wait for an approval, locks a seat and charges a card.

Its steps and models must stay as they are: the data in `format_4` and `format_5` was made with it, and every later version runs it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import timedelta

from pydantic import BaseModel

from raytx import App, Event, Flow, Refused, SerializableService, Service, State, Tx, WaitTimeout


class Booking(BaseModel):
    guest: str
    seat: str
    needs_approval: bool = False


class Approval(BaseModel):
    by: str


class Ticket(BaseModel):
    seat: str
    approved_by: str = ""


class Seats(SerializableService):
    name = "seats"

    def transact_take(self, state: State, request: Booking) -> Ticket | Refused:
        if request.seat in state:
            return Refused("TAKEN", f"{state[request.seat]} has seat {request.seat}")
        state[request.seat] = request.guest
        return Ticket(seat=request.seat)


class Cards(Service):
    """The bank of the guest "slow" takes some seconds."""

    name = "cards"

    async def ask_charge(self, request: Booking) -> str:
        await asyncio.sleep(3 if request.guest == "slow" else 0)
        return "approved"

    def prepare_charge(self, state: State, request: Booking, answer: str) -> Ticket:
        state[f"held/{request.guest}"] = state.get(f"held/{request.guest}", 0) + 1
        return Ticket(seat=request.seat)

    def commit_charge(self, state: State, request: Booking, result: Ticket) -> None:
        state[f"held/{request.guest}"] -= 1

    def rollback_charge(self, state: State, request: Booking, result: Ticket) -> None:
        state[f"held/{request.guest}"] -= 1


seats, cards, approval = Seats(), Cards(), Event("approval", Approval)


async def run(tx: Tx, booking: Booking) -> Ticket:
    approved_by = ""
    if booking.needs_approval:
        await tx.step(cards.prepare_charge, booking)
        # The stored sleeper outlives any timeout
        with suppress(WaitTimeout):
            approved_by = (await tx.wait(approval, timeout=timedelta(days=90))).by
    ticket = await tx.step(seats.transact_take, booking)
    await tx.step(cards.prepare_charge, booking)
    return Ticket(seat=ticket.seat, approved_by=approved_by)


book = Flow(name="book", input=Booking, run=run, services=[seats, cards], events=[approval])
app = App(services=[seats, cards], flows=[book])
