"""The shop's transactions: an order, a return, and the opening of the books.

Versions are numbered across all variants of the shop; `earlier` has those of earlier releases.
"""

from raytx import Flow, RollbackOrder, Tx
from raytx.actors.shop.examples import sample_books, sample_order, sample_return
from raytx.actors.shop.inputs import OpenBooks, PlaceOrder, ReturnItems, order_id
from raytx.actors.shop.inventory import Inventory, ReceiveRequest
from raytx.actors.shop.notification import Notification
from raytx.actors.shop.payment import DepositRequest, Payment
from raytx.actors.shop.shipping import Shipping

inventory = Inventory()
payment = Payment()
shipping = Shipping()
notification = Notification()


# The steps are independent reservations, so an outage of shipping delays no other rollback.
@Flow.define(
    services=[inventory, payment, shipping, notification],
    name="place_order",
    version=7,
    business_key=order_id,
    example=sample_order,
    rollback_order=RollbackOrder.PARALLEL,
)
async def place_order(tx: Tx, order: PlaceOrder) -> str:
    reserved, _ = await tx.gather(
        tx.step(inventory.prepare_reserve, order.goods()),
        tx.step(payment.prepare_authorize, order.charge()),
    )
    shipped = await tx.step(shipping.prepare_create, order.parcel(reserved), name="ship")
    tx.after_commit(notification.perform_send, order.confirmation(shipped), name="notify")
    return shipped.tracking


@Flow.define(
    services=[inventory, payment],
    name="return_items",
    version=7,
    business_key=order_id,
    example=sample_return,
    rollback_order=RollbackOrder.PARALLEL,
)
async def return_items(tx: Tx, returned: ReturnItems) -> None:
    await tx.gather(
        tx.step(payment.prepare_refund, returned.refund()),
        tx.step(inventory.prepare_restock, returned.goods()),
    )


@Flow.define(
    services=[inventory, payment],
    name="open_books",
    version=7,
    example=sample_books,
    rollback_order=RollbackOrder.PARALLEL,
)
async def open_books(tx: Tx, books: OpenBooks) -> None:
    await tx.gather(
        tx.step(inventory.prepare_receive, ReceiveRequest(lines=books.stock)),
        tx.step(payment.prepare_deposit, DepositRequest(lines=books.accounts)),
    )
