"""A step waits for a hold, unless the holder sleeps, a caller needs an answer, or they deadlock."""

import random
from collections import Counter
from unittest.mock import patch

import pytest

from raytx.orchestrator.core.locks import holders
from raytx.orchestrator.core.locks.holders import Holders
from raytx.wire.messages import Holder
from samples import sample
from simulation import generated_sql
from simulation.held_shop import (
    ABORT,
    BROKEN,
    BROKEN_CALL,
    CHARGE,
    DECLINED_CHARGE,
    INSERT,
    SLOW_CALL,
    TABLES,
    Callee,
    Counters,
    add_to_quantity,
    gate,
    sleep_ms,
    together,
    unless_held,
    write,
)
from simulation.seed_search import find_bug
from simulation.short_forms import combinations


@pytest.mark.parametrize("flow", ["follow", "start", "declared"])
def test_a_sleeper_refuses_at_once(shop, flow):
    shop.order([write("a"), sleep_ms(5_000)])
    assert shop.end(shop.order([write("a")], flow, then_ms=60)) == "E_HELD"


@pytest.mark.parametrize("flow", ["follow", "start", "declared"])
def test_a_running_holder_is_waited_for(shop, flow):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    waiter = shop.order([write("a")], flow, then_ms=20_000)
    waits = [one for role in shop.shard_roles for one in shop.roles[role].core.lock_waits]
    assert [(one.transaction, one.key) for one in waits] == [
        (shop.stored(waiter).begun.transaction, "a")
    ]
    assert shop.finish() == {"a": 2}


def test_waiters_are_refused_when_the_holder_falls_asleep(shop):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL, sleep_ms(60_000)])
    waiters = [shop.order([write("a")]) for _ in range(4)]
    assert {*map(shop.end, waiters)} == {"open"}
    Callee.is_slow = False
    shop.run_for(3_000)
    assert {*map(shop.end, waiters)} == {"E_HELD"}


@pytest.mark.parametrize(
    ("actions", "flow", "after_ms", "end"),
    [
        ([unless_held(write("a"), otherwise=[write("b")])], "start", 15_000, "COMMITTED"),
        ([write("a", timeout_s=1)], "follow", 750, "E_HELD"),
        ([write("a")], "follow", 27_000, "E_HELD"),
        ([write("a")], "declared", 27_000, "E_HELD"),
        ([unless_held(write("a", timeout_s=1), otherwise=[write("b")])], "start", 750, "COMMITTED"),
        ([write("a", timeout_s=1)], "start", 1_000, "E_TIMEOUT"),
    ],
)
def test_a_wait_ends_before_its_time_is_up(shop, actions, flow, after_ms, end):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    waiter = shop.order(actions, flow, then_ms=after_ms - 50)
    assert shop.end(waiter) == "open"
    shop.run_for(200)
    assert shop.end(waiter) == end


@pytest.mark.parametrize(
    ("actions", "flow", "after_ms", "end"),
    [
        ([unless_held(write("a"), otherwise=[write("b")])], "start", 15_000, "COMMITTED"),
        ([write("a")], "follow", 27_000, "E_HELD"),
        ([write("a")], "declared", 27_000, "E_HELD"),
    ],
)
def test_it_also_ends_if_the_holder_has_locked_the_key_again(shop, actions, flow, after_ms, end):
    shop.order([write("a"), sleep_ms(1), gate("gate"), write("z"), SLOW_CALL])
    with patch.object(Callee, "open_gate", "gate"):
        waiter = shop.order(actions, flow, then_ms=after_ms - 50)
    assert shop.end(waiter) == "open"
    shop.run_for(200)
    assert shop.end(waiter) == end


@pytest.mark.parametrize(
    "actions",
    [
        [unless_held(write("a"), otherwise=[write("b")])],
        [unless_held(write("a", timeout_s=1), otherwise=[write("b")])],
        [unless_held(INSERT, CHARGE, write("a"), otherwise=[write("b")])],
    ],
)
def test_a_caller_falls_back_at_once_behind_a_holder_that_has_waited(shop, actions):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    assert shop.end(shop.order(actions, "sql", then_ms=1_200)) == "COMMITTED"


