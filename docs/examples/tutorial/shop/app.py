from psycopg import Connection
from pydantic import BaseModel

from raytx import App, Flow, Tx
from raytx.testing import FinalState

from .payments import Charge, FakeProvider, Payments
from .store import Store

PRICE_CENTS = 2_500

store = Store()
payments = Payments(FakeProvider())


class Order(BaseModel):  # a flow's input is a pydantic model
    id: str
    card: str
    sku: str


def example(number: int) -> Order:  # inputs for `raytx test`
    return Order(id=f"o{number}", card="visa", sku="lamp")


@Flow.define(services=[payments, store], example=example)
async def buy(tx: Tx, order: Order) -> None:
    await tx.step(payments.prepare_charge, Charge(card=order.card, cents=PRICE_CENTS))
    await tx.step(store.transact_take, order.sku)


def books_balance(ended: FinalState) -> None:
    sold = len(ended.committed(buy))
    assert ended.captured("payments") == sold * PRICE_CENTS
    [(left,)] = ended.database("store", Connection).execute("SELECT count FROM stock")
    assert left == 10 - sold


app = App(flows=[buy], invariants=[books_balance])
