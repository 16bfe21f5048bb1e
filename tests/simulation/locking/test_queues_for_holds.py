"""Queues for held keys neither leak, starve a waiter, nor keep other orders out."""

from datetime import timedelta
from itertools import count
from unittest.mock import patch

from raytx.orchestrator.core.locks.held_keys import HeldKeys
from simulation.held_shop import (
    CHARGE,
    INSERT,
    SLOW_CALL,
    Callee,
    gate,
    sleep_ms,
    together,
    unless_held,
    write,
)


def test_a_cancelled_waiter_leaves_all_of_its_queues(shop):
    shop.order([write("a"), write("A", at="right"), sleep_ms(1), SLOW_CALL], "start")
    waiter = shop.order([write("b"), CHARGE, together(write("a"), write("A", at="right"))], "start")
    later = [shop.order([one], "start") for one in (write("a"), write("A", at="right"))]
    shop.order([write("b")], then_ms=1_500)
    shop.cancel(waiter)
    assert shop.finish() == {"a": 2, "A": 2, "b": 1}
    assert [*map(shop.end, [waiter, *later])] == ["E_CANCELLED", "COMMITTED", "COMMITTED"]


def test_a_gather_gets_keys_that_are_freed_one_by_one(shop):
    shop.order([write("a"), sleep_ms(1), gate("gate1")], "start")
    shop.order([write("A", at="right"), sleep_ms(1), gate("gate2")], "start")
    waiter = shop.order([write("b"), CHARGE, together(write("a"), write("A", at="right"))], "start")
    shop.order([write("b")], then_ms=1_500)
    with patch.object(Callee, "open_gate", "gate1"):
        shop.run_for(5_000)
    assert shop.end(shop.order([write("a")], then_ms=1_500)) == "COMMITTED"
    assert shop.finish() == {"a": 3, "A": 2, "b": 2}
    assert shop.end(waiter) == "COMMITTED"


def test_a_waiter_that_times_out_frees_nothing_of_its_holder(shop):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL], "start")
    assert shop.end(shop.order([write("a", timeout_s=1)], then_ms=2_000)) == "E_HELD"
    later = shop.order([write("a")], "start", then_ms=5_000)
    assert shop.end(later) == "open"
    assert shop.finish() == {"a": 2}


def test_a_stream_of_others_does_not_starve_a_waiter_that_has_stepped_aside(shop):
    shop.order([write("a"), sleep_ms(1), gate("gate1")], "start")
    waiter = shop.order([write("b"), CHARGE, write("a")], "start")
    for number in range(30):
        with patch.object(Callee, "open_gate", "gate1" if number >= 10 else ""):
            shop.order([write("b"), CHARGE, write("c")], then_ms=200)
    assert shop.end(waiter) == "COMMITTED"
    assert len(shop.calls(waiter)) == 2


def test_a_retry_long_after_the_fifth_charge_gets_new_time(shop):
    for number in range(5):
        shop.order([write(f"k{number}"), sleep_ms(1), gate(f"gate{number}"), write("a")], "start")
    victim = shop.order(
        [
            sleep_ms(1),
            write("a"),
            CHARGE,
            write("k0"),
            write("k1"),
            write("k2"),
            write("k3"),
            write("k4"),
        ]
    )
    for number in range(5):
        with patch.object(Callee, "open_gate", f"gate{number}"):
            shop.run_for(2_500)
    shop.restart(after=timedelta(days=3))
    assert shop.stored(victim).parked
    shop.retry(victim)
    assert shop.finish()["a"] == 6
    assert shop.end(victim) == "COMMITTED"


def holder_with_parts(shop, parts: int) -> None:
    """It holds `a` throughout. Each gate ends one part, which lets the waiters try again."""
    actions = [write("a"), sleep_ms(1)]
    for number in range(parts):
        actions += [gate(f"gate{number}"), write("Z", at="right"), sleep_ms(1)]
    shop.order([*actions, SLOW_CALL], "start")


def test_a_timeout_outlasts_the_replays_of_a_waiter_that_steps_aside(shop):
    holder_with_parts(shop, 3)
    waiter = shop.order([write("b"), CHARGE, write("a", timeout_s=8)], "start")
    for number in range(3):
        shop.order([write("b")], then_ms=2_000)
        with patch.object(Callee, "open_gate", f"gate{number}"):
            shop.run_for(1_200)
    assert shop.end(waiter) == "E_TIMEOUT"


def test_rewinds_and_replacements_share_the_limit_of_eleven_keys(shop):
    holder_with_parts(shop, 13)
    waiter = shop.order([write("b"), CHARGE, INSERT, CHARGE, write("a")], "start")
    for number in range(13):
        shop.order([write("b")], "start", then_ms=12_000)
        with patch.object(Callee, "open_gate", f"gate{number}"):
            shop.run_for(6_000)
    assert sum(call.startswith("charge.2") for call in shop.calls(waiter)) == 11
    assert "E_FINGERPRINT" in shop.parkings()


def test_a_refusal_that_is_repeated_after_its_timeout_reaches_the_flow(shop):
    """The fallback's vote repeats that of the first step, which has no timer by then."""
    refusals = count()
    refuse = HeldKeys.refuse_waiter

    def counted(*arguments):
        assert next(refusals) < 100, "the shard is going round in circles"
        refuse(*arguments)

    shop.order([write("a"), sleep_ms(1), SLOW_CALL], "start")
    shop.order([write("c"), gate("gate1")], "start")
    with patch.object(HeldKeys, "refuse_waiter", counted):
        order = shop.order(
            [unless_held(write("a", timeout_s=1), otherwise=[write("c", timeout_s=3)])],
            then_ms=1_500,
        )
        with patch.object(Callee, "open_gate", "gate1"):
            shop.run_for(1_500)
    assert shop.end(order) == "COMMITTED"
    assert shop.finish() == {"a": 1, "c": 2}