def test_a_caller_falls_back_at_once_behind_a_holder_whose_step_is_failing(shop):
    with patch.object(Counters, "broken_key", "Z"):
        holder = shop.order([write("a"), CHARGE, write("Z", at="right")], then_ms=3_000)
        assert (
            shop.end(shop.order([unless_held(write("a"), otherwise=[write("b")])], then_ms=600))
            == "COMMITTED"
        )
        assert shop.end(holder) == "open"


@pytest.mark.parametrize(("wait_ms", "key"), [(2_000, "b"), (5_200, "c")])
def test_a_mere_conflict_delays_a_fallback_as_a_lock_would(shop, wait_ms, key):
    shop.order([write("a"), SLOW_CALL])
    shop.order([write("b"), CHARGE, write("a")])
    shop.order([unless_held(write("b"), otherwise=[write("c")])], then_ms=wait_ms)
    assert shop.finish() == Counter("aab" + key)


def test_started_work_falls_back_at_once_behind_a_parked_holder(shop):
    with patch.object(BROKEN, "is_broken", new=True):
        shop.order([write("a"), CHARGE, write("z"), BROKEN_CALL], "start")
        early = shop.order(
            [unless_held(write("a"), otherwise=[write("early")])], "start", then_ms=12_000
        )
        late = shop.order([unless_held(write("a"), otherwise=[write("late")])], "start")
        assert {*map(shop.end, [early, late])} == {"COMMITTED"}


@pytest.mark.parametrize("fallback", [[ABORT], [write("b"), ABORT], [CHARGE, ABORT]])
def test_started_work_goes_on_waiting_if_its_fallback_aborts(shop, fallback):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    waiter = shop.order([unless_held(write("a"), otherwise=fallback)], "start", then_ms=20_000)
    assert shop.finish() == {"a": 2}
    assert shop.end(waiter) == "COMMITTED"


@pytest.mark.parametrize(
    "fallback", [[ABORT], [write("b"), ABORT], [CHARGE, ABORT], [write("c", timeout_s=1)]]
)
def test_it_also_goes_on_waiting_if_the_holder_has_locked_the_key_again(shop, fallback):
    shop.order([write("a"), write("c"), sleep_ms(1), gate("gate"), write("z"), SLOW_CALL], "start")
    with patch.object(Callee, "open_gate", "gate"):
        waiter = shop.order([unless_held(write("a"), otherwise=fallback)], "start", then_ms=20_000)
    assert shop.finish()["a"] == 2
    assert shop.end(waiter) == "COMMITTED"


@pytest.mark.parametrize(
    ("holder", "fallback"),
    combinations(
        [
            [write("a"), sleep_ms(1), SLOW_CALL],
            [write("a"), sleep_ms(1), gate("gate"), write("z"), SLOW_CALL],
        ],
        [
            [DECLINED_CHARGE],
            [write("b"), CHARGE, DECLINED_CHARGE],
            [write("b"), together(CHARGE, DECLINED_CHARGE)],
        ],
    ),
)
def test_an_abort_stands_if_a_provider_has_refused_the_fallback(shop, holder, fallback):
    shop.order(holder, "start")
    with patch.object(Callee, "open_gate", "gate"):
        waiter = shop.order([unless_held(write("a"), otherwise=fallback)], "start", then_ms=18_000)
    assert shop.end(waiter) == "DECLINED"
    assert shop.finish()["a"] == 1
    assert shop.calls(waiter).count("declined") == 1


@pytest.mark.parametrize(
    ("actions", "holder"),
    combinations(
        [
            [together(write("a"), write("b", timeout_s=4))],
            [together(write("b", timeout_s=4), write("a"))],
            [together(write("a"), write("B", at="right", timeout_s=4))],
            [together(write("B", at="right", timeout_s=4), write("a"))],
            [together(write("a", timeout_s=9), write("B", at="right", timeout_s=4))],
            [together(write("a"), write("B", at="right"), write("b", timeout_s=4))],
            [write("z"), CHARGE, together(write("a"), write("B", at="right", timeout_s=4))],
        ],
        [
            [write("a"), write("b"), write("B", at="right"), sleep_ms(1), SLOW_CALL],
            [write("a"), write("b"), write("B", at="right"), CHARGE, write("z2")],
        ],
    ),
)
def test_each_held_step_of_a_gather_keeps_its_timeout(shop, holder, actions):
    with patch.object(Counters, "broken_key", "z2"):
        shop.order(holder)
        waiter = shop.order(actions, "start", then_ms=3_900)
        assert shop.end(waiter) == "open"
        shop.run_for(2_500)
    assert shop.end(waiter) == "E_TIMEOUT"


