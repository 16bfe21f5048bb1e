"""A flow gives up its holds for those who wait behind it, and for a deadlock's survivor."""

from unittest.mock import patch

import pytest

from raytx.admin.transactions.waits import lock_wait_lines
from raytx.orchestrator.core.locks import holders
from raytx.orchestrator.core.locks.holders import Holders
from raytx.orchestrator.core.locks.locking_steps import Executions
from raytx.wire.messages import Holder
from raytx.wire.statuses import ActorStatus
from simulation.held_shop import (
    ABORT,
    BROKEN,
    BROKEN_CALL,
    CHARGE,
    INSERT,
    SLOW_CALL,
    Action,
    Callee,
    Counters,
    gate,
    sleep_ms,
    together,
    unless_held,
    unless_timed_out,
    write,
)
from simulation.short_forms import combinations


@pytest.fixture(params=["has waited", "is failing", "is parked"])
def slow_holder(request, shop):
    """A started order holds `a` until the test ends, or calls `repair`."""
    scripts = {
        "has waited": [write("a"), sleep_ms(1), SLOW_CALL],
        "is failing": [write("a"), CHARGE, write("Z", at="right")],
        "is parked": [write("a"), CHARGE, write("z"), BROKEN_CALL],
    }
    then_ms = 12_000 if request.param == "is parked" else 1_000
    with patch.object(BROKEN, "is_broken", new=True), patch.object(Counters, "broken_key", "Z"):
        shop.order(scripts[request.param], "start", then_ms=then_ms)
        yield


def repair(shop) -> dict[str, int]:
    with patch.object(BROKEN, "is_broken", new=False), patch.object(Counters, "broken_key", ""):
        return shop.finish()


def stand_aside(shop, actions: list[Action], flow: str = "start") -> str:
    """Let an order that holds `b` wait for `a`, until it has stepped aside for another one."""
    waiter = shop.order(actions, flow)
    assert shop.end(shop.order([write("b")], then_ms=1_500)) == "COMMITTED"
    return waiter


@pytest.mark.usefixtures("slow_holder")
@pytest.mark.parametrize(
    ("actions", "flow"),
    [
        ([write("b")], "follow"),
        ([write("b")], "declared"),
        ([unless_held(write("b"), otherwise=[write("c")])], "follow"),
        ([unless_held(write("b"), otherwise=[write("c")])], "start"),
    ],
)
def test_a_bystander_gets_its_first_choice_behind_a_slow_holder(shop, actions, flow):
    waiter = shop.order([write("b"), CHARGE, write("a")], "start")
    assert shop.end(shop.order(actions, flow, then_ms=1_500)) == "COMMITTED"
    shop.run_for(40_000)
    state = repair(shop)
    assert state["a"] == 2
    assert state["b"] == 2
    assert "c" not in state
    assert shop.calls(waiter) == ["charge", "charge.r1"]


@pytest.mark.parametrize(
    "waiter",
    [
        [write("b"), CHARGE, write("a")],
        [write("b"), CHARGE, INSERT, write("a")],
        [write("b"), CHARGE, INSERT, CHARGE, write("a")],
    ],
)
@pytest.mark.parametrize(
    "bystander",
    [
        [unless_held(write("b"), otherwise=[write("c")])],
        [unless_held(INSERT, CHARGE, write("b"), otherwise=[write("c")])],
    ],
)
@pytest.mark.parametrize("flow", ["sql", "start"])
def test_either_of_them_may_have_sql_steps(shop, waiter, bystander, flow):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    shop.order(waiter, "start", then_ms=6_000)
    other = shop.order(bystander, flow, then_ms=2_000)
    assert shop.end(other) == "COMMITTED"
    assert len(shop.calls(other)) == bystander[0].actions.count(CHARGE)
    assert shop.finish() == {"a": 2, "b": 2}


@pytest.mark.parametrize(("holds_ms", "charges"), [(3_000, 1), (9_000, 2)])
def test_a_waiter_has_longer_behind_a_running_holder(shop, holds_ms, charges):
    """The holder's wait is hidden, so that it counts as running."""
    shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    with patch.object(holders, "Holder", lambda *fields, **_: Holder(*fields[:5])):
        waiter = shop.order([write("b"), CHARGE, write("a")])
        shop.order([unless_held(write("b"), otherwise=[write("c")])], then_ms=holds_ms)
        assert shop.finish() == {"a": 2, "b": 2}
    assert len(shop.calls(waiter)) == charges


