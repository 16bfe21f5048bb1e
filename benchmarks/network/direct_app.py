"""The order of `app.py` with direct steps."""

from typing import Any

import raytx
from benchmarks.network.app import Order, place
from benchmarks.network.workload import INSERT, PAY, ROWS, SELL
from raytx import App, DatabaseService, Flow, Refused


class Wallets(DatabaseService):
    name = "wallets"
    transaction_isolation = "READ COMMITTED"

    def prepare_pay(self, db: Any, order: Order) -> None:
        db.execute(PAY, [1, order.number % ROWS])

    def rollback_pay(self, db: Any, order: Order, _result: None) -> None:
        db.execute(PAY, [-1, order.number % ROWS])


class Stock(DatabaseService):
    name = "stock"
    transaction_isolation = "READ COMMITTED"

    def prepare_sell(self, db: Any, order: Order) -> Refused | None:
        db.execute(INSERT, [order.number, order.item])
        return None if db.execute(SELL, [order.item]).rowcount else Refused("NO_ITEM")

    # No later step can fail.
    rollback_sell = None

    def query_source(self, _db: Any) -> str:
        return raytx.__file__


_SQL = Stock(), Wallets()
app = App(_SQL, [Flow(name="order", input=Order, run=place, services=_SQL)])
