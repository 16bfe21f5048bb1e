"""A flow gives up its holds for those who wait behind it, and for a deadlock's survivor."""

from unittest.mock import patch

import pytest

from raytx.admin.transactions.waits import lock_wait_lines
from raytx.orchestrator.core.locks import holders
from raytx.orchestrator.core.locks.holders import Holders
from raytx.orchestrator.core.locks.locking_steps import Executions
from raytx.orchestrator.wire.messages import Holder
from simulation.held_shop import BROKEN, Callee, Counters, held_shop


@pytest.fixture(params=[1, 2])
def shop(request):
    with held_shop(request.param) as cluster:
        yield cluster


@pytest.fixture(params=["has waited", "is failing", "is parked"])
def slow_holder(request, shop):
    """A started order holds `a` until the test ends, or calls `repair`."""
    words = {"has waited": "a 1 slow", "is failing": "a charge Z", "is parked": "a charge z broken"}
    with patch.object(BROKEN, "is_broken", new=True), patch.object(Counters, "broken_key", "Z"):
        shop.order(words[request.param], "start", then_ms=12_000 if "k" in request.param else 1_000)
        yield


def repair(shop) -> dict[str, int]:
    with patch.object(BROKEN, "is_broken", new=False), patch.object(Counters, "broken_key", ""):
        return shop.finish()


def stand_aside(shop, words: str, flow: str = "start") -> str:
    """Let an order that holds `b` wait for `a`, until it has stepped aside for another one."""
    waiter = shop.order(words, flow)
    assert shop.end(shop.order("b", then_ms=1_500)) == "COMMITTED"
    return waiter


@pytest.mark.usefixtures("slow_holder")
@pytest.mark.parametrize(
    ("words", "flow"),
    [("b", "follow"), ("b", "declared"), ("b or c", "follow"), ("b or c", "start")],
)
def test_a_bystander_gets_its_first_choice_behind_a_slow_holder(shop, words, flow):
    waiter = shop.order("b charge a", "start")
    assert shop.end(shop.order(words, flow, then_ms=1_500)) == "COMMITTED"
    shop.run_for(40_000)
    state = repair(shop)
    assert (state["a"], state["b"], "c" in state) == (2, 2, False)
    assert shop.calls(waiter) == ["charge", "charge.r1"]


@pytest.mark.parametrize("waiter", ["b charge a", "b charge insert a", "b charge insert charge a"])
@pytest.mark.parametrize("bystander", ["b or c", "insert charge b or c"])
@pytest.mark.parametrize("flow", ["sql", "start"])
def test_either_of_them_may_have_sql_steps(shop, waiter, bystander, flow):
    shop.order("a 1 slow")
    shop.order(waiter, "start", then_ms=6_000)
    other = shop.order(bystander, flow, then_ms=2_000)
    assert (shop.end(other), len(shop.calls(other))) == ("COMMITTED", "charge" in bystander)
    assert shop.finish() == {"a": 2, "b": 2}


@pytest.mark.parametrize(("holds_ms", "charges"), [(3_000, 1), (9_000, 2)])
def test_a_waiter_has_longer_behind_a_running_holder(shop, holds_ms, charges):
    """The holder's wait is hidden, so that it counts as running."""
    shop.order("a 1 slow")
    with patch.object(holders, "Holder", lambda *fields, **_: Holder(*fields[:5])):
        waiter = shop.order("b charge a")
        shop.order("b or c", then_ms=holds_ms)
        assert shop.finish() == {"a": 2, "b": 2}
    assert len(shop.calls(waiter)) == charges


def test_a_waiter_that_delays_nobody_keeps_its_charge(shop):
    shop.order("a 1 slow")
    waiter = shop.order("b charge a", "start", then_ms=40_000)
    assert (shop.finish(), shop.calls(waiter)) == ({"a": 2, "b": 1}, ["charge"])


def test_a_waiter_takes_its_fallback_instead_of_stepping_aside(shop):
    shop.order("a 1 slow")
    waiter = stand_aside(shop, "b charge a or c")
    assert (shop.end(waiter), shop.calls(waiter)) == ("COMMITTED", ["charge"])


def test_only_the_foremost_waiter_of_a_chain_steps_aside(shop):
    shop.order("a 1 slow")
    first = shop.order("b charge a", "start", then_ms=1_200)
    second = shop.order("c charge b", "start", then_ms=1_200)
    assert shop.end(shop.order("c", then_ms=1_500)) == "COMMITTED"
    assert shop.finish() == {"a": 2, "b": 2, "c": 2}
    assert [len(shop.calls(key)) for key in (first, second)] == [2, 1]


@pytest.mark.parametrize("words", ["b 1 charge a", "b 1 C charge a"])
def test_a_hold_that_spans_a_wait_refuses_callers_behind_a_parked_holder(shop, words):
    with patch.object(BROKEN, "is_broken", new=True):
        shop.order("a charge z broken", "start", then_ms=12_000)
        shop.order(words, "start")
        assert {shop.end(shop.order("b", then_ms=1_500)) for _ in range(2)} == {"E_HELD"}
    assert shop.finish()["b"] == 1


