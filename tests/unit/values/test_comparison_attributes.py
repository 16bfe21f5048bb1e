"""The attributes that a dataclass has beside its fields."""

import threading
from collections import Counter
from dataclasses import InitVar, dataclass
from fractions import Fraction
from functools import cached_property
from itertools import count
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pydantic
import pytest

from raytx.values.codec import codec_of


@dataclass
class Charge:
    cents: int
    discount: InitVar[int] = 0
    tip: InitVar[int] = 0
    currency = "GBP"

    def __post_init__(self, discount, tip):
        self.total = self.cents - discount
        self._tip = tip
        self.lock = threading.Lock()

    @cached_property
    def pounds(self):
        return self.cents // 100


def changed(**attributes):
    charge = Charge(900)
    vars(charge).update(attributes)
    return charge


@pytest.mark.parametrize("declared", [Charge, Any])
@pytest.mark.parametrize(
    ("charge", "name"),
    [
        (Charge(900, discount=30), "total"),
        (Charge(900, tip=5), "_tip"),
        (changed(cents=100), "total"),
        (changed(currency="EUR"), "currency"),
    ],
)
def test_an_attribute_that_would_arrive_changed_is_refused(declared, charge, name):
    with pytest.raises(
        ValueError, match=f"{name}: it would arrive" if declared is Charge else "Charge"
    ):
        codec_of(list[declared]).encode([charge])


def test_attributes_that_follow_from_the_fields_are_accepted():
    charge = changed(scratch=1)
    assert charge.pounds == 9
    assert codec_of(Charge).encode(charge)[1].total == 900


class Money:
    def __init__(self, cents):
        self.cents = cents
        self.itself = self


@pytest.mark.parametrize("has_slots", [False, True])
@pytest.mark.parametrize(
    "wrap", [int, Fraction, Money, lambda cents: {"net": [Money(cents)]}, lambda n: Counter(net=n)]
)
def test_an_attribute_of_any_class_is_compared(wrap, has_slots):
    @dataclass
    class Bill:
        if has_slots:
            __slots__ = ("cents", "total")
        cents: int
        discount: InitVar[int] = 0

        def __post_init__(self, discount):
            self.total = wrap(self.cents - discount)

    assert codec_of(Bill).encode(Bill(900))[1].cents == 900
    with pytest.raises(ValueError, match="total: it would arrive"):
        codec_of(Bill).encode(Bill(900, discount=30))


@pytest.mark.parametrize("make", [uuid4, count().__next__, lambda: [float("nan")]])
def test_an_attribute_that_no_two_instances_share_is_accepted(make):
    @dataclass
    class Stamped:
        cents: int

        def __post_init__(self):
            self.stamp = make()
            self.total = self.cents
            self.lines = (line for line in "ab")

    stamped = Stamped(900)
    assert codec_of(Stamped).encode(stamped)[1].total == 900
    assert list(stamped.lines) == ["a", "b"]


@dataclass
class Line:
    count: int
    cents: int
    currency = "GBP"

    def __post_init__(self):
        self.total = self.count * self.cents


@dataclass
class SlottedLine:
    __slots__ = ("cents", "count", "total")
    count: int
    cents: int
    __post_init__ = Line.__post_init__


@dataclass
class LazyLine:
    count: int
    cents: int

    @cached_property
    def total(self):
        return self.count * self.cents


@pydantic.dataclasses.dataclass(config={"populate_by_name": True})
class AliasedLine:
    count: int
    cents: int = pydantic.Field(alias="unitPrice")
    __post_init__ = Line.__post_init__


@pytest.mark.parametrize("kind", [Line, SlottedLine, LazyLine, AliasedLine])
def test_an_attribute_is_computed_again_from_changed_fields(kind):
    line = kind(5, 100)
    line.count = line.total - 497
    assert codec_of(kind).encode(line)[1].total == 300
    assert codec_of(list[kind]).encode([line])[1][0].total == 300


def test_an_attribute_that_the_class_does_not_compute_is_refused():
    line = Line(5, 100)
    line.currency = "EUR"
    with pytest.raises(ValueError, match="currency: it would arrive"):
        codec_of(Line).encode(line)


def test_the_private_bookkeeping_of_an_orm_is_not_compared():
    @dataclass
    class User:
        password: InitVar[str] = ""

        def __post_init__(self, password):
            self._state = SimpleNamespace(is_saved=False)

    user = User()
    user._state.is_saved = True
    assert codec_of(User).encode(user)[1] == user
