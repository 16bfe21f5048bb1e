"""A submitted child waits for an open circuit breaker, but leaves time for a fallback."""

from unittest.mock import patch

import pytest

from raytx.actors.runtime.providers.provider import Provider
from simulation.box_office import World, box_office

PARENT = {"deadline_ms": 8_000}


@pytest.fixture
def refusing():
    """The names of the services whose breakers refuse new calls."""
    names = {"courier"}
    with (
        patch.object(Provider, "may_begin", lambda self: self._service not in names),
        patch.object(Provider, "is_down", lambda _: True),
    ):
        yield names


@pytest.mark.parametrize("catches", [False, True])
@pytest.mark.parametrize("words", ["pay ship", "A pay B ship", "write pay ship", "A both"])
def test_a_child_outlasts_a_short_outage_under_the_same_keys(refusing, words, catches):
    with box_office(has_sql=True) as office:
        office.order(words, catches=catches, then_s=4)
        assert office.state() == "waits"
        refusing.clear()
        assert office.heal() == "booked"
        assert (office.keys("pay"), office.keys("ship"), len(office.begun("book"))) == (1, 1, 1)


def test_without_a_fallback_it_waits_until_the_deadline(refusing):
    with box_office(parent=PARENT) as office:
        office.order("ship")
        assert office.watch(10) == ("E_SERVICE_UNAVAILABLE", 8)
        assert "the provider of courier" in office.stored("order").decided.message


def test_the_parent_keeps_half_of_its_time_for_a_fallback(refusing):
    with box_office(parent=PARENT) as office:
        office.order("pay ship", catches=True)
        end, taken_s = office.watch(10)
        assert (end, office.keys("pay"), office.keys("ship")) == ("caught E_UNAVAILABLE", 1, 0)
        assert 4 <= taken_s <= 5
        office.check()


@pytest.mark.parametrize(("word", "end"), [("down", "caught E_UNAVAILABLE"), ("poll", "waits")])
def test_a_waiter_that_becomes_a_probe_gives_up_only_if_the_outage_lasts(refusing, word, end):
    refusing.add("bank")
    with box_office(parent=PARENT) as office:
        office.order(word, catches=True, then_s=2)
        refusing.clear()
        assert (office.watch(4)[0], office.keys(word)) == (end, 1)
        World.is_healed = True
        office.check()


@pytest.mark.parametrize("words", ["either", "A pay B either"])
def test_a_fallback_inside_the_child_runs_at_once(refusing, words):
    with box_office() as office:
        office.order(words)
        assert (office.watch(3)[0], office.keys("ship")) == ("booked", 0)


def test_an_order_without_a_subflow_is_refused_at_once(refusing):
    with box_office() as office:
        office.order("ship", in_subflow=False)
        assert office.watch(3)[0] == "E_UNAVAILABLE"
