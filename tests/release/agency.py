"""The app of a travel agency, written against commit bc56c65.

It stays as it is: the data in the folder `0.1.0-bc56c65` was made with it, and every later version runs it. A trip's traveller says
where the trip stops while the agency's providers have an outage.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from decimal import Decimal
from typing import Any

from psycopg import Connection
from pydantic import BaseModel, PositiveInt

from raytx import (
    App,
    Call,
    Context,
    LedgerRow,
    NotYet,
    Refused,
    Saga,
    Service,
    ServiceAudit,
    SqlService,
    State,
    Step,
)

UNAPPROVED = "unapproved"  # the prepare of `approve` answers NotYet
NO_VISA_ANSWER = "no-visa-answer"  # `ask_visa` does not return: ASKED
NO_CARD_ANSWER = "no-card-answer"  # the async prepare of `charge` does not return: ASKED
NO_CAPTURE_ANSWER = "no-capture-answer"  # its commit does not return
EXPIRED_CARD = "expired-card"  # its commit is refused, also after the outage: parked
BUSY_PRINTER = "busy-printer"  # the perform of `ticket` answers NotYet
NO_ADDRESS = "no-address"  # it is refused, also after the outage: parked
SEATS = 100
TABLES = f"CREATE TABLE seats (free bigint NOT NULL, held bigint NOT NULL); INSERT INTO seats VALUES ({SEATS}, 0)"


class Trip(BaseModel):
    traveller: str
    seats: PositiveInt
    price: Decimal


class Traveller(BaseModel):
    traveller: str


class Held(BaseModel):
    seats: int


class Charge(Traveller):
    amount: Decimal


class Authorized(BaseModel):
    reference: str
    amount: Decimal


class Ticket(Traveller):
    text: str


class Seats(Service):
    name = "seats"

    def prepare_hold(self, state: State, request: Held) -> Held | Refused:
        if request.seats > state.get("free", SEATS):
            return Refused("SOLD_OUT")
        state["free"] = state.get("free", SEATS) - request.seats
        state["held"] = state.get("held", 0) + request.seats
        return request

    def commit_hold(self, state: State, request: Held, result: Held) -> None:
        state["held"] -= result.seats

    def rollback_hold(self, state: State, request: Held, result: Held) -> None:
        state["free"] += result.seats
        state["held"] -= result.seats

    def audit(self, state: Mapping[str, Any], rows: Iterable[LedgerRow], *, purged: bool = False) -> ServiceAudit:
        return _audit_seats(state.get("free", SEATS), state.get("held", 0), rows)


class SqlSeats(SqlService):
    name = "seats"

    def prepare_hold(self, db: Connection, request: Held) -> Held | Refused:
        taken = db.execute(
            "UPDATE seats SET free = free - %(seats)s, held = held + %(seats)s WHERE free >= %(seats)s", request.model_dump())
        return request if taken.rowcount else Refused("SOLD_OUT")

    def commit_hold(self, db: Connection, request: Held, result: Held) -> None:
        db.execute("UPDATE seats SET held = held - %(seats)s", result.model_dump())

    def rollback_hold(self, db: Connection, request: Held, result: Held) -> None:
        db.execute("UPDATE seats SET free = free + %(seats)s, held = held - %(seats)s", result.model_dump())

    def audit(self, db: Connection, rows: Iterable[LedgerRow], *, purged: bool = False) -> ServiceAudit:
        return _audit_seats(*db.execute("SELECT free, held FROM seats").fetchone(), rows)


def _audit_seats(free: int, held: int, rows: Iterable[LedgerRow]) -> ServiceAudit:
    taken = sum(row.request["seats"] for row in rows if row.state in {"PREPARED", "COMMITTED"})
    return ServiceAudit({"free": free, "held": held}, [] if free + taken == SEATS else [f"{free} are free, {taken} are taken"])


class _WithProvider(Service):
    def __init__(self, *, has_outage: bool) -> None:
        super().__init__()
        self._has_outage = has_outage

    async def _call_provider(self, request: Traveller, unanswered: str) -> None:
        if self._has_outage and request.traveller == unanswered:
            await asyncio.Event().wait()


class Office(_WithProvider):
    name = "office"

    def prepare_approve(self, state: State, request: Traveller) -> Traveller | NotYet:
        return NotYet("the manager has not approved", retry_after_ms=200) if request.traveller == UNAPPROVED else request

    def commit_approve(self, state: State, request: Traveller, result: Traveller) -> None: ...

    def rollback_approve(self, state: State, request: Traveller, result: Traveller) -> None: ...

    async def ask_visa(self, request: Traveller) -> str:
        await self._call_provider(request, NO_VISA_ANSWER)
        return f"visa of {request.traveller}"

    def prepare_visa(self, state: State, request: Traveller, answer: str) -> Ticket:
        return Ticket(traveller=request.traveller, text=answer)

    def commit_visa(self, state: State, request: Traveller, result: Ticket) -> None: ...

    def rollback_visa(self, state: State, request: Traveller, result: Ticket) -> None:
        state["returned_visas"] = state.get("returned_visas", 0) + 1

    def perform_ticket(self, state: State, request: Ticket) -> Ticket | Refused | NotYet:
        if request.traveller == NO_ADDRESS:
            return Refused("NO_ADDRESS", "the ticket cannot be sent")
        if self._has_outage and request.traveller == BUSY_PRINTER:
            return NotYet("the printer is busy", retry_after_ms=1_000)
        state["tickets"] = state.get("tickets", 0) + 1
        return request

    def audit(self, state: Mapping[str, Any], rows: Iterable[LedgerRow], *, purged: bool = False) -> ServiceAudit:
        return ServiceAudit({name: state.get(name, 0) for name in ("tickets", "returned_visas")}, [])


class Cards(_WithProvider):
    name = "cards"

    def __init__(self, *, has_outage: bool) -> None:
        # The rollback of a prepare with an unknown effect is repeated after this time
        self.call_ms_max = 60_000 if has_outage else 500
        super().__init__(has_outage=has_outage)

    async def prepare_charge(self, call: Call, request: Charge) -> Authorized:
        await self._call_provider(request, NO_CARD_ANSWER)
        return Authorized(reference=call.key, amount=request.amount)

    async def commit_charge(self, call: Call, request: Charge, result: Authorized) -> Refused | None:
        assert (result.reference, result.amount) == (call.key, request.amount)
        await self._call_provider(request, NO_CAPTURE_ANSWER)
        return Refused("EXPIRED", "the authorization has expired") if request.traveller == EXPIRED_CARD else None

    async def rollback_charge(self, call: Call, request: Charge, result: Authorized | None) -> None: ...


def _traveller(context: Context) -> Traveller:
    return Traveller(traveller=context.input.traveller)


def _charge(context: Context) -> Charge:
    return Charge(traveller=context.input.traveller, amount=context.input.price * context.results["hold"]["seats"])


def _ticket(context: Context) -> dict[str, str]:
    return {"traveller": context.input.traveller, "text": f"{context.results['charge']['amount']} paid"}


trip = Saga(name="trip", input=Trip, business_key=lambda given: given.traveller, steps=[
    Step(name="hold", service="seats", request=lambda context: Held(seats=context.input.seats), compensation="free the seats"),
    Step(name="approve", service="office", request=_traveller, after=["hold"], compensation="nothing was changed"),
    Step(name="visa", service="office", request=_traveller, after=["approve"], compensation="return the visa"),
    Step(name="charge", service="cards", request=_charge, after=["visa"], compensation="void"),
    Step(name="ticket", service="office", request=_ticket, after=["charge"], after_commit=True)])


def _app(seats: Service, *, has_outage: bool) -> App:
    return App(services=[seats, Office(has_outage=has_outage), Cards(has_outage=has_outage)], sagas=[trip])


app, app_in_outage = _app(Seats(), has_outage=False), _app(Seats(), has_outage=True)
sql_app, sql_app_in_outage = _app(SqlSeats(), has_outage=False), _app(SqlSeats(), has_outage=True)


def trip_of(traveller: str, seats: int = 2) -> dict[str, Any]:
    return {"traveller": traveller, "seats": seats, "price": "120.10"}