@pytest.mark.parametrize(
    ("words", "flow", "left_ms", "end"),
    [
        ("b charge a", "follow", 25_200, ("E_HELD", 1)),
        ("b charge a!8", "follow", 4_200, ("E_HELD", 1)),
        ("b charge a!8", "start", 6_200, ("E_TIMEOUT", 1)),
        ("b charge a!8 else abort", "start", 6_200, ("GAVE_UP", 1)),
        ("b charge a!8 else c", "start", 6_200, ("COMMITTED", 2)),
        ("b charge a&A!8", "start", 6_200, ("E_TIMEOUT", 2)),
    ],
)
def test_a_flow_that_stands_aside_keeps_its_time_limits(shop, words, flow, left_ms, end):
    shop.order("a A 1 slow", "start")
    waiter = stand_aside(shop, words, flow)
    shop.run_for(left_ms - 200)
    assert shop.end(waiter) == "open"
    shop.run_for(2_000)
    assert (shop.end(waiter), len(shop.calls(waiter))) == end
    assert shop.finish()["a"] == 1


def test_a_caller_that_stands_aside_is_refused_when_the_holder_is_parked(shop):
    with patch.object(Counters, "broken_key", "z"):
        holder = shop.order("a 1 slow z", "start")
        waiter = stand_aside(shop, "b charge a", "follow")
        Callee.is_slow = False
        while not shop.stored(holder).parked:
            assert shop.end(waiter) == "open"
            shop.run_for(50)
        shop.run_for(300)
        assert (shop.end(waiter), shop.calls(waiter)) == ("E_HELD", ["charge"])


@pytest.mark.parametrize("flow", ["follow", "start"])
def test_it_outlasts_the_limit_on_locks_and_takes_no_whole_slot(shop, flow):
    shop.order("a 1 slow", "start")
    waiter = stand_aside(shop, "1 b charge a", flow)
    shop.run_for(70_000)
    identity = shop.stored(waiter).begun.transaction
    assert any(shop.roles[role].core._open.is_idle(identity) for role in shop.shard_roles)
    assert (shop.finish(), len(shop.calls(waiter))) == ({"a": 2, "b": 2}, 2)


def test_it_can_be_cancelled(shop):
    shop.order("a 1 slow")
    shop.cancel(waiter := stand_aside(shop, "b charge a"))
    assert (shop.end(waiter), shop.finish()) == ("E_CANCELLED", {"a": 1, "b": 1})


@pytest.mark.parametrize("role", ["*", "left", "log", "charge"])
def test_it_outlasts_a_crash(shop, role):
    shop.order("a 1 slow", "start")
    waiter = stand_aside(shop, "b charge a")
    shop.kill(role, power=True)
    shop.run_for()
    assert (shop.finish(), len(shop.calls(waiter))) == ({"a": 2, "b": 2}, 2)


def test_its_holder_may_come_to_need_a_hold_that_it_has_kept(shop):
    holder = shop.order("d 1 slow C", "start")
    waiter = stand_aside(shop, "C 1 b charge d")
    shop.finish()
    assert sorted(map(shop.end, (holder, waiter))) == ["COMMITTED", "E_HELD"]


def test_status_lists_a_flow_that_stands_aside(shop):
    holder = shop.order("a 1 slow")
    waiter = stand_aside(shop, "b charge a")
    cores = [shop.roles[role].core for role in shop.shard_roles]
    waits = [wait._asdict() for core in cores for wait in core.lock_waits]
    lines = lock_wait_lines([{"name": "shard", "role": "shard", "lock_waits": waits}], shop.wall_ms)
    assert lines[1].startswith(f"  {shop.stored(waiter).begun.transaction} step ")
    assert lines[1].endswith(
        f'"a" at left, held by {shop.stored(holder).begun.transaction}, and stands aside'
    )


@pytest.mark.parametrize("late_ms", [0, 150, 1_200])
@pytest.mark.parametrize("fallback", ["", " or abort", " or c", " or c charge"])
@pytest.mark.parametrize("ring", ["ab", "aB"])
def test_the_survivor_gets_the_freed_key_however_late_it_asks(shop, ring, fallback, late_ms):
    """The rivals are older than the survivor, and each would repeat the deadlock."""
    first, second = ring
    rivals = [shop.order(f"500 {second} charge {first}", then_ms=0) for _ in range(2)]
    survivor = shop.order(f"{first} gate1 {second}")
    victim = shop.order(f"{second} gate1 {'; ' * bool(fallback)}{first}{fallback}", then_ms=2_000)
    describe, rewound_ms = Holders.path, []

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
    assert (state[first], state[second]) == (3 if fallback else 4, 3 if "abort" in fallback else 4)
    assert shop.calls(survivor) == ["gate1"]
    assert [*map(shop.calls, rivals)] == [["charge"], ["charge"]]


def test_a_victim_does_not_wait_for_a_survivor_whose_shard_is_silent(shop):
    shop.order("a slow b")
    victim = shop.order("b slow a")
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
        keys = [shop.order(words, "start", then_ms=0) for words in ("a charge b", "b charge a") * 3]
        assert shop.finish() == {"a": 6, "b": 6}
    assert any("charge.r1" in shop.calls(key) for key in keys)
