"""Queues for held keys neither leak, starve a waiter, nor keep other orders out."""

from datetime import timedelta
from unittest.mock import patch

import pytest

from simulation.held_shop import Callee, held_shop


@pytest.fixture(params=[1, 2])
def shop(request):
    with held_shop(request.param) as cluster:
        yield cluster


def test_a_cancelled_waiter_leaves_all_of_its_queues(shop):
    shop.order("a A 1 slow", "start")
    waiter = shop.order("b charge a&A", "start")
    later = [shop.order(key, "start") for key in "aA"]
    shop.order("b", then_ms=1_500)
    shop.cancel(waiter)
    assert shop.finish() == {"a": 2, "A": 2, "b": 1}
    assert [*map(shop.end, [waiter, *later])] == ["E_CANCELLED", "COMMITTED", "COMMITTED"]


def test_a_gather_gets_keys_that_are_freed_one_by_one(shop):
    shop.order("a 1 gate1", "start")
    shop.order("A 1 gate2", "start")
    waiter = shop.order("b charge a&A", "start")
    shop.order("b", then_ms=1_500)
    with patch.object(Callee, "open_gate", "gate1"):
        shop.run_for(5_000)
    assert shop.end(shop.order("a", then_ms=1_500)) == "COMMITTED"
    assert (shop.finish(), shop.end(waiter)) == ({"a": 3, "A": 2, "b": 2}, "COMMITTED")


def test_a_waiter_that_times_out_frees_nothing_of_its_holder(shop):
    shop.order("a 1 slow", "start")
    assert shop.end(shop.order("a!1", then_ms=2_000)) == "E_HELD"
    later = shop.order("a", "start", then_ms=5_000)
    assert (shop.end(later), shop.finish()) == ("open", {"a": 2})


def test_a_stream_of_others_does_not_starve_a_waiter_that_has_stepped_aside(shop):
    shop.order("a 1 gate1", "start")
    waiter = shop.order("b charge a", "start")
    for number in range(30):
        with patch.object(Callee, "open_gate", "gate1" * (number >= 10)):
            shop.order("b charge c", then_ms=200)
    assert (shop.end(waiter), len(shop.calls(waiter))) == ("COMMITTED", 2)


def test_a_retry_long_after_the_fifth_charge_gets_new_time(shop):
    for number in range(5):
        shop.order(f"k{number} 1 gate{number} a", "start")
    victim = shop.order("1 a charge k0 k1 k2 k3 k4")
    for number in range(5):
        with patch.object(Callee, "open_gate", f"gate{number}"):
            shop.run_for(2_500)
    shop.restart(after=timedelta(days=3))
    assert shop.stored(victim).parked
    shop.retry(victim)
    assert (shop.finish()["a"], shop.end(victim)) == (6, "COMMITTED")
