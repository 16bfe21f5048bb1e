"""The shop with external providers, `raytx.actors.shop.with_providers:app`.

This app takes the same orders and returns as `raytx.actors.shop:app`. Cards are charged at a
payment provider, and confirmations go out by e-mail. docs/reference/example-shop.md lists the
environment variables.

Limits of the two integrations:

- Requests pin `Stripe-Version`. A gateway must pass on the `Request-Id` and `Idempotent-Replayed`
  headers, or a rollback relies on a search that can miss a hold.
- If the provider replays a stored 500 for a new payment, the order aborts at its deadline without
  touching the card.
- A pending refund is checked every minute. A refund that fails after it succeeded goes unnoticed.
- Up to 16 e-mails are sent at once, waiting up to 10 minutes for each SMTP reply. A message that is
  resent after a crash keeps its Message-ID.
- A non-ASCII local part needs a server with SMTPUTF8. Addresses cannot contain `=?`, and the SMTP
  login must be ASCII.
"""

from dataclasses import replace
from typing import Any

from pydantic import SecretStr

from raytx.actors import shop
from raytx.actors.shop.card_payment import CardPayment
from raytx.actors.shop.email_notification import EmailNotification, MailServer
from raytx.actors.shop.examples import OPENING
from raytx.actors.shop.inventory import Inventory
from raytx.actors.shop.payment_intents import PaymentIntents
from raytx.actors.shop.shipping import Shipping
from raytx.orchestrator.application.app import App
from raytx.orchestrator.definitions.definition import Context, Step
from raytx.orchestrator.definitions.saga import Saga


def _authorize(context: Context) -> Any:
    order: shop.PlaceOrder = context.input
    return {
        "amount_minor": order.amount_minor,
        "currency": order.currency,
        "card_token": SecretStr(order.card_token),
    }


def _record(context: Context) -> Any:
    order: shop.PlaceOrder = context.input
    return {
        "order_id": order.order_id,
        "account": order.customer,
        "amount_minor": order.amount_minor,
        "currency": order.currency,
        "authorization": context.results["authorize"]["authorization"],
    }


def _notify(context: Context) -> Any:
    return shop.place_order.by_name["notify"].request(context) | {"message_id": context.transaction}


def _pay_back(context: Context) -> Any:
    return {
        "authorization": context.results["refund"]["authorization"],
        "amount_minor": context.input.amount_minor,
    }


def _with(saga: Saga, *more: Step, **changes: dict[str, Any]) -> Saga:
    """Copy one of the shop's sagas, adding steps and changing the named ones."""
    steps = [replace(step, **changes.get(step.name, {})) for step in saga.steps]
    return replace(saga, steps=[*steps, *more])


place_order = _with(
    shop.place_order,
    Step(
        name="record", service="cards", request=_record, after=("authorize",), compensation="forget"
    ),
    # Authorize after `reserve`, so that no money is held for goods that are out of stock.
    authorize={"service": "cards", "request": _authorize, "after": ("reserve",)},
    notify={"request": _notify},
)
return_items = _with(
    shop.return_items,
    Step(name="pay_back", service="cards", request=_pay_back, after=("refund",), after_commit=True),
    refund={"service": "cards"},
)
# The provider manages the customers' money, so this shop ignores `accounts`.
open_books = replace(
    shop.open_books, steps=[step for step in shop.open_books.steps if step.service != "payment"]
)


def make_app(payment: CardPayment, notification: EmailNotification) -> App:
    """Make the app with providers of your own, such as stand-ins for tests."""
    return App(
        services=[Inventory(), payment, Shipping(), notification],
        flows=[place_order, return_items, open_books],
        opening=OPENING,
    )


app = make_app(
    CardPayment(PaymentIntents.from_environment()), EmailNotification(MailServer.from_environment())
)
