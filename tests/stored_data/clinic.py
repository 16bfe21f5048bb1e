"""An app that passes a patient's address through every kind of stored content."""

from __future__ import annotations

from contextlib import closing
from datetime import timedelta
from decimal import Decimal
from typing import override

from pydantic import BaseModel

from raytx import (
    Abort,
    App,
    Event,
    Flow,
    Refused,
    Saga,
    SerializableService,
    Service,
    ServiceAudit,
    State,
    Step,
    Tx,
)
from raytx.admin.audit.auditor import audit
from raytx.orchestrator.transaction_log.reader import LogReader, wait_until_finished

ANN = "ann.lindqvist@example.org"
BOB = "bob.okonkwo@example.org"
ROOMS = 1_000


class Visit(BaseModel):
    email: str
    fee: Decimal = Decimal("19.90")
    notes: str = ""


class Note(BaseModel):
    text: str = ""


class Rooms(Service):
    name = "rooms"

    def prepare_take(self, state: State, request: Visit) -> Note | Refused:
        if request.fee < 0:
            return Refused("NO_ROOM", f"there is no room for {request.email}")
        state["free"] = state.get("free", ROOMS) - 1
        return Note(text=f"a room for {request.email}")

    def commit_take(self, state: State, request: Visit, result: Note) -> None:
        state["taken"] = state.get("taken", 0) + 1

    def rollback_take(self, state: State, request: Visit, result: Note) -> None:
        state["free"] += 1

    @override
    def audit(self, state, rows, *, purged: bool = False) -> ServiceAudit:
        taken = sum(row.state == "COMMITTED" and "@" in row.request["email"] for row in rows)
        stored = state.get("taken", 0)
        is_right = taken == stored or (purged and taken < stored)
        return ServiceAudit({}, [] if is_right else [f"{stored} are taken, but {taken} committed"])


class Till(SerializableService):
    name = "till"

    def transact_pay(self, state: State, request: Visit) -> Note:
        state["total"] = state.get("total", 0) + request.fee
        return Note(text=f"paid by {request.email}")

    def transact_register(self, state: State, request: Visit) -> Note:
        state[f"patient/{request.email}"] = {"notes": request.notes}
        return Note()

    def transact_remove(self, state: State, request: Visit) -> Note:
        del state[f"patient/{request.email}"]
        return Note()


class Post(Service):
    name = "post"

    def perform_send(self, state: State, request: Visit) -> Note:
        return Note(text=f"sent to {request.email}")


rooms = Rooms()
till = Till()
post = Post()
answer = Event("answer", Note)


async def book(tx: Tx, visit: Visit) -> Note:
    await tx.step(rooms.prepare_take, visit)
    note = await tx.wait(answer, timeout=timedelta(days=1), item=visit.email)
    if note.text.startswith("no"):
        raise Abort("DECLINED", f"{visit.email} has declined")
    await tx.step(till.transact_pay, visit)
    tx.after_commit(post.perform_send, visit)
    return Note(text=f"booked for {visit.email}")


async def refer(tx: Tx, visit: Visit) -> None:
    tx.start("walk_in", Visit(email=BOB, notes=f"referred by {visit.email}"), key="referred")
    tx.signal(answer, Note(text=f"yes, says {visit.email}"), key=visit.notes, item=BOB)


def saga(name: str, *operations: str) -> Saga:
    steps = [
        Step(
            name=operation,
            service=service,
            operation=operation,
            request=lambda context: context.input,
            compensation="undo" if service == "rooms" else "",
        )
        for service, operation in (one.split(".") for one in operations)
    ]
    return Saga(name=name, input=Visit, steps=steps, **SEARCHABLE)


SEARCHABLE = {"labels": lambda visit: {"patient": visit.email}, "business_key": lambda v: v.email}
booking = Flow(
    name="book", input=Visit, run=book, services=[rooms, till, post], events=[answer], **SEARCHABLE
)
walk_in = saga("walk_in", "rooms.take", "till.pay")
SAGAS = [walk_in, booking, saga("register", "till.register"), saga("remove", "till.remove")]
SAGAS.append(Flow(name="refer", input=Visit, run=refer, services=[], **SEARCHABLE))
app = App(services=[rooms, till, post], flows=SAGAS)


def visit(client, email: str, name: str = "walk_in", key: str | None = None, **more):
    return client.submit(name, {"email": email, **more}, key=key).applied().answer(30)


def asleep(client, email: str, key: str | None = None):
    handle = client.submit(booking, Visit(email=email), key=key)
    handle.waiting().answer(30)
    return handle


def answered(client, handle, email: str, text: str = "yes"):
    note = Note(text=f"{text}, {email}")
    client.signal(answer, note, key=handle.key, item=email, sender=email).answer(30)
    return client.lookup(key=handle.key).applied().answer(30)


def settle(client) -> None:
    """Wait until only sleeping flows are open, and no woken flow has yet to end."""
    assert wait_until_finished(client.deployment.place, 30)


def assert_audit_passes(place, of: App = app) -> None:
    report = audit(place.path, of)
    assert report.ok, report.examples


def read_log(place):
    return closing(LogReader(place.read_log()))
