"""Writes an order's history in the layouts of several providers' exports.

The columns follow each provider's documentation, and the values are made up. Amounts are in cents.
"""

import csv
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import NamedTuple

from raytx.admin.data.payment_export import Column, ExportFormat
from raytx.admin.data.payment_rows import PaymentState

Row = dict[str, str]
_ids = count(1)


class OrderHistory(NamedTuple):
    """`is_recent` says that the provider has yet to settle the latest movement."""

    reference: str
    cents: int
    refunds: tuple[int, ...] = ()
    is_declined: bool = False
    is_charged_back: bool = False
    is_recent: bool = False
    # Whether the export begins after the payment, so that a journal has only the later rows.
    is_cut: bool = False

    @property
    def truth(self) -> PaymentState:
        if self.is_declined:
            return PaymentState.UNPAID
        if self.is_charged_back or 0 < sum(self.refunds) < self.cents:
            return PaymentState.UNCLEAR
        return PaymentState.REFUNDED if self.refunds else PaymentState.PAID


class ExportLayout(NamedTuple):
    """`columns` and `statuses` are what an operator answers when raytx asks."""

    header: str
    amounts: tuple[str, ...]
    rows: Callable[[OrderHistory], Iterator[Row]]
    columns: dict[Column, str]
    statuses: dict[str, str]

    def write(self, path: Path, orders: list[OrderHistory], *, has_amounts: bool) -> ExportFormat:
        names = [one for one in self.header.split(",") if has_amounts or one not in self.amounts]
        with path.open("w", newline="") as file:
            writer = csv.DictWriter(file, names, extrasaction="ignore")
            writer.writeheader()
            for order in orders:
                writer.writerows({names[0]: f"id{next(_ids)}"} | row for row in self.rows(order))
        return ExportFormat(
            columns=[(column, name) for column, name in self.columns.items() if name in names],
            statuses=[(word, PaymentState(state)) for word, state in self.statuses.items()],
        )


def _money(cents: int) -> str:
    return f"{cents / 100:.2f}"


def _movements(order: OrderHistory, sale: str, refund: str, chargeback: str):
    """Yield the type and the signed amount of each movement of money."""
    if order.is_declined:
        return
    if not order.is_cut:
        yield sale, order.cents
    yield from ((refund, -cents) for cents in order.refunds)
    if order.is_charged_back:
        yield chargeback, -order.cents


def _stripe_payments(order: OrderHistory) -> Iterator[Row]:
    refunded = sum(order.refunds)
    status = "Refunded" if refunded == order.cents else "Paid"
    yield {
        "Amount": _money(order.cents),
        "Amount Refunded": _money(refunded),
        "Converted Amount": _money(order.cents),
        "Converted Amount Refunded": _money(refunded),
        "Refunded date (UTC)": "2026-03-02 09:00:00" if refunded else "",
        "Status": "Failed" if order.is_declined else status,
        "Captured": str(not order.is_declined).lower(),
        "Card Funding": "credit",
        "Payment Source Type": "card",
        "Disputed Amount": _money(order.cents) if order.is_charged_back else "",
        "Dispute Status": "lost" if order.is_charged_back else "",
        "reference (metadata)": order.reference,
    }


def _stripe_balance(order: OrderHistory) -> Iterator[Row]:
    for category, cents in _movements(order, "charge", "refund", "dispute"):
        yield {
            "gross": _money(cents),
            "net": _money(cents),
            "reporting_category": category,
            "payment_method_type": "card",
            "card_funding": "credit",
            "refund_id": "re_1" if category == "refund" else "",
            "dispute_reason": "fraudulent" if category == "dispute" else "",
            "payment_metadata[reference]": order.reference,
        }


def _adyen_accounting(order: OrderHistory) -> Iterator[Row]:
    stages = [] if order.is_cut else [("Received", order.cents)]
    if not order.is_cut:
        stages.append(("Refused" if order.is_declined else "Authorised", order.cents))
    for kind, cents in _movements(order, "Settle", "Refund", "Chargeback"):
        words = {"Settle": ["SentForSettle", "Settled"], "Refund": ["SentForRefund", "Refunded"]}
        stages += [(word, abs(cents)) for word in words.get(kind, [kind])]
    if order.is_recent and stages and stages[-1][0] in ("Settled", "Refunded"):
        stages.pop()
    for word, cents in stages:
        yield {
            "Merchant Reference": order.reference,
            "Record Type": word,
            "Main Amount": _money(cents),
            "Payment Method Variant": "visacredit",
        }


def _adyen_settlement(order: OrderHistory) -> Iterator[Row]:
    for kind, cents in _movements(order, "Settled", "Refunded", "Chargeback"):
        yield {
            "Merchant Reference": order.reference,
            "Type": kind,
            "Gross Credit (GC)" if cents > 0 else "Gross Debit (GC)": _money(abs(cents)),
            "Payment Method Variant": "visacredit",
        }


def _paypal(order: OrderHistory) -> Iterator[Row]:
    row = {"Invoice Number": order.reference, "Card Type": "Credit", "Address Status": "Confirmed"}
    sale = "Direct Credit Card Payment" if order.is_recent else "Express Checkout Payment"
    if order.is_declined:
        yield row | {"Type": sale, "Status": "Denied", "Gross": _money(order.cents)}
    for kind, cents in _movements(order, sale, "Payment Refund", "Chargeback"):
        impact = "Credit" if cents > 0 else "Debit"
        amounts = {"Gross": _money(cents), "Net": _money(cents), "Balance Impact": impact}
        yield row | amounts | {"Type": kind, "Status": "Completed"}


