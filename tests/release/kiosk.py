"""An app written against commit 315714b, whose flow sends the text of `TooLittle` to a provider."""

import os
from pathlib import Path

from pydantic import BaseModel

from raytx import App, Call, Event, Flow, NotYet, Refused, SerializableService, Service, State, StepError, TooLittle, Tx

WAYS = ("uncaught", "refused", "caught", "written", "asleep")


class Note(BaseModel):
    text: str


class Shelf(SerializableService):
    name = "shelf"

    def transact_sell(self, state: State, way: Note) -> Note | Refused:
        if way.text == "written":
            state[way.text] = 1
        try:
            state.take(way.text, 2)
        except TooLittle as short:
            if way.text == "uncaught":
                raise
            if way.text != "caught":
                return Refused("SOLD_OUT", str(short))
            return Note(text=f"{short!r}: {short}".upper())
        return way


class Supplier(Service):
    name = "supplier"

    async def prepare_order(self, call: Call, request: Note) -> Note | NotYet:
        # During an outage, this variable names a folder that records the callers.
        if callers := os.environ.get("KIOSK_OUTAGE"):
            Path(callers, call.transaction).touch()  # noqa: ASYNC240
            if "asleep" not in request.text:
                return NotYet("the supplier is busy", retry_after_ms=200)
        return request

    async def commit_order(self, call: Call, request: Note, result: Note) -> None: ...

    async def rollback_order(self, call: Call, request: Note, result: Note | None) -> None: ...


async def sell(tx: Tx, way: Note) -> Note:
    try:
        note = await tx.step(shelf.transact_sell, way)
    except StepError as error:
        note = Note(text=error.message)
    await tx.step(supplier.prepare_order, note)
    if way.text == "asleep":
        await tx.wait(delivered)
    return note


shelf, supplier, delivered = Shelf(), Supplier(), Event("delivered", Note)
app = App(services=[shelf, supplier], sagas=[Flow(name="sell", input=Note, run=sell, services=[shelf, supplier], events=[delivered])])
