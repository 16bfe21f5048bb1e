"""What each line of an order costs after discounts, vouchers and fees, to the minor unit."""

from collections.abc import Iterable, Sequence
from decimal import ROUND_HALF_UP, Decimal
from typing import NamedTuple, Protocol

# SKUs that are charged and not taken from stock
FEES = frozenset({"SHIPPING", "POSTAGE", "DELIVERY"})


class PricedLine(Protocol):
    """One line of an order as the customer sees it."""

    @property
    def sku(self) -> str: ...

    @property
    def quantity(self) -> int: ...

    @property
    def unit_price_minor(self) -> int | float:
        """Price of one unit in minor units; negative for a voucher."""


class Costs(NamedTuple):
    """How an amount is divided among the goods and the fees of an order.

    Attributes:
        units: (SKU, quantity) of every line of goods.
        minor: what each of these lines costs, less its share of all discounts, in minor units.
        fees_minor: the rest of the amount.
    """

    units: list[tuple[str, int]]
    minor: list[int]
    fees_minor: int


def divide_amount(lines: Iterable[PricedLine], amount_minor: int, fees_minor: int = 0) -> Costs:
    """Divide an amount among the lines it pays for: fees first, so that discounts reduce the goods.

    `fees_minor` are fees that the amount includes besides the lines.
    """
    units: list[tuple[str, int]] = []
    minor: list[int] = []
    fees = fees_minor
    for line in lines:
        price, sku, quantity = line.unit_price_minor, line.sku, line.quantity
        if price >= 0 and sku not in FEES:
            units.append((sku, quantity))
            minor.append(quantity * price if type(price) is int else line_cost(line))
        elif price > 0:
            fees += line_cost(line)
    full = sum(minor)
    if amount_minor - fees == full:
        # The usual case: no discount
        return Costs(units, minor, fees)
    paid = min(max(amount_minor - fees, 0), full)
    return Costs(units, minor if paid == full else _scale(minor, full, paid), amount_minor - paid)


def line_cost(line: PricedLine) -> int:
    """Quantity times price in whole minor units; half a unit is rounded up."""
    price = line.unit_price_minor
    if type(price) is int:
        return line.quantity * price
    return int((line.quantity * Decimal(str(price))).quantize(Decimal(1), ROUND_HALF_UP))


def is_goods(line: PricedLine) -> bool:
    return line.unit_price_minor >= 0 and line.sku not in FEES


def highest_cost(sold: Iterable[Sequence[int]], units: int) -> int:
    """Return the most that some units can have cost, given [quantity, minor units] of each line."""
    cost = 0
    for quantity, minor in sorted(sold, key=lambda line: line[1] / line[0], reverse=True):
        taken = min(quantity, units)
        cost += -(-minor * taken // quantity)
        units -= taken
    return cost


def _scale(minor: Sequence[int], full: int, paid: int) -> list[int]:
    """Reduce costs in proportion from one sum to another.

    The result adds up exactly: what is rounded off one line is added to the next.
    """
    scaled, before, upto = [], 0, 0
    for cost in minor:
        upto += cost
        share = upto * paid // full
        scaled.append(share - before)
        before = share
    return scaled
