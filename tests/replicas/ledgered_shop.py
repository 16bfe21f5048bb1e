"""The app of `operations_story.py`: an order is entered at a web service and in a database."""

from psycopg import Connection
from pydantic import BaseModel

from raytx import App, DatabaseService, Flow, Tx, Web, WebService


class Order(BaseModel):
    number: int


class Bank(WebService):
    name = "bank"

    def transact_enter(self, web: Web, order: Order) -> None:
        web.post("/entries", json={"number": order.number}).raise_for_status()


class Books(DatabaseService):
    name = "books"
    transaction_isolation = "SERIALIZABLE"
    commits_last = False

    def transact_enter(self, db: Connection, order: Order) -> None:
        db.execute("INSERT INTO entries VALUES (%s)", [order.number])


async def checkout(tx: Tx, order: Order) -> None:
    await tx.step(books.transact_enter, order)
    await tx.step(bank.transact_enter, order)


bank = Bank()
books = Books()
app = App([bank, books], [Flow(name="checkout", input=Order, run=checkout, services=[bank, books])])
