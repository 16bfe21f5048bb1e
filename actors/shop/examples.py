"""Example orders, returns and opening balances, for `raytx test`, `raytx load` and other tests.

Most of the examples commit. The rest are refused at various steps, so that every kind of rollback
occurs.
"""

from typing import Any

from raytx.actors.shop.inputs import PlaceOrder

PRICES_MINOR = {"MUG": 450, "TEAPOT": 2_495, "LAMP": 1_999, "CLOCK": 12_900}
SCARCE = "VASE"
SCARCE_UNITS = 3
SCARCE_MINOR = 34_900
CUSTOMERS = 4
POOR = "customer-poor"
POOR_MINOR = 5_000
RETURNED_ORDER = "order-before"
RETURNED_CUSTOMER = "customer-0"
RETURNED_SKU = "MUG"
RETURNED_UNITS = 10_000

_ADDRESS = {
    "name": "Ada Byron",
    "street": "12 St James's Square",
    "city": "London",
    "country": "United Kingdom",
}
_UNSERVED_ADDRESS = {**_ADDRESS, "country": "Antarctica"}


def order_of(quantity: int, sku: str, *, customer: str, order_id: str) -> PlaceOrder:
    """Make an order at the price in `PRICES_MINOR`, with an example card and address.

    Raises:
        ValueError: the SKU has no price there, or another argument is invalid.
    """
    if sku not in PRICES_MINOR:
        raise ValueError(f"sku: {sku!r} has no example price; choose from {list(PRICES_MINOR)}")
    return PlaceOrder(**_order(order_id, customer, [_line(sku, quantity)]))


def sample_order(number: int) -> dict[str, Any]:
    """Make an example order of one or two lines; orders share customers and SKUs.

    Of every sixteen orders, one asks for a scarce SKU, one has insufficient funds, and one goes to
    a country that is not served.
    """
    skus = list(PRICES_MINOR)
    lines = [_line(skus[number % len(skus)], 1 + number % 3)]
    if number % 2:
        lines.append(_line(skus[(number // 2) % len(skus)], 2))
    customer = f"customer-{number % CUSTOMERS}"
    if number % 16 == 3:  # noqa: PLR2004 - which of sixteen
        lines = [{"sku": SCARCE, "quantity": 2, "unit_price_minor": SCARCE_MINOR}]
    if number % 16 == 7:  # noqa: PLR2004
        customer = POOR
        lines = [_line("CLOCK", 1)]
    return _order(f"order-{number}", customer, lines) | {
        "address": _UNSERVED_ADDRESS if number % 16 == 11 else _ADDRESS,  # noqa: PLR2004
        "phone": "+44 20 7946 0958" if number % 3 == 0 else None,
    }


def sample_return(number: int) -> dict[str, Any]:
    """Make an example return of one to three units from the order that `OPENING` places."""
    lines = [_line(RETURNED_SKU, 1 + number % 3)]
    return {
        "return_id": f"return-{number}",
        "order_id": RETURNED_ORDER,
        "customer": RETURNED_CUSTOMER,
        "lines": lines,
        "amount_minor": _total(lines),
    }


def sample_books(number: int) -> dict[str, Any]:
    """Make an example input of `open_books`; every fourth input opens a new account."""
    skus = list(PRICES_MINOR)
    account = f"customer-{number % CUSTOMERS}" if number % 4 else f"customer-new-{number}"
    return {
        "stock": [{"sku": skus[number % len(skus)], "quantity": 10 + number}],
        "accounts": [{"account": account, "amount_minor": 10_000 + number}],
    }


def _order(order_id: str, customer: str, lines: list[dict[str, Any]]) -> dict[str, Any]:
    return {
        "order_id": order_id,
        "customer": customer,
        "lines": lines,
        "amount_minor": _total(lines),
        "card_token": "tok_sample",
        "address": _ADDRESS,
        "email": f"{customer}@example.com",
    }


def _line(sku: str, quantity: int) -> dict[str, Any]:
    return {"sku": sku, "quantity": quantity, "unit_price_minor": PRICES_MINOR[sku]}


def _total(lines: list[dict[str, Any]]) -> int:
    return sum(line["quantity"] * line["unit_price_minor"] for line in lines)


def _opening_order() -> dict[str, Any]:
    lines = [_line(RETURNED_SKU, RETURNED_UNITS)]
    return {
        **sample_order(0),
        "order_id": RETURNED_ORDER,
        "customer": RETURNED_CUSTOMER,
        "lines": lines,
        "amount_minor": _total(lines),
    }


# The flow names and inputs that create the initial stock and accounts for the examples.
OPENING = (
    (
        "open_books",
        {
            "stock": [
                *({"sku": sku, "quantity": 1_000_000} for sku in PRICES_MINOR),
                {"sku": SCARCE, "quantity": SCARCE_UNITS},
            ],
            "accounts": [
                *(
                    {"account": f"customer-{number}", "amount_minor": 10**11}
                    for number in range(CUSTOMERS)
                ),
                {"account": POOR, "amount_minor": POOR_MINOR},
            ],
        },
    ),
    ("place_order", _opening_order()),
)