@pytest.mark.parametrize(
    "actions",
    [
        [together(write("a"), write("b", timeout_s=4))],
        [together(write("b", timeout_s=4), write("a"))],
        [together(write("a"), write("B", at="right", timeout_s=4))],
    ],
)
def test_a_gather_gets_its_fallback_before_its_first_timeout(shop, actions):
    shop.order([write("a"), write("b"), write("B", at="right"), sleep_ms(1), SLOW_CALL])
    assert (
        shop.end(
            shop.order([unless_held(*actions, otherwise=[write("c")])], "start", then_ms=3_900)
        )
        == "COMMITTED"
    )


def test_a_timeout_of_a_gather_ends_with_the_hold_of_its_step(shop):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    holder = shop.order([write("B", at="right"), sleep_ms(1), SLOW_CALL])
    waiter = shop.order(
        [together(write("a"), write("B", at="right", timeout_s=4))], "start", then_ms=3_300
    )
    shop.cancel(holder)
    shop.run_for(5_000)
    assert shop.finish() == {"a": 2, "B": 1}
    assert shop.end(waiter) == "COMMITTED"


def test_a_timeout_of_a_gather_does_not_run_for_a_step_that_has_its_key(shop):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    waiter = shop.order(
        [together(write("a"), write("B", at="right", timeout_s=2))], "start", then_ms=20_000
    )
    assert shop.finish() == {"a": 2, "B": 1}
    assert shop.end(waiter) == "COMMITTED"


@pytest.mark.parametrize(
    ("holder", "actions"),
    combinations(
        [
            [write("a"), write("c"), sleep_ms(1), SLOW_CALL],
            [write("a"), write("c"), sleep_ms(1), gate("gate"), write("z"), SLOW_CALL],
        ],
        [
            [write("a", timeout_s=8)],
            [together(write("a", timeout_s=8), write("b"))],
            [unless_held(write("a", timeout_s=8), otherwise=[ABORT])],
            [unless_held(write("a", timeout_s=8), otherwise=[write("b"), ABORT])],
        ],
    ),
)
def test_a_timeout_outlasts_the_offer_of_a_fallback(shop, holder, actions):
    shop.order(holder)
    with patch.object(Callee, "open_gate", "gate"):
        waiter = shop.order(actions, "start", then_ms=7_900)
    assert shop.end(waiter) == "open"
    shop.run_for(1_400)
    assert shop.end(waiter) == "E_TIMEOUT"
    assert shop.finish()["a"] == 1


@pytest.mark.parametrize(
    ("actions", "end", "charges"),
    [([write("a", timeout_s=60)], "COMMITTED", 2), ([write("a", timeout_s=1)], "E_TIMEOUT", 1)],
)
def test_the_offer_of_a_fallback_costs_no_charge(shop, actions, end, charges):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    waiter = shop.order([INSERT, CHARGE, *actions], "start", then_ms=20_000)
    shop.finish()
    assert shop.end(waiter) == end
    assert len(shop.calls(waiter)) == charges


@pytest.mark.parametrize(
    "actions",
    [
        [unless_held(write("a", timeout_s=1), ABORT, otherwise=[write("c")])],
        [unless_held(write("a", timeout_s=1), otherwise=[SLOW_CALL, ABORT])],
    ],
)
def test_an_abort_stands_once_the_wait_is_over(shop, actions):
    shop.order([write("a"), write("c"), sleep_ms(1), SLOW_CALL])
    waiter = shop.order(actions, "start", then_ms=3_000)
    assert shop.finish()["a"] == 1
    assert shop.end(waiter) == "GAVE_UP"


@pytest.mark.parametrize(
    "actions",
    [
        [write("a")],
        [unless_held(write("a"), otherwise=[SLOW_CALL])],
        [unless_held(write("a"), otherwise=[CHARGE, ABORT])],
    ],
)
def test_work_can_be_cancelled_after_the_offer_of_a_fallback(shop, actions):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    waiter = shop.order(actions, "start", then_ms=20_000)
    shop.cancel(waiter)
    assert shop.finish() == {"a": 1}
    assert shop.end(waiter) == "E_CANCELLED"