def test_a_waiter_that_delays_nobody_keeps_its_charge(shop):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    waiter = shop.order([write("b"), CHARGE, write("a")], "start", then_ms=40_000)
    assert shop.finish() == {"a": 2, "b": 1}
    assert shop.calls(waiter) == ["charge"]


def test_a_waiter_takes_its_fallback_instead_of_stepping_aside(shop):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    waiter = stand_aside(
        shop, [unless_held(write("b"), CHARGE, write("a"), otherwise=[write("c")])]
    )
    assert shop.end(waiter) == "COMMITTED"
    assert shop.calls(waiter) == ["charge"]


def test_only_the_foremost_waiter_of_a_chain_steps_aside(shop):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    first = shop.order([write("b"), CHARGE, write("a")], "start", then_ms=1_200)
    second = shop.order([write("c"), CHARGE, write("b")], "start", then_ms=1_200)
    assert shop.end(shop.order([write("c")], then_ms=1_500)) == "COMMITTED"
    assert shop.finish() == {"a": 2, "b": 2, "c": 2}
    assert [len(shop.calls(key)) for key in (first, second)] == [2, 1]


@pytest.mark.parametrize(
    "actions",
    [
        [write("b"), sleep_ms(1), CHARGE, write("a")],
        [write("b"), sleep_ms(1), write("C", at="right"), CHARGE, write("a")],
    ],
)
def test_a_hold_that_spans_a_wait_refuses_callers_behind_a_parked_holder(shop, actions):
    with patch.object(BROKEN, "is_broken", new=True):
        shop.order([write("a"), CHARGE, write("z"), BROKEN_CALL], "start", then_ms=12_000)
        shop.order(actions, "start")
        assert {shop.end(shop.order([write("b")], then_ms=1_500)) for _ in range(2)} == {"E_HELD"}
    assert shop.finish()["b"] == 1


@pytest.mark.parametrize(
    ("actions", "flow", "left_ms", "end"),
    [
        ([write("b"), CHARGE, write("a")], "follow", 25_200, ("E_HELD", 1)),
        ([write("b"), CHARGE, write("a", timeout_s=8)], "follow", 4_200, ("E_HELD", 1)),
        ([write("b"), CHARGE, write("a", timeout_s=8)], "start", 6_200, ("E_TIMEOUT", 1)),
        (
            [unless_timed_out(write("b"), CHARGE, write("a", timeout_s=8), otherwise=[ABORT])],
            "start",
            6_200,
            ("GAVE_UP", 1),
        ),
        (
            [unless_timed_out(write("b"), CHARGE, write("a", timeout_s=8), otherwise=[write("c")])],
            "start",
            6_200,
            ("COMMITTED", 2),
        ),
        (
            [write("b"), CHARGE, together(write("a"), write("A", at="right", timeout_s=8))],
            "start",
            6_200,
            ("E_TIMEOUT", 2),
        ),
    ],
)
def test_a_flow_that_stands_aside_keeps_its_time_limits(shop, actions, flow, left_ms, end):
    shop.order([write("a"), write("A", at="right"), sleep_ms(1), SLOW_CALL], "start")
    waiter = stand_aside(shop, actions, flow)
    shop.run_for(left_ms - 200)
    assert shop.end(waiter) == "open"
    shop.run_for(2_000)
    assert (shop.end(waiter), len(shop.calls(waiter))) == end
    assert shop.finish()["a"] == 1


def test_a_caller_that_stands_aside_is_refused_when_the_holder_is_parked(shop):
    with patch.object(Counters, "broken_key", "z"):
        holder = shop.order([write("a"), sleep_ms(1), SLOW_CALL, write("z")], "start")
        waiter = stand_aside(shop, [write("b"), CHARGE, write("a")], "follow")
        Callee.is_slow = False
        while not shop.stored(holder).parked:
            assert shop.end(waiter) == "open"
            shop.run_for(50)
        shop.run_for(300)
        assert shop.end(waiter) == "E_HELD"
        assert shop.calls(waiter) == ["charge"]


@pytest.mark.parametrize("flow", ["follow", "start"])
def test_it_outlasts_the_limit_on_locks_and_takes_no_whole_slot(shop, flow):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL], "start")
    waiter = stand_aside(shop, [sleep_ms(1), write("b"), CHARGE, write("a")], flow)
    shop.run_for(70_000)
    identity = shop.stored(waiter).begun.transaction
    assert any(shop.roles[role].core._open.is_idle(identity) for role in shop.shard_roles)
    assert shop.finish() == {"a": 2, "b": 2}
    assert len(shop.calls(waiter)) == 2


