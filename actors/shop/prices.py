"""Computes the exact cost of each order line after discounts, vouchers and fees."""

from collections.abc import Iterable, Sequence
from decimal import ROUND_HALF_UP, Decimal
from typing import NamedTuple

from raytx.actors.models import Message, Quantity, Sku, UnitPrice

# These SKUs are fees: they are charged for, but not taken from stock.
FEES = frozenset({"SHIPPING", "POSTAGE", "DELIVERY"})


class OrderLine(Message):
    """A quantity of one SKU at one price. Other lines may repeat the SKU at any price.

    A line with a negative price is a voucher. Vouchers and the SKUs in `prices.FEES` take nothing
    from stock.
    """

    sku: Sku
    quantity: Quantity
    unit_price_minor: UnitPrice


class Costs(NamedTuple):
    """How an amount is divided among the goods and the fees of an order."""

    # The SKU and quantity of each line of goods.
    units: list[tuple[str, int]]
    # The cost of each of these lines, minus its share of all discounts.
    minor: list[int]
    fees_minor: int


def divide_amount(lines: Iterable[OrderLine], amount_minor: int, fees_minor: int = 0) -> Costs:
    """Divide an amount among an order's lines.

    Fees are paid in full first, so a discount applies only to goods.

    `fees_minor` is the part of the amount that pays for fees that are not listed as lines.
    """
    units: list[tuple[str, int]] = []
    minor: list[int] = []
    fees = fees_minor
    for line in lines:
        price = line.unit_price_minor
        sku = line.sku
        quantity = line.quantity
        if price >= 0 and sku not in FEES:
            units.append((sku, quantity))
            minor.append(quantity * price if type(price) is int else line_cost(line))
        elif price > 0:
            fees += line_cost(line)
    full = sum(minor)
    if amount_minor - fees == full:
        # Most orders have no discount.
        return Costs(units, minor, fees)
    paid = min(max(amount_minor - fees, 0), full)
    return Costs(units, minor if paid == full else _scale(minor, full, paid), amount_minor - paid)


def line_cost(line: OrderLine) -> int:
    """Return the quantity times the price in whole minor units, rounding halves up."""
    price = line.unit_price_minor
    if type(price) is int:
        return line.quantity * price
    return int((line.quantity * Decimal(str(price))).quantize(Decimal(1), ROUND_HALF_UP))


def is_goods(line: OrderLine) -> bool:
    return line.unit_price_minor >= 0 and line.sku not in FEES


def highest_cost(sold: Iterable[Sequence[int]], units: int) -> int:
    """Return the highest possible cost of some units, given each line's [quantity, minor units]."""
    cost = 0
    for quantity, minor in sorted(sold, key=lambda line: line[1] / line[0], reverse=True):
        taken = min(quantity, units)
        cost += -(-minor * taken // quantity)
        units -= taken
    return cost


def _scale(minor: Sequence[int], full: int, paid: int) -> list[int]:
    """Scale costs down proportionally, so that they add up to a smaller total.

    The result adds up exactly, because each line's rounding remainder is carried to the next.
    """
    scaled = []
    before = 0
    upto = 0
    for cost in minor:
        upto += cost
        share = upto * paid // full
        scaled.append(share - before)
        before = share
    return scaled
