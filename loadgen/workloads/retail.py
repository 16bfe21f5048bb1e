"""Generate orders like a real shop's: basket size, SKU skew, prices and customers, from a seed.

The numbers are measured on "Online Retail" (D. Chen, UCI Machine Learning Repository, 2015,
doi:10.24432/C5BW33), the 18,402 orders of known customers, 2010-12 to 2011-12.
"""

import math
import random
import re
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from enum import StrEnum
from functools import cache
from itertools import accumulate
from typing import NamedTuple

from raytx.errors import invalid_input
from raytx.loadgen.workloads.baskets import Basket, Baskets, Line

SKUS = 3_659
CUSTOMERS = 4_334
# The number of distinct orders, which is about a year's worth. A longer run repeats these orders to
# bound its memory use.
DISTINCT_MAX = 20_000


class Curve(NamedTuple):
    """A quantile function that interpolates between its points geometrically or linearly."""

    probabilities: Sequence[float]
    values: Sequence[float]
    is_linear: bool = False

    def at(self, probability: float) -> float:
        upper = bisect_left(self.probabilities, probability, lo=1)
        p0, p1 = self.probabilities[upper - 1 : upper + 1]
        v0, v1 = self.values[upper - 1 : upper + 1]
        part = (probability - p0) / (p1 - p0)
        return v0 + (v1 - v0) * part if self.is_linear else v0 * math.exp(math.log(v1 / v0) * part)


LINES_PER_ORDER = Curve(
    (0.0, 0.05, 0.25, 0.5, 0.75, 0.9, 0.95, 0.99, 0.9995, 1.0),
    (1, 1, 7, 15, 28, 48, 65, 111, 350, 541),
)
QUANTITY_PER_LINE = Curve(
    (0.0, 0.25, 0.5, 0.75, 0.9, 0.95, 0.99, 0.999, 1.0), (1, 1, 3, 11, 24, 30, 100, 436, 2_000)
)
PRICE_MINOR_PER_LINE = Curve(
    (0.0, 0.01, 0.05, 0.1, 0.25, 0.5, 0.75, 0.9, 0.95, 0.99, 0.999, 1.0),
    (4, 29, 42, 65, 125, 208, 413, 762, 995, 1_663, 3_329, 64_950),
)
ORDERS_PER_CUSTOMER = Curve(
    (0.0, 0.347, 0.5, 0.75, 0.9, 0.95, 0.99, 0.999, 1.0), (1, 1, 2, 5, 9, 13, 30, 90, 206)
)
RANKS_BY_SHARE = Curve(
    (0.0, 0.005, 0.035, 0.2, 0.46, 0.75, 0.93, 1.0),
    (0, 1, 10, 100, 366, 1_000, 2_000, SKUS),
    is_linear=True,
)
COUNTRIES = (
    ("United Kingdom", 17_901),
    ("Germany", 443),
    ("France", 382),
    ("EIRE", 282),
    ("Belgium", 98),
    ("Netherlands", 93),
    ("Spain", 88),
    ("Australia", 56),
    ("Switzerland", 50),
    ("Portugal", 50),
)
# The fraction of lines whose quantity depends on the price, tuned to reproduce the measured mean
# order value.
CHEAP_IS_MANY = 0.6
# The number of points in a tabulated curve.
TABLE = 65_536
# A SKU has about four different prices in a year, so the price is drawn for each line.
PRICE_PERCENTS = (100, 100, 100, 85, 115)
LINES_MAX = 1_000
_LINE_RANGE = re.compile(r"([0-9]{1,4})(?:-([0-9]{1,4}))?")


class LineRange(NamedTuple):
    """Draws the lines per order uniformly from `least` to `most`, instead of as measured."""

    least: int
    most: int


class OrderProfile(StrEnum):
    # Orders follow the distributions measured at a real shop.
    RETAIL = "retail"
    # One to three lines of one unit; every SKU and customer is equally likely.
    UNIFORM = "uniform"
    # One line of one unit, always of the same SKU.
    HOT = "hot"


_LINES = {OrderProfile.UNIFORM: LineRange(1, 3), OrderProfile.HOT: LineRange(1, 1)}


