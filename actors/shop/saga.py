"""The shop with each transaction declared as a `Saga`, `raytx.actors.shop.saga:app`.

It has the services, inputs and results of `raytx.actors.shop:app`. It is the fastest variant,
because a shard runs no function for an order, and logs no stages.

Never change what a version sends, because a service refuses a repeated request that differs.
"""

from typing import Any

from raytx import App, Context, RollbackOrder, Saga, Step
from raytx.actors.shop.examples import OPENING, sample_books, sample_order, sample_return
from raytx.actors.shop.inputs import OpenBooks, PlaceOrder, ReturnItems, card_fingerprint, order_id
from raytx.actors.shop.inventory import Inventory
from raytx.actors.shop.notification import Notification
from raytx.actors.shop.payment import Payment
from raytx.actors.shop.prices import divide_amount
from raytx.actors.shop.shipping import Shipping


def reserve_request(order: PlaceOrder) -> dict[str, Any]:
    costs = divide_amount(order.lines, order.amount_minor, order.shipping_minor)
    return {
        "order_id": order.order_id,
        "lines": costs.units,
        "costs_minor": costs.minor,
        "fees_minor": costs.fees_minor,
    }


def authorize_request(order: PlaceOrder) -> dict[str, Any]:
    return {
        "order_id": order.order_id,
        "account": order.customer,
        "amount_minor": order.amount_minor,
        "currency": order.currency,
        "card_fingerprint": card_fingerprint(order.card_token),
    }


def ship_request(order: PlaceOrder, warehouse: str, allocation: list[Any]) -> dict[str, Any]:
    return {
        "order_id": order.order_id,
        "address": order.address,
        "warehouse": warehouse,
        "allocation": allocation,
    }


def notify_request(order: PlaceOrder, tracking: str) -> dict[str, Any]:
    return {
        "order_id": order.order_id,
        "tracking": tracking,
        "amount_minor": order.amount_minor,
        "currency": order.currency,
        "email": order.email,
        "phone": order.phone,
    }


def _reserve(context: Context) -> Any:
    return reserve_request(context.input)


def _authorize(context: Context) -> Any:
    return authorize_request(context.input)


def _ship(context: Context) -> Any:
    reserved = context.results["reserve"]
    return ship_request(context.input, reserved["warehouse"], reserved["allocation"])


def _notify(context: Context) -> Any:
    return notify_request(context.input, context.results["ship"]["tracking"])


def _refund(context: Context) -> Any:
    returned: ReturnItems = context.input
    return {
        "order_id": returned.order_id,
        "return_id": returned.return_id,
        "account": returned.customer,
        "amount_minor": returned.amount_minor,
        "currency": returned.currency,
    }


def _restock(context: Context) -> Any:
    returned: ReturnItems = context.input
    costs = divide_amount(returned.lines, returned.amount_minor)
    return {
        "order_id": returned.order_id,
        "return_id": returned.return_id,
        "lines": costs.units,
        "costs_minor": costs.minor,
        "fees_minor": costs.fees_minor if returned.lines else 0,
        "to_stock": returned.restock,
    }


def _receive(context: Context) -> Any:
    return {"lines": [line.model_dump() for line in context.input.stock]}


def _deposit(context: Context) -> Any:
    return {"lines": [line.model_dump() for line in context.input.accounts]}


place_order = Saga(
    name="place_order",
    version=2,
    input=PlaceOrder,
    business_key=order_id,
    example=sample_order,
    rollback_order=RollbackOrder.PARALLEL,
    steps=[
        Step(name="reserve", service="inventory", request=_reserve, compensation="release"),
        Step(name="authorize", service="payment", request=_authorize, compensation="void"),
        # This step needs only the result of `reserve`. It also waits for `authorize`, so that no
        # shipment is created for an order that cannot be paid. The extra dependency costs no time,
        # because `reserve` and `authorize` are prepared concurrently.
        Step(
            name="ship",
            service="shipping",
            operation="create",
            request=_ship,
            after=("reserve", "authorize"),
            compensation="cancel",
        ),
        Step(
            name="notify",
            service="notification",
            operation="send",
            request=_notify,
            after=("ship",),
            after_commit=True,
        ),
    ],
)

return_items = Saga(
    name="return_items",
    version=2,
    input=ReturnItems,
    business_key=order_id,
    example=sample_return,
    rollback_order=RollbackOrder.PARALLEL,
    steps=[
        Step(name="refund", service="payment", request=_refund, compensation="drop the claim"),
        Step(name="restock", service="inventory", request=_restock, compensation="drop the claim"),
    ],
)

open_books = Saga(
    name="open_books",
    input=OpenBooks,
    example=sample_books,
    rollback_order=RollbackOrder.PARALLEL,
    steps=[
        Step(name="receive", service="inventory", request=_receive, compensation="send back"),
        Step(name="deposit", service="payment", request=_deposit, compensation="withdraw"),
    ],
)

app = App(
    services=[Inventory(), Payment(), Shipping(), Notification()],
    flows=[place_order, return_items, open_books],
    opening=OPENING,
)
