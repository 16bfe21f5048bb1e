"""The requests and refusal codes of the example shop, with their field types and base models."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Any, Final

from pydantic import BaseModel, ConfigDict, Field, GetCoreSchemaHandler
from pydantic_core import CoreSchema, core_schema

LINES_MAX = 10_000
# The maximum number of units on one order line.
QUANTITY_MAX = 10_000_000
# The maximum number of units on one line of a goods receipt.
STOCK_QUANTITY_MAX = 1_000_000_000
# This limit keeps sums over many orders within msgpack's 64-bit integers.
AMOUNT_MINOR_MAX = 10**13
# The decimal places of every ISO 4217 currency that does not have two.
_DECIMALS: Final = {
    **dict.fromkeys(
        "BIF CLP DJF GNF ISK JPY KMF KRW PYG RWF UGX UYI VND VUV XAF XOF XPF".split(),  # noqa: SIM905 - 26 lines otherwise
        0,
    ),
    **dict.fromkeys("BHD IQD JOD KWD LYD OMR TND".split(), 3),  # noqa: SIM905
    **dict.fromkeys("CLF UYW".split(), 4),  # noqa: SIM905
}


def omit_default(default: Any) -> Any:
    """Declare a field that was added later. The field is not encoded if it has its default value.

    An input without the field is therefore stored exactly as it was before the field existed, and
    an idempotency key from that time still identifies the same transaction.
    """
    return Field(default=default, exclude_if=lambda value: value == default)


@dataclass(frozen=True, slots=True)
class ErrorMessage:
    """An annotation that replaces pydantic's regular expression with a readable error message."""

    text: str

    def __get_pydantic_core_schema__(
        self, source: Any, handler: GetCoreSchemaHandler
    ) -> CoreSchema:
        """Wrap the field's validator. Pydantic calls this method."""
        return core_schema.custom_error_schema(
            handler(source), custom_error_type="invalid_text", custom_error_message=self.text
        )


# An identifier consists of visible characters of any script, separated by single spaces. Examples:
# "#1001", "KDP-601/MS2D", "INV 7", "ann@example.org".
Identifier = Annotated[
    str,
    Field(strict=True, max_length=255, pattern=r"^[^\s\p{C}]+( [^\s\p{C}]+)*$"),
    ErrorMessage(
        "must be 1 to 255 visible characters, without leading, trailing or repeated spaces"
    ),
]
Sku = Identifier
Quantity = Annotated[int, Field(strict=True, gt=0, le=QUANTITY_MAX)]
StockQuantity = Annotated[int, Field(strict=True, ge=0, le=STOCK_QUANTITY_MAX)]
AmountMinor = Annotated[int, Field(strict=True, ge=0, le=AMOUNT_MINOR_MAX)]
# The price of one unit. A price may be a fraction of a minor unit, for goods sold by the hundred. A
# voucher has a negative price.
UnitPrice = Annotated[
    Annotated[int, Field(strict=True, ge=-AMOUNT_MINOR_MAX, le=AMOUNT_MINOR_MAX)]
    | Annotated[
        float, Field(strict=True, ge=-AMOUNT_MINOR_MAX, le=AMOUNT_MINOR_MAX, allow_inf_nan=False)
    ],
    Field(union_mode="left_to_right"),
]
Currency = Annotated[
    str,
    Field(strict=True, pattern=r"^[A-Z]{3}$"),
    ErrorMessage("must be a currency code of three capital letters, such as GBP"),
]
ShortText = Annotated[str, Field(strict=True, min_length=1, max_length=200)]
Email = Annotated[
    str,
    Field(strict=True, max_length=254, pattern=r"^[^@\s]+@[^@\s]+$"),
    ErrorMessage("must be an e-mail address of at most 254 characters, such as ann@example.org"),
]
# Examples: "(555) 010-4477", "+44 (0)20 7946 0958", "020 7946 0958 ext. 12". An empty string means
# that the customer has no phone number.
Phone = Annotated[
    str,
    Field(strict=True, pattern=r"^$|^[+(]?[0-9][0-9 ()./-]{2,31}( ?(ext|x|#)\.? ?[0-9]{1,6})?$"),
    ErrorMessage("must be a phone number, such as +44 20 7946 0958, or left out"),
]
# The SKU and quantity of one order line, in the form that services exchange.
Units = tuple[Sku, Quantity]
# A SKU and its total quantity over all lines of an order.
Allocated = tuple[Sku, Annotated[int, Field(strict=True, gt=0, le=LINES_MAX * QUANTITY_MAX)]]


class Message(BaseModel):
    """Base of inputs and requests. Unknown fields are rejected, so no data is silently lost."""

    model_config = ConfigDict(extra="forbid", frozen=True)


