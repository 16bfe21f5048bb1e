"""The shop app, `raytx.actors.shop:app`: orders and returns over four services.

An order reserves stock (inventory), holds money (payment) and creates a shipment (shipping); after
the commit the customer is notified (notification).

The transaction log stores an order's input, including the card processor's token. Only this
merchant can use the token, and only at that processor. Log lines and `raytx show` redact the token,
and the payment service receives only a digest of the token. An order that has a card number instead
of a token is refused.
"""

import re
from collections.abc import Iterable
from dataclasses import replace
from hashlib import blake2b
from typing import Annotated, Any, Self

from pydantic import Field, StrictBool, field_validator, model_validator

from raytx.actors.models import (
    LINES_MAX,
    Address,
    AmountMinor,
    Currency,
    Email,
    Identifier,
    Message,
    Phone,
    omit_default,
)
from raytx.actors.shop.examples import OPENING, sample_books, sample_order, sample_return
from raytx.actors.shop.inventory import Inventory, StockLine
from raytx.actors.shop.notification import Notification
from raytx.actors.shop.payment import CURRENCY_DEFAULT, AccountLine, Payment
from raytx.actors.shop.prices import OrderLine, divide_amount, is_goods, line_cost
from raytx.actors.shop.shipping import Shipping
from raytx.orchestrator.application.app import App
from raytx.orchestrator.definitions.definition import Context, Step
from raytx.orchestrator.definitions.saga import Saga

# A token must not contain 13 consecutive digits, because they could be a card number.
_CARD_TOKEN = re.compile(r"(?!.*[0-9]{13})tok_[A-Za-z0-9_]{1,60}")


Lines = Annotated[list[OrderLine], Field(min_length=1, max_length=LINES_MAX)]


class PlaceOrder(Message):
    """An order; money is in minor units, such as pence, yen or fils.

    `amount_minor` is the amount to pay. It is the sum of the lines and shipping, or less if the
    whole order is discounted.
    """

    order_id: Identifier
    # The customer's id is also the id of the paying account.
    customer: Identifier
    lines: Lines
    amount_minor: AmountMinor
    currency: Currency = CURRENCY_DEFAULT
    card_token: Annotated[str, Field(strict=True, repr=False)]
    address: Address
    email: Email
    phone: Phone | None = None
    shipping_minor: AmountMinor = omit_default(0)

    @field_validator("card_token")
    @classmethod
    def _check_token(cls, value: str) -> str:
        if _CARD_TOKEN.fullmatch(value) is None:
            raise ValueError(
                "send the processor's token (tok_ and up to 60 letters, digits, _), "
                "never a card number"
            )
        return value

    @model_validator(mode="after")
    def _check_lines(self) -> Self:
        _check_amount(self.amount_minor, self.lines, self.shipping_minor)
        for line in self.lines:
            if is_goods(line):
                return self
        raise ValueError(
            "lines: give at least one line of goods, in addition to any vouchers and fees"
        )


class ReturnItems(Message):
    """A return of goods from an earlier order, with a refund.

    `amount_minor` is the total refund. The refund for a line cannot exceed what the line cost. A
    return without lines refunds only money, for example for a lost parcel. `restock=False` means
    that the goods are broken and do not go back into stock.
    """

    return_id: Identifier
    order_id: Identifier
    customer: Identifier
    lines: Annotated[list[OrderLine], Field(max_length=LINES_MAX)]
    amount_minor: AmountMinor
    currency: Currency = CURRENCY_DEFAULT
    restock: StrictBool = omit_default(default=True)

    @model_validator(mode="after")
    def _check_lines(self) -> Self:
        if self.lines:
            _check_amount(self.amount_minor, self.lines)
        return self


class OpenBooks(Message):
    """The initial stock and account balances, used by tests, the demo and the load generator."""

    stock: list[StockLine] = Field(default_factory=list, max_length=LINES_MAX)
    accounts: list[AccountLine] = Field(default_factory=list, max_length=LINES_MAX)

    @model_validator(mode="after")
    def _check_not_empty(self) -> Self:
        if not self.stock and not self.accounts:
            raise ValueError("give at least one line of stock or accounts")
        return self


def _check_amount(amount_minor: int, lines: Iterable[OrderLine], shipping_minor: int = 0) -> None:
    total = shipping_minor
    for line in lines:
        price = line.unit_price_minor
        # Most prices are integers, so skip the function call for them.
        total += line.quantity * price if type(price) is int else line_cost(line)
    if amount_minor > total:
        parts = "lines and shipping" if shipping_minor else "lines"
        raise ValueError(
            f"amount_minor is {amount_minor}, but the {parts} add up to {total}: the amount may "
            "be lower (a discount), but not higher"
        )


def card_fingerprint(card_token: str) -> str:
    """Return 32 hexadecimal digits that identify a card without revealing its token."""
    return blake2b(card_token.encode(), digest_size=16, person=b"card_token").hexdigest()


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


def _order_id(order: PlaceOrder | ReturnItems) -> str:
    return order.order_id


place_order = Saga(
    name="place_order",
    version=2,
    input=PlaceOrder,
    business_key=_order_id,
    example=sample_order,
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
    business_key=_order_id,
    example=sample_return,
    steps=[
        Step(name="refund", service="payment", request=_refund, compensation="drop the claim"),
        Step(name="restock", service="inventory", request=_restock, compensation="drop the claim"),
    ],
)

open_books = Saga(
    name="open_books",
    input=OpenBooks,
    example=sample_books,
    steps=[
        Step(name="receive", service="inventory", request=_receive, compensation="send back"),
        Step(name="deposit", service="payment", request=_deposit, compensation="withdraw"),
    ],
)


def _first_version(saga: Saga, step_name: str, *fields: str) -> Saga:
    """Return version 1 of a saga, which sends no costs to the inventory service.

    Transactions that began with version 1 still need it in order to finish.
    """

    def request(context: Context) -> Any:
        lines = [(line.sku, line.quantity) for line in context.input.lines]
        return {name: getattr(context.input, name) for name in fields} | {"lines": lines}

    steps = [
        replace(step, request=request) if step.name == step_name else step for step in saga.steps
    ]
    return replace(saga, version=1, steps=steps)


_place_order_1 = _first_version(place_order, "reserve", "order_id")
_return_items_1 = _first_version(return_items, "restock", "order_id", "return_id")

app = App(
    services=[Inventory(), Payment(), Shipping(), Notification()],
    flows=[place_order, return_items, open_books, _place_order_1, _return_items_1],
    opening=OPENING,
)