def test_cancelled_waiters_and_holders_leave_the_queue_at_once(shop):
    holder, first, second = [
        shop.order(actions, "start")
        for actions in ([write("a"), sleep_ms(1), SLOW_CALL], [write("a")], [write("a")])
    ]
    shop.cancel(first)
    assert shop.end(first) == "E_CANCELLED"
    assert shop.end(second) == "open"
    shop.cancel(holder)
    assert shop.end(second) == "COMMITTED"


def test_a_deadlock_is_found_although_no_new_wait_begins(shop):
    keys = (
        shop.order([write("a"), SLOW_CALL, write("b")]),
        shop.order([write("b"), SLOW_CALL, write("a")]),
    )
    Callee.is_slow = False
    with patch.object(Holders, "describe", return_value=[]):
        shop.run_for(4_000)
    shop.run_for(3_000)
    assert {*map(shop.end, keys)} == {"COMMITTED"}


def test_a_parked_holder_refuses_callers_and_delays_other_work(shop):
    with patch.object(BROKEN, "is_broken", new=True):
        holder = shop.order([write("a"), CHARGE, write("z"), BROKEN_CALL], "start")
        early = shop.order([unless_held(write("a"), otherwise=[write("early")])])
        started = [
            shop.order(actions, "start")
            for actions in ([write("a")], [write("b"), CHARGE, write("a")])
        ]
        shop.run_for(12_000)
        assert shop.stored(holder).parked
        late = [
            shop.order([unless_held(write("a"), otherwise=[write("late")])], then_ms=200)
            for _ in range(2)
        ]
        assert {*map(shop.end, [early, *late])} == {"COMMITTED"}
        shop.run_for(70_000)
        assert not any(shop.stored(key).parked for key in started)
        assert not any(shop.roles[role].core._open.unattended for role in shop.shard_roles)
    assert shop.finish() == {"a": 3, "b": 1, "z": 1, "early": 1, "late": 2}


@pytest.mark.parametrize("flow", ["follow", "start"])
@pytest.mark.parametrize(
    "ring",
    [
        [write("a"), write("b")],
        [write("a"), write("B", at="right")],
        [write("a"), write("B", at="right"), write("c")],
    ],
)
def test_only_the_youngest_member_of_a_deadlock_runs_again(shop, ring, flow):
    keys = [
        shop.order([CHARGE, own, SLOW_CALL, ring[n - 1]], flow, then_ms=2_000)
        for n, own in enumerate(ring)
    ]
    assert shop.finish() == {one.key: 2 for one in ring}
    assert [*map(shop.calls, keys)] == [
        *[["charge", "slow"]] * (len(ring) - 1),
        ["charge", "slow", "slow.r1"],
    ]


@pytest.mark.parametrize(
    ("older", "younger"),
    [
        (
            ([write("a"), SLOW_CALL, write("b")], "follow"),
            ([write("b"), SLOW_CALL, write("a")], "start"),
        ),
        (
            ([write("a"), SLOW_CALL, write("b")], "start"),
            ([write("b"), sleep_ms(1), SLOW_CALL, write("a")], "follow"),
        ),
        (
            ([sleep_ms(1), write("a"), SLOW_CALL, write("b")], "start"),
            ([write("b"), sleep_ms(1), SLOW_CALL, write("a")], "start"),
        ),
        (
            ([write("X", at="right"), sleep_ms(1), write("a"), SLOW_CALL, write("b")], "start"),
            ([write("b"), sleep_ms(1), write("C", at="right"), SLOW_CALL, write("a")], "start"),
        ),
    ],
)
def test_the_victim_is_the_member_that_loses_least(shop, older, younger):
    keys = shop.order(*older), shop.order(*younger)
    shop.finish()
    assert {*map(shop.end, keys)} == {"COMMITTED"}
    assert [*map(shop.calls, keys)] == [["slow", "slow.r1"], ["slow"]]


def test_holders_of_one_quantity_all_get_to_overwrite_it(shop):
    for _ in range(3):
        shop.order([add_to_quantity("q"), SLOW_CALL, write("q")])
    assert shop.finish() == {"q": 6}


