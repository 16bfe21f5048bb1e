"""The shop with isolation, `raytx.actors.shop.serializable:app`: its orders are serializable.

It takes the same orders and returns as `raytx.actors.shop:app`, stores the same state, and answers
the same queries. Each operation runs the prepare and the commit of the ordinary shop in one go;
raytx locks the keys and buffers the writes, so nothing is ever held or rolled back.

The outbox entry is part of the transaction too. An order is refused as out of stock only if the
stock is really sold, never because of an order that aborts later.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any, TypeVar

from raytx.actors import shop
from raytx.actors.models import OrderLookup
from raytx.actors.service import NotYet, Refused, SerializableService, Service, State
from raytx.actors.shop import inventory, notification, payment, shipping
from raytx.actors.shop.examples import OPENING
from raytx.actors.shop.prices import is_goods
from raytx.orchestrator.core.saga import Context, Step
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.runtime.participant import LedgerRow, ServiceAudit

RequestT = TypeVar("RequestT")
ResultT = TypeVar("ResultT")

_stock = inventory.Inventory()
_accounts = payment.Payment()
_parcels = shipping.Shipping()
_outbox = notification.Notification()


def _at_once(
    prepare: Callable[[State, RequestT], ResultT | Refused | NotYet],
    commit: Callable[[State, RequestT, ResultT], None],
    state: State,
    request: RequestT,
) -> ResultT | Refused:
    result = prepare(state, request)
    # A prepare waits only for another transaction's hold, and there are none here
    assert not isinstance(result, NotYet)
    if not isinstance(result, Refused):
        commit(state, request, result)
    return result


class _Audited(SerializableService):
    """A service that is audited like its counterpart in the ordinary shop."""

    counterpart: Service

    def audit(
        self, state: State, rows: Iterable[LedgerRow], *, purged: bool = False
    ) -> ServiceAudit:
        return self.counterpart.audit(state, rows, purged=purged)


class Inventory(_Audited):
    """Sells stock, takes returns back, and receives goods."""

    name = "inventory"
    counterpart = _stock

    def transact_reserve(
        self, state: State, request: inventory.ReserveRequest
    ) -> inventory.Reserved | Refused:
        return _at_once(_stock.prepare_reserve, _stock.commit_reserve, state, request)

    def transact_restock(
        self, state: State, request: inventory.RestockRequest
    ) -> inventory.Restocked | Refused:
        return _at_once(_stock.prepare_restock, _stock.commit_restock, state, request)

    def transact_receive(
        self, state: State, request: inventory.ReceiveRequest
    ) -> inventory.Received | Refused:
        return _at_once(_stock.prepare_receive, _stock.commit_receive, state, request)

    def query_stock(
        self, state: State, request: inventory.StockLookup
    ) -> inventory.Stock | Refused:
        return _stock.query_stock(state, request)

    def query_order(self, state: State, request: OrderLookup) -> inventory.SoldOrder | Refused:
        return _stock.query_order(state, request)


class Payment(_Audited):
    """Charges accounts, refunds payments, and takes deposits."""

    name = "payment"
    counterpart = _accounts

    def transact_authorize(
        self, state: State, request: payment.AuthorizeRequest
    ) -> payment.Authorized | Refused:
        return _at_once(_accounts.prepare_authorize, _accounts.commit_authorize, state, request)

    def transact_refund(
        self, state: State, request: payment.RefundRequest
    ) -> payment.Refunded | Refused:
        return _at_once(_accounts.prepare_refund, _accounts.commit_refund, state, request)

    def transact_deposit(
        self, state: State, request: payment.DepositRequest
    ) -> payment.Deposited | Refused:
        return _at_once(_accounts.prepare_deposit, _accounts.commit_deposit, state, request)

    def query_balance(
        self, state: State, request: payment.AccountLookup
    ) -> payment.Balance | Refused:
        return _accounts.query_balance(state, request)


class Shipping(_Audited):
    """Dispatches one shipment for each order."""

    name = "shipping"
    counterpart = _parcels

    def transact_create(
        self, state: State, request: shipping.CreateRequest
    ) -> shipping.Created | Refused:
        return _at_once(_parcels.prepare_create, _parcels.commit_create, state, request)

    def query_shipment(self, state: State, request: OrderLookup) -> shipping.Shipment | Refused:
        return _parcels.query_shipment(state, request)


class Notification(_Audited):
    """Writes the confirmation of an order into the outbox."""

    name = "notification"
    counterpart = _outbox

    def transact_send(self, state: State, request: notification.SendRequest) -> notification.Sent:
        return _outbox.perform_send(state, request)

    def query_outbox(self, state: State, request: OrderLookup) -> notification.Outbox:
        return _outbox.query_outbox(state, request)


def ship_request(order: shop.PlaceOrder) -> dict[str, Any]:
    """Ship all of the order's goods: unless inventory sells exactly these, the order aborts."""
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
