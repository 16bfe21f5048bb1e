"""The shop with isolation, `raytx.actors.shop.serializable:app`: its orders are serializable.

This app takes the same orders and returns as `raytx.actors.shop:app`, stores the same state, and
answers the same queries. Each operation runs the ordinary shop's prepare and commit together. raytx
locks the keys and buffers the writes, so nothing is ever held or rolled back.

The outbox entry is part of the transaction too. An order is refused as out of stock only if the
stock is really sold, never because the stock is reserved for an order that aborts later.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from raytx.actors import shop
from raytx.actors.service import NotYet, Refused, SerializableService, Service, State
from raytx.actors.shop import inventory, notification, payment, shipping
from raytx.actors.shop.examples import OPENING
from raytx.actors.shop.prices import is_goods
from raytx.orchestrator.definitions.saga import Context, Step
from raytx.orchestrator.runtime.app import App

_stock = inventory.Inventory()
_accounts = payment.Payment()
_parcels = shipping.Shipping()


def _at_once(prepare: Callable[..., Any], commit: Callable[..., None]) -> Callable[..., Any]:
    """Make a `transact_x` method that runs an ordinary prepare and its commit."""

    def transact(_self: Service, state: State, request: Any) -> Any:
        result = prepare(state, request)
        # A prepare waits only for another transaction's hold, and this shop has no holds.
        assert not isinstance(result, NotYet)
        if not isinstance(result, Refused):
            commit(state, request, result)
        return result

    # A service reads its models from the annotations.
    models = commit.__annotations__
    transact.__annotations__ = {"request": models["request"], "return": models["result"] | Refused}
    return transact


class Inventory(SerializableService):
    """Sells stock, takes returns back, and receives goods."""

    name = "inventory"
    transact_reserve = _at_once(_stock.prepare_reserve, _stock.commit_reserve)
    transact_restock = _at_once(_stock.prepare_restock, _stock.commit_restock)
    transact_receive = _at_once(_stock.prepare_receive, _stock.commit_receive)
    query_stock = inventory.Inventory.query_stock
    query_order = inventory.Inventory.query_order
    audit = _stock.audit


class Payment(SerializableService):
    """Charges accounts, refunds payments, and takes deposits."""

    name = "payment"
    transact_authorize = _at_once(_accounts.prepare_authorize, _accounts.commit_authorize)
    transact_refund = _at_once(_accounts.prepare_refund, _accounts.commit_refund)
    transact_deposit = _at_once(_accounts.prepare_deposit, _accounts.commit_deposit)
    query_balance = payment.Payment.query_balance
    audit = _accounts.audit


class Shipping(SerializableService):
    """Dispatches one shipment for each order."""

    name = "shipping"
    transact_create = _at_once(_parcels.prepare_create, _parcels.commit_create)
    query_shipment = shipping.Shipping.query_shipment
    audit = _parcels.audit


class Notification(SerializableService):
    """Writes the confirmation of an order into the outbox."""

    name = "notification"
    transact_send = notification.Notification.perform_send
    query_outbox = notification.Notification.query_outbox
    audit = notification.Notification().audit


def ship_request(order: shop.PlaceOrder) -> dict[str, Any]:
    """Request a shipment of all the order's goods.

    This is correct because the order aborts unless the inventory service can sell all of them.
    """
    units = inventory.sum_units((line.sku, line.quantity) for line in order.lines if is_goods(line))
    return shop.ship_request(order, _stock.warehouse, list(units.items()))


def _ship(context: Context) -> Any:
    return ship_request(context.input)


_steps = shop.place_order.by_name

# Orders contend for popular SKUs, so `reserve` comes last and holds its locks for the shortest
# time. All orders lock their account before their stock, so they cannot deadlock.
place_order = replace(
    shop.place_order,
    version=3,
    steps=[
        Step(name="authorize", service="payment", request=_steps["authorize"].request),
        Step(name="ship", service="shipping", operation="create", request=_ship),
        replace(_steps["notify"], after_commit=False),
        Step(
            name="reserve",
            service="inventory",
            request=_steps["reserve"].request,
            after=("authorize", "ship"),
        ),
    ],
)

services = [Inventory(), Payment(), Shipping(), Notification()]
app = App(
    services=services, sagas=[place_order, shop.return_items, shop.open_books], opening=OPENING
)
