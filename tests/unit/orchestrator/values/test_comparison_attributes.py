"""The attributes that a dataclass has beside its fields."""

import threading
from dataclasses import InitVar, dataclass
from functools import cached_property
from typing import Any

import pytest

from raytx.orchestrator.values.codec import codec_of


@dataclass
class Charge:
    cents: int
    discount: InitVar[int] = 0
    tip: InitVar[int] = 0
    currency = "GBP"

    def __post_init__(self, discount, tip):
        self.total, self._tip, self.lock = self.cents - discount, tip, threading.Lock()

    @cached_property
    def pounds(self):
        return self.cents // 100


def changed(**attributes):
    vars(charge := Charge(900)).update(attributes)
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
