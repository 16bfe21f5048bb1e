"""Orders, events and a batch for the tests of the console's search and forms."""

from datetime import datetime
from pathlib import Path

from pydantic import BaseModel

from raytx import Abort, App, Event, Flow, Tx


class Order(BaseModel):
    folder: str
    number: str = ""
    # It aborts while a file of this name exists.
    trouble: str = "sold-out"
    waits: bool = False


class Count(BaseModel):
    parcels: int
    weight: float = 1.0
    counted_at: datetime | None = None


class Counts(BaseModel):
    counts: list[Count]
    is_complete: bool = True


class Run(BaseModel):
    folder: str
    troubles: list[str]
    waits: bool = False


counted = Event("counted", Count)
all_counted = Event("all_counted", Counts)


@Flow.define(services=[], events=[counted, all_counted], business_key=lambda order: order.number)
async def place(tx: Tx, order: Order) -> int:
    if Path(order.folder, order.trouble).exists():  # noqa: ASYNC240
        raise Abort("SOLD_OUT")
    return (await tx.wait(counted)).parcels if order.waits else 0


@Flow.define(services=[])
async def place_all(tx: Tx, run: Run) -> None:
    orders = {
        f"child/{number}": Order(folder=run.folder, trouble=trouble, waits=run.waits)
        for number, trouble in enumerate(run.troubles)
    }
    tx.start_all(place, orders, key="march")


app = App(flows=[place, place_all])
