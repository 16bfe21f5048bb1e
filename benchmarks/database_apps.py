"""The order of `benchmarks.databases`: three statements at two services, written in two ways."""

from typing import Any, Final

from pydantic import BaseModel

from raytx import App, DatabaseService, Flow, SqlService, Tx

ROWS: Final = 10_000
SCHEMA: Final = f"""DROP TABLE IF EXISTS stock, orders, wallets, raytx_receipts;
CREATE TABLE stock (id int PRIMARY KEY, sold bigint DEFAULT 0);
CREATE TABLE wallets (id int PRIMARY KEY, spent bigint DEFAULT 0);
CREATE TABLE orders (id int PRIMARY KEY, item int);
INSERT INTO stock (id) VALUES {", ".join(f"({row})" for row in range(ROWS + 1))};
INSERT INTO wallets (id) SELECT id FROM stock"""  # noqa: S608 - only numbers


class Order(BaseModel):
    number: int
    item: int


def sell(db: Any, order: Order) -> None:
    db.execute("INSERT INTO orders VALUES (%s, %s)", [order.number, order.item])
    db.execute("UPDATE stock SET sold = sold + 1 WHERE id = %s", [order.item])


def pay(db: Any, order: Order, amount: int = 1) -> None:
    spend = "UPDATE wallets SET spent = spent + %s WHERE id = %s"
    db.cursor().execute(spend, [amount, order.number % ROWS])


class Stock(DatabaseService):
    name = "stock"
    transaction_isolation = "READ COMMITTED"

    def transact_sell(self, db: Any, order: Order) -> None:
        sell(db, order)


class Wallets(DatabaseService):
    name = "wallets"
    transaction_isolation = "READ COMMITTED"

    def transact_pay(self, db: Any, order: Order) -> None:
        pay(db, order)


class SqlStock(SqlService):
    name = "stock"

    def prepare_sell(self, db: Any, order: Order) -> None:
        sell(db, order)

    def commit_sell(self, db: Any, order: Order, _result: None) -> None: ...

    def rollback_sell(self, db: Any, order: Order, _result: None) -> None:
        db.execute("DELETE FROM orders WHERE id = %s", [order.number])
        db.execute("UPDATE stock SET sold = sold - 1 WHERE id = %s", [order.item])


class SqlWallets(SqlService):
    name = "wallets"

    def prepare_pay(self, db: Any, order: Order) -> None:
        pay(db, order)

    def commit_pay(self, db: Any, order: Order, _result: None) -> None: ...

    def rollback_pay(self, db: Any, order: Order, _result: None) -> None:
        pay(db, order, -1)


async def place(tx: Tx, order: Order) -> None:
    await tx.step("wallets.pay", order)
    await tx.step("stock.sell", order)


def _app(*services: DatabaseService | SqlService) -> App:
    return App(services, [Flow(name="order", input=Order, run=place, services=services)])


database_app = _app(Stock(), Wallets())
sql_app = _app(SqlStock(), SqlWallets())