def _braintree(order: OrderHistory) -> Iterator[Row]:
    """This export does not show chargebacks, so such an order is left out."""
    row = {"Order ID": order.reference, "Payment Instrument Type": "credit_card"}
    if order.is_declined:
        yield row | {"Transaction Type": "sale", "Transaction Status": "processor_declined"}
    movements = [] if order.is_charged_back else [*_movements(order, "sale", "credit", "")]
    for number, (kind, cents) in enumerate(movements, 1):
        is_waiting = order.is_recent and number == len(movements)
        yield row | {
            "Transaction Type": kind,
            "Transaction Status": "submitted_for_settlement" if is_waiting else "settled",
            "Amount Authorized": _money(abs(cents)),
            "Amount Submitted For Settlement": _money(abs(cents)),
            "Refunded Transaction ID": "a1b2c3d4" if kind == "credit" else "",
        }


LAYOUTS = {
    "Stripe's payments": ExportLayout(
        "id,Created date (UTC),Amount,Amount Refunded,Currency,Captured,Converted Amount,"
        "Converted Amount Refunded,Converted Currency,Decline Reason,Description,Fee,"
        "Refunded date (UTC),Statement Descriptor,Status,Seller Message,Taxes On Fee,Card ID,"
        "Card Brand,Card Funding,Card CVC Status,Customer ID,Customer Description,Customer Email,"
        "Disputed Amount,Dispute Status,Dispute Reason,Invoice ID,Payment Source Type,Transfer,"
        "reference (metadata)",
        ("Amount", "Amount Refunded", "Converted Amount", "Converted Amount Refunded"),
        _stripe_payments,
        {},
        {},
    ),
    "Stripe's balance": ExportLayout(
        "balance_transaction_id,created_utc,available_on_utc,currency,gross,fee,net,"
        "reporting_category,source_id,description,customer_facing_amount,customer_facing_currency,"
        "customer_id,charge_id,payment_intent_id,invoice_id,payment_method_type,card_funding,"
        "refund_id,dispute_reason,payment_metadata[reference],refund_metadata[reference]",
        ("gross", "net"),
        _stripe_balance,
        {Column.REFERENCE: "payment_metadata[reference]", Column.STATUS: "reporting_category"},
        {"charge": "paid", "refund": "refunded", "dispute": "unclear"},
    ),
    "Adyen's accounting": ExportLayout(
        "Psp Reference,Company Account,Merchant Account,Merchant Reference,Payment Method,"
        "Booking Date,TimeZone,Main Currency,Main Amount,Record Type,Payment Currency,"
        "Received (PC),Authorised (PC),Captured (PC),Settlement Currency,Payable (SC),"
        "Commission (SC),Markup (SC),Scheme Fees (SC),Interchange (SC),Processing Fee Currency,"
        "Processing Fee (FC),User Name,Payment Method Variant,Modification Merchant Reference",
        ("Main Amount",),
        _adyen_accounting,
        {},
        {"Chargeback": "unclear"},
    ),
    "Adyen's settlement": ExportLayout(
        "Modification Reference,Company Account,Merchant Account,Psp Reference,Merchant Reference,"
        "Payment Method,Creation Date,TimeZone,Type,Gross Currency,Gross Debit (GC),"
        "Gross Credit (GC),Exchange Rate,Net Currency,Net Debit (NC),Net Credit (NC),"
        "Commission (NC),Markup (NC),Scheme Fees (NC),Interchange (NC),Payment Method Variant,"
        "Modification Merchant Reference,Batch Number",
        ("Gross Debit (GC)", "Gross Credit (GC)"),
        _adyen_settlement,
        {Column.STATUS: "Type", Column.AMOUNT: "Gross Credit (GC)"},
        {"Chargeback": "unclear"},
    ),
    "PayPal": ExportLayout(
        "Transaction ID,Date,Time,TimeZone,Name,Type,Status,Currency,Gross,Fee,Net,"
        "From Email Address,To Email Address,Shipping Address,Address Status,Item Title,Item ID,"
        "Sales Tax,Reference Txn ID,Invoice Number,Custom Number,Quantity,Receipt ID,Balance,"
        "Subject,Note,Payment Source,Card Type,Country Code,Balance Impact",
        ("Gross", "Net"),
        _paypal,
        {Column.REFERENCE: "Invoice Number"},
        {},
    ),
    "Braintree": ExportLayout(
        "Transaction ID,Subscription ID,Transaction Type,Transaction Status,Created Datetime,"
        "Created Timezone,Settlement Date,Disbursement Date,Merchant Account,Currency ISO Code,"
        "Amount Authorized,Amount Submitted For Settlement,Service Fee,Tax Amount,Tax Exempt,"
        "Purchase Order Number,Order ID,Refunded Transaction ID,Payment Instrument Type,Card Type,"
        "Customer ID,Processor Response Code,Gateway Rejection Reason,Settlement Batch ID",
        ("Amount Authorized", "Amount Submitted For Settlement"),
        _braintree,
        {
            Column.REFERENCE: "Order ID",
            Column.STATUS: "Transaction Status",
            Column.AMOUNT: "Amount Authorized",
        },
        {"submitted_for_settlement": "paid", "processor_declined": "unpaid"},
    ),
}
