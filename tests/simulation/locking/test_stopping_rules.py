"""A shard's status names the rule that keeps each order from running."""

from unittest.mock import patch

import pytest

from raytx.wire.messages import ActKind
from raytx.wire.records import Act
from simulation.held_shop import (
    BROKEN,
    BROKEN_CALL,
    CHARGE,
    SLOW_CALL,
    Counters,
    held_shop,
    sleep_ms,
    write,
)


@pytest.fixture
def shop():
    with held_shop(1) as cluster:
        yield cluster


def rules(shop, *keys: str) -> list[str | None]:
    (role,) = shop.shard_roles
    stopped_by = dict(shop.roles[role].core.stopped_by)
    return [stopped_by.get(shop.stored(key).begun.transaction) for key in keys]


def test_a_waiter_before_and_after_it_steps_aside(shop):
    holder = shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    waiter = shop.order([write("b"), CHARGE, write("a")], "start")
    assert rules(shop, holder, waiter) == [None, "held_key"]
    shop.order([write("b")], then_ms=1_500)
    assert rules(shop, holder, waiter) == [None, "step_aside"]
    shop.finish()
    assert rules(shop, waiter) == [None]


def test_a_parked_order(shop):
    with patch.object(BROKEN, "is_broken", new=True):
        order = shop.order([BROKEN_CALL], "start")
        while not shop.stored(order).parked:
            shop.run_for(100)
        assert rules(shop, order) == ["failing_handler"]


def test_an_order_that_has_given_way(shop):
    with patch.object(Counters, "broken_key", "Z"):
        stalled = shop.order([write("a"), write("Z", at="right")], then_ms=5_000)
        assert rules(shop, stalled) == [None]
        shop.order([write("a")], then_ms=0)
        seen = set()
        for _ in range(200):
            shop.run_for(10)
            seen.update(rules(shop, stalled))
        assert seen == {None, "stall"}


def test_an_order_that_needs_a_paused_service(shop):
    order = shop.order([write("a"), sleep_ms(1_000), CHARGE], "start")
    pause = Act(
        transaction="",
        kind=ActKind.PAUSE,
        who="operator",
        reason="",
        at_ms=shop.wall_ms,
        service="charge",
    )
    shop.run_as(shop.client, shop.client.pause, pause)
    shop.run_for(5_000)
    assert rules(shop, order) == ["paused_service"]
