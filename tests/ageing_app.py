"""The shop of `benchmarks.ageing`. Each deploy copies this file with another `RELEASE`."""

from datetime import timedelta
from typing import Any, Final

from pydantic import BaseModel

from raytx import (
    App,
    DatabaseService,
    Event,
    Flow,
    Schedule,
    SerializableService,
    Service,
    State,
    Tx,
)

RELEASE: Final = 0
YEAR: Final = timedelta(days=365)


class Item(BaseModel):
    number: int


class Till(SerializableService):
    name = "till"

    def transact_count(self, state: State, what: str) -> int:
        state.add(what, 1)
        return RELEASE

    def query_counted(self, state: State, what: str) -> int:
        return int(state.get(what, 0))


class Lockers(Service):
    """A reservation is an open step in this service's ledger."""

    name = "lockers"

    def prepare_reserve(self, state: State, item: Item) -> None:
        state[f"reserved/{item.number}"] = True

    def commit_reserve(self, state: State, item: Item, _result: None) -> None:
        del state[f"reserved/{item.number}"]

    def rollback_reserve(self, state: State, item: Item, _result: None) -> None:
        del state[f"reserved/{item.number}"]


class Books(DatabaseService):
    name = "books"
    transaction_isolation = "READ COMMITTED"
    commits_last = False

    def transact_enter(self, db: Any, item: Item) -> None:
        db.execute("INSERT INTO entries VALUES (%s)", [item.number])


till = Till()
lockers = Lockers()
books = Books()
paid = Event("paid", Item)


@Flow.define(services=[till, books], events=[paid])
async def order(tx: Tx, item: Item) -> None:
    await tx.step(till.transact_count, "orders")
    await tx.wait(paid, timeout=timedelta(days=30))
    await tx.step(books.transact_enter, item)


@Flow.define(services=[till])
async def renew(tx: Tx, _item: Item) -> None:
    await tx.step(till.transact_count, "renewals")


@Flow.define(services=[lockers, till])
async def rent(tx: Tx, item: Item) -> None:
    await tx.step(lockers.prepare_reserve, item)
    await tx.sleep(YEAR)
    await tx.step(lockers.prepare_reserve, Item(number=-1 - item.number), name="next_year")
    await tx.step(till.transact_count, "rentals")


@Flow.define(services=[till])
async def report(tx: Tx, _item: Item) -> None:
    await tx.step(till.transact_count, "reports")


weekly = Schedule("weekly", report, cron="0 3 * * 1", input=lambda tick: Item(number=tick.day))
app = App(flows=[order, renew, rent, report], schedules=[weekly])
