"""What each line of an order costs after discounts, vouchers and fees, to the minor unit."""

from collections.abc import Iterable, Sequence
from decimal import ROUND_HALF_UP, Decimal
from typing import NamedTuple

from raytx.actors.models import Message, Quantity, Sku, UnitPrice

# SKUs that are charged and not taken from stock
FEES = frozenset({"SHIPPING", "POSTAGE", "DELIVERY"})


class OrderLine(Message):
    """Units of one SKU at one price; several lines may have the same SKU, also at other prices.

    A line with a negative price is a voucher. Vouchers and the SKUs in `prices.FEES` take nothing
    from stock.
    """

    sku: Sku
    quantity: Quantity
    unit_price_minor: UnitPrice


class Costs(NamedTuple):
    """How an amount is divided among the goods and the fees of an order."""

    # SKU and quantity of each line of goods
    units: list[tuple[str, int]]
    # The cost of each of these lines, less its share of all discounts
    minor: list[int]
    fees_minor: int


def divide_amount(lines: Iterable[OrderLine], amount_minor: int, fees_minor: int = 0) -> Costs:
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


def line_cost(line: OrderLine) -> int:
    """Quantity times price in whole minor units; half a unit is rounded up."""
    price = line.unit_price_minor
    if type(price) is int:
        return line.quantity * price
    return int((line.quantity * Decimal(str(price))).quantize(Decimal(1), ROUND_HALF_UP))


def is_goods(line: OrderLine) -> bool:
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
