"""The notification service, which writes messages for customers to an outbox after the commit.

State: `outbox/<order id>/<channel>` is [address, text], with one entry for each order and channel.
A program that delivers these messages uses the entry's key as its idempotency key.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from raytx.actors.accounting import COMMITTED, DONE, AuditChecks
from raytx.actors.models import (
    AmountMinor,
    Currency,
    Email,
    Identifier,
    Message,
    OrderLookup,
    Phone,
    Result,
    ShortText,
    amount_text,
)
from raytx.actors.service import Service, State
from raytx.application.participant import LedgerRow, ServiceAudit

EMAIL = "email"
SMS = "sms"
# The states of ledger rows whose step has written messages. COMMITTED occurs in the serializable
# shop, where this step commits together with its order.
_WRITTEN = (DONE, COMMITTED)


class SendRequest(Message):
    """Confirm an order by e-mail, and also by SMS if the order has a phone number."""

    order_id: Identifier
    tracking: ShortText
    amount_minor: AmountMinor
    currency: Currency
    email: Email
    phone: Phone | None = None


class Sent(Result):
    """The channels for which this step wrote a message.

    Channels that already had a message for the order are not listed.
    """

    channels: list[str]


class OutboxMessage(Result):
    """One message to a customer."""

    channel: str
    address: str
    text: str


class Outbox(Result):
    """The messages of an order."""

    messages: list[OutboxMessage]


class Notification(Service):
    """An outbox that is filled after the commit and never undone."""

    name = "notification"

    def perform_send(self, state: State, request: SendRequest) -> Sent:
        """Write the messages that the order does not have yet."""
        text = confirmation(request)
        addresses = {EMAIL: request.email}
        if request.phone:
            addresses[SMS] = request.phone
        channels = []
        for channel, address in addresses.items():
            key = f"outbox/{request.order_id}/{channel}"
            if state.get(key) is None:
                state[key] = [address, text]
                channels.append(channel)
        return Sent(channels=channels)

    def query_outbox(self, state: State, request: OrderLookup) -> Outbox:
        messages = []
        for channel in (EMAIL, SMS):
            message = state.get(f"outbox/{request.order_id}/{channel}")
            if message is not None:
                address, text = message
                messages.append(OutboxMessage(channel=channel, address=address, text=text))
        return Outbox(messages=messages)

    def audit(
        self, state: Mapping[str, Any], rows: Iterable[LedgerRow], *, purged: bool = False
    ) -> ServiceAudit:
        """Check that the outbox has as many messages as the steps have written."""
        messages = len(state)
        written = sum(len(row.result["channels"]) for row in rows if row.state in _WRITTEN)
        checks = AuditChecks(purged=purged)
        checks.matches_rows(self.name, "messages in the outbox", messages, written)
        return ServiceAudit({"messages": messages}, checks.violations)


def confirmation(request: SendRequest) -> str:
    amount = amount_text(request.amount_minor, request.currency)
    return f"Order {request.order_id} is confirmed: {amount}, tracking number {request.tracking}"