def make_baskets(
    orders: int,
    seed: int,
    lines: LineRange | None = None,
    profile: OrderProfile = OrderProfile.RETAIL,
    *,
    part: int = 0,
) -> Baskets:
    """Generate up to `DISTINCT_MAX` orders; the same arguments give the same orders.

    Each `part` (a driver process) gets different orders of the same shop.
    """
    draw = random.Random(f"{seed + part}/orders")
    skus = 1 if profile is OrderProfile.HOT else SKUS
    shop = _Shop(seed) if profile is OrderProfile.RETAIL else _Even(seed, skus)
    lines = lines or _LINES.get(profile)
    sizes = _table(LINES_PER_ORDER)
    baskets = []
    for number in range(min(orders, DISTINCT_MAX)):
        size = draw.randint(lines.least, lines.most) if lines else sizes[int(draw.random() * TABLE)]
        customer, country = shop.customer(draw)
        ordered = [shop.line(draw) for _ in range(size)]
        baskets.append(Basket(str(500_000 + number), customer, country, ordered))
    return baskets


class _Even:
    """Every SKU and customer is equally likely; one unit per line."""

    def __init__(self, seed: int, skus: int) -> None:
        draw = random.Random(f"{seed}/shop")
        self._skus = [f"{number:05d}" for number in draw.sample(range(10_000, 95_000), skus)]
        self._prices = [draw.randint(100, 999) for _ in self._skus]

    def customer(self, draw: random.Random) -> tuple[str, str]:
        return str(12_346 + draw.randrange(CUSTOMERS)), COUNTRIES[0][0]

    def line(self, draw: random.Random) -> Line:
        number = draw.randrange(len(self._skus))
        return Line(self._skus[number], quantity=1, unit_price_minor=self._prices[number])


class _Shop:
    def __init__(self, seed: int) -> None:
        draw = random.Random(f"{seed}/shop")
        self._skus = [f"{number:05d}" for number in draw.sample(range(10_000, 95_000), SKUS)]
        self._dear = [draw.random() for _ in range(SKUS)]
        self._prices = [round(PRICE_MINOR_PER_LINE.at(dear)) for dear in self._dear]
        self._ranks = _table(RANKS_BY_SHARE)
        self._quantities = _table(QUANTITY_PER_LINE)
        weights = (
            ORDERS_PER_CUSTOMER.at((number + 0.5) / CUSTOMERS) for number in range(CUSTOMERS)
        )
        self._customers = list(accumulate(weights))
        names = [name for name, _ in COUNTRIES]
        self._countries = draw.choices(names, [orders for _, orders in COUNTRIES], k=CUSTOMERS)

    def customer(self, draw: random.Random) -> tuple[str, str]:
        number = bisect_right(
            self._customers, draw.random() * self._customers[-1], hi=CUSTOMERS - 1
        )
        return str(12_346 + number), self._countries[number]

    def line(self, draw: random.Random) -> Line:
        """Return a line with a skewed SKU, one of its prices, and fewer units at high prices."""
        rank = self._ranks[int(draw.random() * TABLE)]
        many = 1 - self._dear[rank] if draw.random() < CHEAP_IS_MANY else draw.random()
        percent = PRICE_PERCENTS[int(draw.random() * len(PRICE_PERCENTS))]
        price = max(1, self._prices[rank] * percent // 100)
        return Line(self._skus[rank], self._quantities[min(int(many * TABLE), TABLE - 1)], price)


@cache
def _table(curve: Curve) -> Sequence[int]:
    whole = int if curve.is_linear else round
    return tuple(whole(curve.at((number + 0.5) / TABLE)) for number in range(TABLE))


def parse_lines(text: str | None) -> LineRange | None:
    if text is None:
        return None
    found = _LINE_RANGE.fullmatch(text)
    least, most = (int(found[1]), int(found[2] or found[1])) if found else (0, 0)
    if not 1 <= least <= most <= LINES_MAX:
        raise invalid_input(f"--lines: {text!r} is not a range such as 1-3, from 1 to {LINES_MAX}")
    return LineRange(least, most)