class Result(BaseModel):
    """Base of results: unknown fields are ignored, since stored votes outlive a deployment.

    Code that is rolled back can therefore still read a vote to which newer code has added a field.
    """

    model_config = ConfigDict(extra="ignore", frozen=True)


class Address(Message):
    """A delivery address. The shipping service refuses an empty or unserved country."""

    name: ShortText
    street: ShortText
    city: ShortText
    country: Annotated[str, Field(strict=True, max_length=64)]
    postcode: Annotated[str, Field(strict=True, max_length=20)] | None = omit_default(None)
    # The state, province or county.
    region: Annotated[str, Field(strict=True, max_length=200)] | None = omit_default(None)


class OrderLookup(Message):
    """Identifies the order that a query asks about."""

    order_id: Identifier


class RefusalCode(StrEnum):
    """The refusal codes of the example services, as they appear in aborted outcomes."""

    OUT_OF_STOCK = "OUT_OF_STOCK"
    UNKNOWN_SKU = "UNKNOWN_SKU"
    DUPLICATE_ORDER = "DUPLICATE_ORDER"
    UNKNOWN_ORDER = "UNKNOWN_ORDER"
    RETURN_EXCEEDS = "RETURN_EXCEEDS"
    DUPLICATE_RETURN = "DUPLICATE_RETURN"
    INSUFFICIENT_FUNDS = "INSUFFICIENT_FUNDS"
    UNKNOWN_ACCOUNT = "UNKNOWN_ACCOUNT"
    ACCOUNT_BLOCKED = "ACCOUNT_BLOCKED"
    CURRENCY_MISMATCH = "CURRENCY_MISMATCH"
    DUPLICATE_PAYMENT = "DUPLICATE_PAYMENT"
    UNKNOWN_PAYMENT = "UNKNOWN_PAYMENT"
    REFUND_EXCEEDS = "REFUND_EXCEEDS"
    UNDELIVERABLE = "UNDELIVERABLE"
    DUPLICATE_SHIPMENT = "DUPLICATE_SHIPMENT"
    CARD_DECLINED = "CARD_DECLINED"
    PAYMENT_REFUSED = "PAYMENT_REFUSED"
    EMAIL_REFUSED = "EMAIL_REFUSED"
    SIMULATED_DECLINE = "SIMULATED_DECLINE"


# The meaning of each refusal code.
REFUSALS: dict[RefusalCode, str] = {
    RefusalCode.OUT_OF_STOCK: (
        "a SKU has fewer units available than ordered; the message names the SKU and the shortfall"
    ),
    RefusalCode.UNKNOWN_SKU: "a SKU of the order was never received into stock",
    RefusalCode.DUPLICATE_ORDER: "the order id has already reserved stock under another key",
    RefusalCode.UNKNOWN_ORDER: "a return or a query names an order that the service does not know",
    RefusalCode.RETURN_EXCEEDS: (
        "more units of a SKU are returned than the order bought and has not returned yet"
    ),
    RefusalCode.DUPLICATE_RETURN: "the return id was already used for this order under another key",
    RefusalCode.INSUFFICIENT_FUNDS: (
        "the account's balance minus its holds does not cover the amount"
    ),
    RefusalCode.UNKNOWN_ACCOUNT: "the account was never opened by a deposit",
    RefusalCode.ACCOUNT_BLOCKED: "the account is blocked: it cannot pay or place holds",
    RefusalCode.CURRENCY_MISMATCH: "the amount's currency differs from the account's currency",
    RefusalCode.DUPLICATE_PAYMENT: "the order id already has a payment under another key",
    RefusalCode.UNKNOWN_PAYMENT: "a refund names an order that this account has not paid for",
    RefusalCode.REFUND_EXCEEDS: (
        "the refund exceeds the remaining captured amount, or the remaining cost of a line"
    ),
    RefusalCode.UNDELIVERABLE: "the address has no country, or one that shipping does not serve",
    RefusalCode.DUPLICATE_SHIPMENT: "the order id already has a shipment under another key",
    RefusalCode.CARD_DECLINED: "the card's bank has declined the payment; the message says why",
    RefusalCode.PAYMENT_REFUSED: (
        "the payment provider refused the request; the message has its code"
    ),
    RefusalCode.EMAIL_REFUSED: (
        "the mail server permanently rejected the address or the message (parks the step)"
    ),
    RefusalCode.SIMULATED_DECLINE: (
        "a simulated failure declined the operation (only where faults are configured)"
    ),
}


def amount_text(amount_minor: int, currency: str) -> str:
    """Format an amount with its currency, such as 15.30 GBP, 1530 JPY or 1.530 KWD."""
    decimals = _DECIMALS.get(currency, 2)
    if not decimals:
        return f"{amount_minor} {currency}"
    whole, part = divmod(amount_minor, 10**decimals)
    return f"{whole}.{part:0{decimals}d} {currency}"
