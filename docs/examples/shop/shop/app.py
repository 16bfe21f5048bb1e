from datetime import timedelta

from sqlalchemy import select

from raytx import App, Flow, StepError, Tx
from raytx.testing import FinalState

from .messages import OrderId, Purchase, Refund
from .providers import Cards, Mail
from .store import Store
from .tables import Order, Product

store = Store()
cards = Cards()
mail = Mail()


def a_purchase(n: int) -> Purchase:
    return Purchase(id=f"o{n}", sku="lamp", card="visa", email="ada@example.com")


def an_order(n: int) -> OrderId:
    return OrderId(id=f"o{n}")


@Flow.define(
    services=[store, cards, mail],
    example=a_purchase,
    labels=lambda purchase: {"customer": purchase.email},
)
async def place(tx: Tx, purchase: Purchase) -> None:
    lapses = tx.now + timedelta(days=4)
    cents = await tx.step(store.query_price, purchase.sku)
    payment = await tx.step(cards.prepare_hold, purchase.card, cents)
    await tx.step(store.transact_reserve, purchase, payment)
    tx.after_commit(mail.perform_confirm, purchase)
    tx.start(expire, OrderId(id=purchase.id), key=f"expire/{purchase.id}", at=lapses)


@Flow.define(services=[store, cards], example=an_order)
async def capture(tx: Tx, order: OrderId) -> None:
    reference = await tx.step(store.prepare_capturing, order.id)
    await tx.step(cards.perform_capture, reference)


@Flow.define(services=[store, cards], example=an_order)
async def cancel(tx: Tx, order: OrderId) -> None:
    reference = await tx.step(store.transact_cancel, order.id)
    tx.after_commit(cards.perform_void, reference)


@Flow.define(services=[store, cards], example=lambda n: Refund(id=f"o{n}", cents=1_500))
async def refund(tx: Tx, request: Refund) -> None:
    payment = await tx.step(store.transact_refund, request)
    tx.after_commit(cards.perform_refund, payment)


@Flow.define(services=[store, cards], example=an_order)
async def expire(tx: Tx, order: OrderId) -> None:
    while True:
        try:
            return await cancel(tx, order)
        except StepError as error:
            if error.code in ("PAID", "CANCELLED"):
                return None
            if error.code != "CAPTURING":
                raise
        await tx.sleep(timedelta(hours=1))


def books_balance(ended: FinalState) -> None:
    db = ended.database("store")
    orders = db.scalars(select(Order).where(Order.status != "CANCELLED")).all()
    assert db.get_one(Product, "lamp").stock == 10 - len(orders) >= 0
    earned = sum(order.cents - order.refunded for order in orders if order.status == "PAID")
    assert ended.captured("cards") == earned


app = App(flows=[place, capture, cancel, refund, expire], invariants=[books_balance])