def test_a_victim_that_tries_again_lets_the_other_flow_go_first(shop):
    keys = (
        shop.order(
            [
                unless_held(
                    write("a"), SLOW_CALL, write("b"), otherwise=[write("a"), SLOW_CALL, write("b")]
                )
            ]
        ),
        shop.order(
            [
                unless_held(
                    write("b"), SLOW_CALL, write("a"), otherwise=[write("b"), SLOW_CALL, write("a")]
                )
            ]
        ),
    )
    assert shop.finish() == {"a": 2, "b": 2}
    assert [*map(shop.calls, keys)] == [["slow"], ["slow", "slow.2"]]


def test_a_victim_whose_fallback_aborts_lets_another_member_try(shop):
    keys = (
        shop.order(
            [unless_held(write("a"), sleep_ms(1), SLOW_CALL, write("b"), otherwise=[write("c")])],
            "start",
        ),
        shop.order(
            [unless_held(write("b"), sleep_ms(1), SLOW_CALL, write("a"), otherwise=[ABORT])],
            "start",
        ),
    )
    shop.finish()
    assert {*map(shop.end, keys)} == {"COMMITTED"}


@pytest.mark.parametrize("flow", ["sql", "start"])
def test_the_pause_of_a_wounded_flow_ends_before_its_timeout(shop, monkeypatch, flow):
    monkeypatch.setattr(TABLES, "frees_rows_in_outages", True)
    # These waits form no deadlock, so they would otherwise spare the flow.
    monkeypatch.setattr("raytx.orchestrator.core.policy.locks.STANDSTILL_MS", 0)
    for actions in (
        [write("z"), SLOW_CALL],
        [sleep_ms(4_000), write("A", at="right")],
        [sleep_ms(6_000), write("A", at="right")],
    ):
        shop.order(actions)
    wounded = shop.order(
        [INSERT, CHARGE, write("A", at="right"), write("z", timeout_s=5)], flow, then_ms=6_300
    )
    shop.finish()
    assert shop.end(wounded) == "COMMITTED"


def test_a_victim_that_cannot_rewind_aborts_if_it_has_a_caller(shop):
    victim = shop.order([write("a"), sleep_ms(1), SLOW_CALL, write("b")])
    _ = shop.order([write("b"), sleep_ms(1), SLOW_CALL, write("a")], "start")
    assert shop.finish() == {"a": 1, "b": 1}
    assert shop.end(victim) == "E_HELD"
    assert "deadlock" in shop.stored(victim).decided.message


@pytest.mark.parametrize(("fallback", "end"), [([], "E_HELD"), ([write("c")], "COMMITTED")])
@pytest.mark.parametrize(
    "ring", [[write("a"), write("b")], [write("a"), write("B", at="right"), write("d")]]
)
def test_started_work_that_cannot_rewind_aborts_unless_another_gives_way(shop, ring, fallback, end):
    scripts = [[own, sleep_ms(1), SLOW_CALL, ring[n - 1]] for n, own in enumerate(ring)]
    if fallback:
        scripts[0] = [unless_held(*scripts[0], otherwise=fallback)]
    *older, youngest = [shop.order(actions, "start") for actions in scripts]
    Callee.is_slow = False
    shop.run_for(4_000)
    assert {*map(shop.end, older)} == {"COMMITTED"}
    assert shop.end(youngest) == end
    shop.finish()
    assert not shop.parkings()


@pytest.mark.parametrize(
    ("flow", "end", "charges", "parkings"),
    [("follow", "E_HELD", 5, []), ("start", "COMMITTED", 6, ["E_HELD"])],
)
def test_the_fifth_charge_ends_the_immediate_reruns(shop, flow, end, charges, parkings):
    """Each rival holds one of the victim's keys from before a wait, and so never gives way."""
    for number in range(5):
        shop.order([write(f"k{number}"), sleep_ms(1), gate(f"gate{number}"), write("a")], "start")
    victim = shop.order(
        [write("a"), CHARGE, write("k0"), write("k1"), write("k2"), write("k3"), write("k4")], flow
    )
    for number in range(5):
        with patch.object(Callee, "open_gate", f"gate{number}"):
            shop.run_for(2_500)
    shop.finish()
    assert shop.end(victim) == end
    assert len(shop.calls(victim)) == charges
    assert shop.parkings() == parkings