def test_it_can_be_cancelled(shop):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    waiter = stand_aside(shop, [write("b"), CHARGE, write("a")])
    shop.cancel(waiter)
    assert shop.end(waiter) == "E_CANCELLED"
    assert shop.finish() == {"a": 1, "b": 1}


@pytest.mark.parametrize("role", ["*", "left", "log", "charge"])
def test_it_outlasts_a_crash(shop, role):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL], "start")
    waiter = stand_aside(shop, [write("b"), CHARGE, write("a")])
    shop.kill(role, power=True)
    shop.run_for()
    assert shop.finish() == {"a": 2, "b": 2}
    assert len(shop.calls(waiter)) == 2


def test_its_holder_may_come_to_need_a_hold_that_it_has_kept(shop):
    holder = shop.order([write("d"), sleep_ms(1), SLOW_CALL, write("C", at="right")], "start")
    waiter = stand_aside(
        shop, [write("C", at="right"), sleep_ms(1), write("b"), CHARGE, write("d")]
    )
    shop.finish()
    assert sorted(map(shop.end, (holder, waiter))) == ["COMMITTED", "E_HELD"]


def test_status_lists_a_flow_that_stands_aside(shop):
    holder = shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    waiter = stand_aside(shop, [write("b"), CHARGE, write("a")])
    cores = [shop.roles[role].core for role in shop.shard_roles]
    waits = [wait for core in cores for wait in core.lock_waits]
    lines = lock_wait_lines([ActorStatus(name="shard", lock_waits=waits)], shop.wall_ms)
    assert lines[1].startswith(f"  {shop.stored(waiter).begun.transaction} step ")
    assert lines[1].endswith(
        f'"a" at left, held by {shop.stored(holder).begun.transaction}, and stands aside'
    )


@pytest.mark.parametrize(
    ("late_ms", "fallback", "ring"),
    combinations(
        [0, 150, 1_200],
        [[], [ABORT], [write("c")], [write("c"), CHARGE]],
        [[write("a"), write("b")], [write("a"), write("B", at="right")]],
    ),
)
def test_the_survivor_gets_the_freed_key_however_late_it_asks(shop, ring, fallback, late_ms):
    """The rivals are older than the survivor, and each would repeat the deadlock."""
    first, second = ring
    rivals = [shop.order([sleep_ms(500), second, CHARGE, first], then_ms=0) for _ in range(2)]
    survivor = shop.order([first, gate("gate1"), second])
    last = unless_held(first, otherwise=fallback) if fallback else first
    victim = shop.order([second, gate("gate1"), last], then_ms=2_000)
    describe = Holders.path
    rewound_ms = []

    def late_path(known, wait):
        """Hide from the survivor for a while that the victim's hold has ended."""
        path = describe(known, wait)
        if not path and wait.frees and wait.holder == shop.stored(victim).begun.transaction:
            rewound_ms.append(shop.now_ms)
            if shop.now_ms < rewound_ms[0] + late_ms:
                return [Holder(wait.holder, wait.held)]
        return path

    with patch.object(Holders, "path", late_path):
        Callee.is_slow = False
        shop.run_for(5_000)
    state = shop.finish()
    assert state[first.key] == (3 if fallback else 4)
    assert state[second.key] == (3 if ABORT in fallback else 4)
    assert shop.calls(survivor) == ["gate1"]
    assert [*map(shop.calls, rivals)] == [["charge"], ["charge"]]


def test_a_victim_does_not_wait_for_a_survivor_whose_shard_is_silent(shop):
    shop.order([write("a"), SLOW_CALL, write("b")])
    victim = shop.order([write("b"), SLOW_CALL, write("a")])
    describe = Holders.describe

    def until_rewound(known, transactions):
        has_rewound = any(stage.is_rewind for stage in shop.stored(victim).flow.stages)
        return [] if has_rewound else describe(known, transactions)

    with patch.object(Holders, "describe", until_rewound):
        Callee.is_slow = False
        shop.run_for(5_000)
        assert shop.calls(victim) == ["slow", "slow.r1"]
    assert shop.finish() == {"a": 2, "b": 2}


def test_deadlocks_end_at_a_service_of_an_earlier_release(shop):
    release = Executions.release
    with patch.object(Executions, "release", lambda *arguments, **_: release(*arguments)):
        keys = [
            shop.order(actions, "start", then_ms=0)
            for actions in ([write("a"), CHARGE, write("b")], [write("b"), CHARGE, write("a")]) * 3
        ]
        assert shop.finish() == {"a": 6, "b": 6}
    assert any("charge.r1" in shop.calls(key) for key in keys)
