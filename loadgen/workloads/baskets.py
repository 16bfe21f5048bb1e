"""The contents of orders in columns: a year of a shop's orders takes some 10 MB."""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple


class Line(NamedTuple):
    """One line of an order; the price is in minor units (pence) per unit."""

    sku: str
    quantity: int
    unit_price_minor: int


@dataclass(frozen=True, slots=True)
class Demand:
    """The units by SKU, pence by customer and totals that a number of orders needs."""

    units_by_sku: dict[str, int]
    minor_by_customer: dict[str, int]
    lines: int
    units: int
    amount_minor: int


class _Names:
    """Numbers for texts, so that a repeated text is stored once."""

    def __init__(self) -> None:
        self.texts: list[str] = []
        self._numbers: dict[str, int] = {}

    def number(self, text: str) -> int:
        found = self._numbers.get(text)
        if found is None:
            found = self._numbers[text] = len(self.texts)
            self.texts.append(text)
        return found


class Baskets:
    """Contents of orders, by position; append-only. They can be replayed any number of times."""

    def __init__(self) -> None:
        self._skus, self._customers, self._countries = _Names(), _Names(), _Names()
        self._invoices: list[str] = []
        self._customer, self._country, self._start = array("L"), array("L"), array("L", [0])
        self._sku, self._quantity, self._price = array("L"), array("q"), array("q")

    def __len__(self) -> int:
        return len(self._invoices)

    def add(self, invoice: str, customer: str, country: str, lines: Iterable[Line]) -> None:
        """Append one order; `invoice` is its name in the source, unique there."""
        for line in lines:
            self._sku.append(self._skus.number(line.sku))
            self._quantity.append(line.quantity)
            self._price.append(line.unit_price_minor)
        self._start.append(len(self._sku))
        self._invoices.append(invoice)
        self._customer.append(self._customers.number(customer))
        self._country.append(self._countries.number(country))

    def part(self, index: int, of: int) -> Baskets:
        """Return every `of`-th order from `index` on, for one of several processes."""
        found = Baskets()
        for position in range(index, len(self), of):
            found.add(
                self.invoice(position),
                self.customer(position),
                self.country(position),
                self.lines(position),
            )
        return found

    def invoice(self, position: int) -> str:
        return self._invoices[position]

    def customer(self, position: int) -> str:
        return self._customers.texts[self._customer[position]]

    def country(self, position: int) -> str:
        return self._countries.texts[self._country[position]]

    def lines(self, position: int) -> list[Line]:
        """Return the order's lines as written; a SKU may be on several of them."""
        span = slice(self._start[position], self._start[position + 1])
        skus = self._skus.texts
        return [
            Line(skus[sku], quantity, price)
            for sku, quantity, price in zip(
                self._sku[span], self._quantity[span], self._price[span], strict=True
            )
        ]

    def demand(self, orders: int) -> Demand:
        """Return the demand of the first `orders` orders; the sequence repeats if it is shorter."""
        rounds, rest = divmod(orders, len(self)) if len(self) else (0, 0)
        stock: Counter[str] = Counter()
        credit: Counter[str] = Counter()
        lines = units = amount = 0
        for position in range(len(self) if rounds else rest):
            times = rounds + (position < rest)
            cost = 0
            for sku, quantity, price in self.lines(position):
                stock[sku] += quantity * times
                cost += quantity * price
                units += quantity * times
                lines += times
            credit[self.customer(position)] += cost * times
            amount += cost * times
        return Demand(dict(stock), dict(credit), lines, units, amount)
