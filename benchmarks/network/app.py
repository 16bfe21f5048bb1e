"""An order in two databases, a plain order on raytx's own state, and one that waits."""

from datetime import timedelta
from typing import Any

from pydantic import BaseModel

import raytx
from benchmarks.network.workload import INSERT, MISSING_ITEM, PAY, ROWS, SELL
from raytx import App, DatabaseService, Event, Flow, Refused, SerializableService, State, Tx

go = Event("go", bool)


class Order(BaseModel):
    number: int
    item: int


class Wallets(DatabaseService):
    name = "wallets"
    transaction_isolation = "READ COMMITTED"

    def transact_pay(self, db: Any, order: Order) -> None:
        db.execute(PAY, [1, order.number % ROWS])


class Stock(DatabaseService):
    name = "stock"
    transaction_isolation = "READ COMMITTED"

    def transact_sell(self, db: Any, order: Order) -> Refused | None:
        db.execute(INSERT, [order.number, order.item])
        return None if db.execute(SELL, [order.item]).rowcount else Refused("NO_ITEM")

    def query_source(self, _db: Any) -> str:
        return raytx.__file__


class OwnWallets(SerializableService):
    name = "wallets"

    def transact_pay(self, state: State, order: Order) -> None:
        key = str(order.number % ROWS)
        state[key] = state.get(key, 0) + 1


class OwnStock(SerializableService):
    name = "stock"

    def transact_sell(self, state: State, order: Order) -> Refused | None:
        state[str(order.item)] = state.get(str(order.item), 0) + 1
        return Refused("NO_ITEM") if order.item == MISSING_ITEM else None

    def query_sold(self, state: State) -> int:
        return sum(count for _, count in state.scan(""))

    def query_source(self, _state: State) -> str:
        return raytx.__file__


async def place(tx: Tx, order: Order) -> None:
    await tx.step("wallets.pay", order)
    await tx.step("stock.sell", order)


async def hold(tx: Tx, order: Order) -> None:
    await tx.step("stock.sell", order)
    await tx.wait(go, timeout=timedelta(days=1))


_SQL = (Stock(), Wallets())
_OWN = (OwnStock(), OwnWallets())
databases = App(_SQL, [Flow(name="order", input=Order, run=place, services=_SQL)])
plain = App(
    _OWN,
    [
        Flow(name="order", input=Order, run=place, services=_OWN),
        Flow(name="hold", input=Order, run=hold, services=_OWN[:1], events=[go]),
    ],
)