@pytest.mark.parametrize("crashes", [False, True])
def test_the_fifth_charge_parks_a_victim_that_has_waited(shop, crashes):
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
    if crashes:
        shop.kill("*", power=True)
    shop.run_for(70_000)
    assert shop.end(victim) == "open"
    assert len(shop.calls(victim)) == 5
    assert {*shop.parkings()} == {"E_FINGERPRINT"}
    assert shop.stores.read_state("left")["a"] == 5
    shop.retry(victim)
    assert shop.finish()["a"] == 6
    assert len(shop.calls(victim)) == 6


@pytest.mark.parametrize(
    ("actions", "wait_ms", "charges"),
    [
        ([INSERT, CHARGE, write("a")], 2_000, 1),
        ([unless_held(INSERT, CHARGE, write("a"), otherwise=[write("b")])], 9_000, 1),
        ([INSERT, CHARGE, write("a")], 20_000, 2),
    ],
)
def test_a_short_wait_keeps_a_database_transaction(shop, actions, wait_ms, charges):
    shop.order([write("a"), sleep_ms(1), SLOW_CALL])
    waiter = shop.order(actions, "sql", then_ms=wait_ms)
    shop.finish()
    assert shop.end(waiter) == "COMMITTED"
    assert len(shop.calls(waiter)) == charges


@pytest.mark.parametrize("role", ["*", "left", "log", "shard-0"])
def test_a_chain_of_waiters_outlasts_a_crash(shop, role):
    for actions in (
        [write("a"), sleep_ms(1), SLOW_CALL],
        [write("b"), CHARGE, write("a")],
        [write("c"), CHARGE, write("b")],
    ):
        shop.order(actions)
    shop.kill(role, power=True)
    shop.run_for()
    assert shop.finish() == {"a": 2, "b": 2, "c": 1}


def test_all_holders_share_their_inquiries(shop):
    keys = [f"k{number}" for number in range(9)]
    for key in keys:
        shop.order([write(key), sleep_ms(1), SLOW_CALL], "start", then_ms=50)
    for key in keys:
        shop.order([write(key)], "start", then_ms=50)
    shop.run_for(1_000)
    before = len(shop.trace)
    shop.run_for(1_000)
    assert sum(what == "inquire" for _, what, _ in shop.trace[before:]) <= 25


def test_a_crowd_of_transfers_commits_with_few_charges(shop):
    count = sample(30, long=100)
    pairs = [random.Random(number).sample("abcdefghij", 2) for number in range(count)]
    keys = [
        shop.order([write(first), CHARGE, write(second)], "start", then_ms=0)
        for first, second in pairs
    ]
    assert shop.finish() == Counter(key for pair in pairs for key in pair)
    charges = [len(shop.calls(key)) for key in keys]
    assert count < sum(charges) < 2 * count
    assert max(charges) <= 5


def test_a_waiter_gives_up_the_connection_that_its_holder_needs():
    bug = patch.object(holders, "Holder", lambda *fields: Holder(*fields[:4]))
    simulator = generated_sql.simulator()
    find_bug(bug, lambda number: simulator.run(920_606 + number), "left to a timeout")


def test_a_flow_that_has_rewound_still_replaces_a_call_after_a_crash(shop):
    shop.order([write("a"), SLOW_CALL, write("b")])
    victim = shop.order([write("b"), SLOW_CALL, write("a"), INSERT, CHARGE, BROKEN_CALL], "sql")
    with patch.object(BROKEN, "is_broken", new=True):
        Callee.is_slow = False
        shop.run_for(5_000)
        shop.kill("*", power=True)
        shop.run_for(5_000)
    assert shop.finish() == {"a": 2, "b": 2}
    assert shop.calls(victim) == ["slow", "slow.r1", "charge", "broken", "charge.r1", "broken.r1"]


def test_a_waiter_gives_up_at_once_the_lock_that_its_holder_needs(shop):
    waiter = shop.order([sleep_ms(700), write("Z", at="right"), INSERT, CHARGE, write("a")], "sql")
    holder = shop.order(
        [write("a"), sleep_ms(1), gate("gate"), write("Z", at="right")], then_ms=700
    )
    with patch.object(Callee, "open_gate", "gate"):
        shop.run_for(3_500)
    assert shop.end(waiter) == "COMMITTED"
    assert shop.end(holder) == "COMMITTED"
