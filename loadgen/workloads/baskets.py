"""The contents of orders, and the stock and credit that they need."""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import msgspec


class Line(msgspec.Struct, frozen=True, gc=False):
    """One line of an order; the price is in minor units (pence) per unit."""

    sku: str
    quantity: int
    unit_price_minor: int


class Basket(msgspec.Struct, gc=False):
    """One order; `invoice` is unique in its source, and a SKU may be on several lines."""

    invoice: str
    customer: str
    country: str
    lines: list[Line]


Baskets = Sequence[Basket]


class Demand(NamedTuple):
    units_by_sku: dict[str, int]
    minor_by_customer: dict[str, int]
    lines: int
    units: int
    amount_minor: int


def demand_of(baskets: Baskets, orders: int) -> Demand:
    """Return the demand of the first `orders` orders, repeating the baskets if necessary."""
    rounds, rest = divmod(orders, len(baskets) or 1)
    stock: Counter[str] = Counter()
    credit: Counter[str] = Counter()
    lines = 0
    for position, basket in enumerate(baskets[:orders]):
        times = rounds + 1 if position < rest else rounds
        lines += len(basket.lines) * times
        for line in basket.lines:
            stock[line.sku] += line.quantity * times
            credit[basket.customer] += line.quantity * line.unit_price_minor * times
    return Demand(stock, credit, lines, stock.total(), credit.total())
