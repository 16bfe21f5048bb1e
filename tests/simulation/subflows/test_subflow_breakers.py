"""A submitted child waits for an open circuit breaker, but leaves time for a fallback."""

from unittest.mock import patch

import pytest

from raytx.actors.runtime.providers.provider import Provider
from simulation.box_office import (
    CALL_IN_OUTAGE,
    PAY,
    PAY_AND_SHIP_TOGETHER,
    POLLED_CALL,
    SHIP,
    SHIP_IF_POSSIBLE,
    SQL_WRITE,
    World,
    box_office,
    take_seat,
)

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
@pytest.mark.parametrize(
    "actions",
    [
        [PAY, SHIP],
        [take_seat("A"), PAY, take_seat("B"), SHIP],
        [SQL_WRITE, PAY, SHIP],
        [take_seat("A"), PAY_AND_SHIP_TOGETHER],
    ],
)
def test_a_child_outlasts_a_short_outage_under_the_same_keys(refusing, actions, catches):
    with box_office(has_sql=True) as office:
        office.order(actions, catches=catches, then_s=4)
        assert office.state() == "waits"
        refusing.clear()
        assert office.heal() == "booked"
        assert office.keys("pay") == 1
        assert office.keys("ship") == 1
        assert len(office.begun("book")) == 1


def test_without_a_fallback_it_waits_until_the_deadline(refusing):
    with box_office(parent=PARENT) as office:
        office.order([SHIP])
        assert office.watch(10) == ("E_SERVICE_UNAVAILABLE", 8)
        assert "the provider of courier" in office.stored("order").decided.message


def test_the_parent_keeps_half_of_its_time_for_a_fallback(refusing):
    with box_office(parent=PARENT) as office:
        office.order([PAY, SHIP], catches=True)
        end, taken_s = office.watch(10)
        assert end == "caught E_UNAVAILABLE"
        assert office.keys("pay") == 1
        assert office.keys("ship") == 0
        assert 4 <= taken_s <= 5
        office.check()


@pytest.mark.parametrize(
    ("call", "end"), [(CALL_IN_OUTAGE, "caught E_UNAVAILABLE"), (POLLED_CALL, "waits")]
)
def test_a_waiter_that_becomes_a_probe_gives_up_only_if_the_outage_lasts(refusing, call, end):
    refusing.add("bank")
    with box_office(parent=PARENT) as office:
        office.order([call], catches=True, then_s=2)
        refusing.clear()
        assert office.watch(4).state == end
        assert office.keys(call.name) == 1
        World.is_healed = True
        office.check()


@pytest.mark.parametrize(
    "actions", [[SHIP_IF_POSSIBLE], [take_seat("A"), PAY, take_seat("B"), SHIP_IF_POSSIBLE]]
)
def test_a_fallback_inside_the_child_runs_at_once(refusing, actions):
    with box_office() as office:
        office.order(actions)
        assert office.watch(3).state == "booked"
        assert office.keys("ship") == 0


def test_an_order_without_a_subflow_is_refused_at_once(refusing):
    with box_office() as office:
        office.order([SHIP], in_subflow=False)
        assert office.watch(3).state == "E_UNAVAILABLE"
