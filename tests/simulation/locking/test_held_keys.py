"""A step waits for a hold, unless the holder sleeps, a caller needs an answer, or they deadlock."""

import random
from collections import Counter
from unittest.mock import patch

import pytest

from raytx.orchestrator.core.locks import holders
from raytx.orchestrator.core.locks.holders import Holders
from raytx.orchestrator.wire.messages import Holder
from simulation import generated_sql
from simulation.held_shop import BROKEN, TABLES, Callee, Counters, held_shop


@pytest.fixture(params=[1, 2])
def shop(request):
    with held_shop(request.param) as cluster:
        yield cluster


@pytest.mark.parametrize("flow", ["follow", "start", "declared"])
def test_a_sleeper_refuses_at_once(shop, flow):
    shop.order("a 5000")
    assert shop.end(shop.order("a", flow, then_ms=60)) == "E_HELD"


@pytest.mark.parametrize("flow", ["follow", "start", "declared"])
def test_a_running_holder_is_waited_for(shop, flow):
    shop.order("a 1 slow")
    waiter = shop.order("a", flow, then_ms=20_000)
    waits = [one for role in shop.shard_roles for one in shop.roles[role].core.lock_waits]
    assert [(one.transaction, one.key) for one in waits] == [
        (shop.stored(waiter).begun.transaction, "a")
    ]
    assert shop.finish() == {"a": 2}


def test_waiters_are_refused_when_the_holder_falls_asleep(shop):
    shop.order("a 1 slow 60000")
    waiters = [shop.order("a") for _ in range(4)]
    assert {*map(shop.end, waiters)} == {"open"}
    Callee.is_slow = False
    shop.run_for(3_000)
    assert {*map(shop.end, waiters)} == {"E_HELD"}


@pytest.mark.parametrize(
    ("words", "flow", "after_ms", "end"),
    [
        ("a or b", "start", 15_000, "COMMITTED"),
        ("a!", "follow", 750, "E_HELD"),
        ("a", "follow", 27_000, "E_HELD"),
        ("a", "declared", 27_000, "E_HELD"),
        ("a! or b", "start", 750, "COMMITTED"),
        ("a!", "start", 1_000, "E_TIMEOUT"),
    ],
)
def test_a_wait_ends_before_its_time_is_up(shop, words, flow, after_ms, end):
    shop.order("a 1 slow")
    waiter = shop.order(words, flow, then_ms=after_ms - 50)
    assert shop.end(waiter) == "open"
    shop.run_for(200)
    assert shop.end(waiter) == end


@pytest.mark.parametrize(
    ("words", "flow", "after_ms", "end"),
    [
        ("a or b", "start", 15_000, "COMMITTED"),
        ("a", "follow", 27_000, "E_HELD"),
        ("a", "declared", 27_000, "E_HELD"),
    ],
)
def test_it_also_ends_if_the_holder_has_locked_the_key_again(shop, words, flow, after_ms, end):
    shop.order("a 1 gate z slow")
    with patch.object(Callee, "open_gate", "gate"):
        waiter = shop.order(words, flow, then_ms=after_ms - 50)
    assert shop.end(waiter) == "open"
    shop.run_for(200)
    assert shop.end(waiter) == end


@pytest.mark.parametrize("words", ["a or b", "a! or b", "insert charge a or b"])
def test_a_caller_falls_back_at_once_behind_a_holder_that_has_waited(shop, words):
    shop.order("a 1 slow")
    assert shop.end(shop.order(words, "sql", then_ms=1_200)) == "COMMITTED"


def test_a_caller_falls_back_at_once_behind_a_holder_whose_step_is_failing(shop):
    with patch.object(Counters, "broken_key", "Z"):
        holder = shop.order("a charge Z", then_ms=3_000)
        assert (shop.end(shop.order("a or b", then_ms=600)), shop.end(holder)) == (
            "COMMITTED",
            "open",
        )


@pytest.mark.parametrize(("wait_ms", "key"), [(2_000, "b"), (5_200, "c")])
def test_a_mere_conflict_delays_a_fallback_as_a_lock_would(shop, wait_ms, key):
    shop.order("a slow")
    shop.order("b charge a")
    shop.order("b or c", then_ms=wait_ms)
    assert shop.finish() == Counter("aab" + key)


def test_started_work_falls_back_at_once_behind_a_parked_holder(shop):
    with patch.object(BROKEN, "is_broken", new=True):
        shop.order("a charge z broken", "start")
        early = shop.order("a or early", "start", then_ms=12_000)
        late = shop.order("a or late", "start")
        assert {*map(shop.end, [early, late])} == {"COMMITTED"}


@pytest.mark.parametrize("fallback", ["abort", "b abort", "charge abort"])
def test_started_work_goes_on_waiting_if_its_fallback_aborts(shop, fallback):
    shop.order("a 1 slow")
    waiter = shop.order(f"a or {fallback}", "start", then_ms=20_000)
    assert (shop.finish(), shop.end(waiter)) == ({"a": 2}, "COMMITTED")


@pytest.mark.parametrize("fallback", ["abort", "b abort", "charge abort", "c!"])
def test_it_also_goes_on_waiting_if_the_holder_has_locked_the_key_again(shop, fallback):
    shop.order("a c 1 gate z slow", "start")
    with patch.object(Callee, "open_gate", "gate"):
        waiter = shop.order(f"a or {fallback}", "start", then_ms=20_000)
    assert (shop.finish()["a"], shop.end(waiter)) == (2, "COMMITTED")


@pytest.mark.parametrize("holder", ["a 1 slow", "a 1 gate z slow"])
@pytest.mark.parametrize("fallback", ["declined", "b charge declined", "b charge&declined"])
def test_an_abort_stands_if_a_provider_has_refused_the_fallback(shop, holder, fallback):
    shop.order(holder, "start")
    with patch.object(Callee, "open_gate", "gate"):
        waiter = shop.order(f"a or {fallback}", "start", then_ms=18_000)
    assert shop.end(waiter) == "DECLINED"
    assert (shop.finish()["a"], shop.calls(waiter).count("declined")) == (1, 1)


@pytest.mark.parametrize(
    "words", ["a&b!4", "b!4&a", "a&B!4", "B!4&a", "a!9&B!4", "a&B&b!4", "z charge a&B!4"]
)
@pytest.mark.parametrize("holder", ["a b B 1 slow", "a b B charge z2"])
def test_each_held_step_of_a_gather_keeps_its_timeout(shop, holder, words):
    with patch.object(Counters, "broken_key", "z2"):
        shop.order(holder)
        waiter = shop.order(words, "start", then_ms=3_900)
        assert shop.end(waiter) == "open"
        shop.run_for(2_500)
    assert shop.end(waiter) == "E_TIMEOUT"


@pytest.mark.parametrize("words", ["a&b!4", "b!4&a", "a&B!4"])
def test_a_gather_gets_its_fallback_before_its_first_timeout(shop, words):
    shop.order("a b B 1 slow")
    assert shop.end(shop.order(f"{words} or c", "start", then_ms=3_900)) == "COMMITTED"


def test_a_timeout_of_a_gather_ends_with_the_hold_of_its_step(shop):
    shop.order("a 1 slow")
    holder = shop.order("B 1 slow")
    waiter = shop.order("a&B!4", "start", then_ms=3_300)
    shop.cancel(holder)
    shop.run_for(5_000)
    assert (shop.finish(), shop.end(waiter)) == ({"a": 2, "B": 1}, "COMMITTED")


def test_a_timeout_of_a_gather_does_not_run_for_a_step_that_has_its_key(shop):
    shop.order("a 1 slow")
    waiter = shop.order("a&B!2", "start", then_ms=20_000)
    assert (shop.finish(), shop.end(waiter)) == ({"a": 2, "B": 1}, "COMMITTED")


@pytest.mark.parametrize("holder", ["a c 1 slow", "a c 1 gate z slow"])
@pytest.mark.parametrize("words", ["a!8", "a!8&b", "a!8 or abort", "a!8 or b abort"])
def test_a_timeout_outlasts_the_offer_of_a_fallback(shop, holder, words):
    shop.order(holder)
    with patch.object(Callee, "open_gate", "gate"):
        waiter = shop.order(words, "start", then_ms=7_900)
    assert shop.end(waiter) == "open"
    shop.run_for(1_400)
    assert shop.end(waiter) == "E_TIMEOUT"
    assert shop.finish()["a"] == 1


@pytest.mark.parametrize(
    ("words", "end", "charges"), [("a!60", "COMMITTED", 2), ("a!", "E_TIMEOUT", 1)]
)
def test_the_offer_of_a_fallback_costs_no_charge(shop, words, end, charges):
    shop.order("a 1 slow")
    waiter = shop.order(f"insert charge {words}", "start", then_ms=20_000)
    shop.finish()
    assert (shop.end(waiter), len(shop.calls(waiter))) == (end, charges)


@pytest.mark.parametrize("words", ["a! abort or c", "a! or slow abort"])
def test_an_abort_stands_once_the_wait_is_over(shop, words):
    shop.order("a c 1 slow")
    waiter = shop.order(words, "start", then_ms=3_000)
    assert (shop.finish()["a"], shop.end(waiter)) == (1, "GAVE_UP")


@pytest.mark.parametrize("words", ["a", "a or slow", "a or charge abort"])
def test_work_can_be_cancelled_after_the_offer_of_a_fallback(shop, words):
    shop.order("a 1 slow")
    shop.cancel(waiter := shop.order(words, "start", then_ms=20_000))
    assert (shop.finish(), shop.end(waiter)) == ({"a": 1}, "E_CANCELLED")


def test_cancelled_waiters_and_holders_leave_the_queue_at_once(shop):
    holder, first, second = [shop.order(words, "start") for words in ("a 1 slow", "a", "a")]
    shop.cancel(first)
    assert (shop.end(first), shop.end(second)) == ("E_CANCELLED", "open")
    shop.cancel(holder)
    assert shop.end(second) == "COMMITTED"


def test_a_deadlock_is_found_although_no_new_wait_begins(shop):
    keys = shop.order("a slow b"), shop.order("b slow a")
    Callee.is_slow = False
    with patch.object(Holders, "describe", return_value=[]):
        shop.run_for(4_000)
    shop.run_for(3_000)
    assert {*map(shop.end, keys)} == {"COMMITTED"}


def test_a_parked_holder_refuses_callers_and_delays_other_work(shop):
    with patch.object(BROKEN, "is_broken", new=True):
        holder = shop.order("a charge z broken", "start")
        early = shop.order("a or early")
        started = [shop.order(words, "start") for words in ("a", "b charge a")]
        shop.run_for(12_000)
        assert shop.stored(holder).parked
        late = [shop.order("a or late", then_ms=200) for _ in range(2)]
        assert {*map(shop.end, [early, *late])} == {"COMMITTED"}
        shop.run_for(70_000)
        assert not any(shop.stored(key).parked for key in started)
        assert not any(shop.roles[role].core._open.unattended for role in shop.shard_roles)
    assert shop.finish() == {"a": 3, "b": 1, "z": 1, "early": 1, "late": 2}


@pytest.mark.parametrize("flow", ["follow", "start"])
@pytest.mark.parametrize("ring", ["ab", "aB", "aBc"])
def test_only_the_youngest_member_of_a_deadlock_runs_again(shop, ring, flow):
    keys = [
        shop.order(f"charge {key} slow {ring[n - 1]}", flow, then_ms=2_000)
        for n, key in enumerate(ring)
    ]
    assert shop.finish() == dict.fromkeys(ring, 2)
    assert [*map(shop.calls, keys)] == [
        *[["charge", "slow"]] * (len(ring) - 1),
        ["charge", "slow", "slow.r1"],
    ]


@pytest.mark.parametrize(
    ("older", "younger"),
    [
        (("a slow b", "follow"), ("b slow a", "start")),
        (("a slow b", "start"), ("b 1 slow a", "follow")),
        (("1 a slow b", "start"), ("b 1 slow a", "start")),
        (("X 1 a slow b", "start"), ("b 1 C slow a", "start")),
    ],
)
def test_the_victim_is_the_member_that_loses_least(shop, older, younger):
    keys = shop.order(*older), shop.order(*younger)
    shop.finish()
    assert {*map(shop.end, keys)} == {"COMMITTED"}
    assert [*map(shop.calls, keys)] == [["slow", "slow.r1"], ["slow"]]


def test_holders_of_one_quantity_all_get_to_overwrite_it(shop):
    for _ in range(3):
        shop.order("+q slow q")
    assert shop.finish() == {"q": 6}


def test_a_victim_that_tries_again_lets_the_other_flow_go_first(shop):
    keys = shop.order("a slow b or a slow b"), shop.order("b slow a or b slow a")
    assert shop.finish() == {"a": 2, "b": 2}
    assert [*map(shop.calls, keys)] == [["slow"], ["slow", "slow.2"]]


def test_a_victim_whose_fallback_aborts_lets_another_member_try(shop):
    keys = shop.order("a 1 slow b or c", "start"), shop.order("b 1 slow a or abort", "start")
    shop.finish()
    assert {*map(shop.end, keys)} == {"COMMITTED"}


@pytest.mark.parametrize("flow", ["sql", "start"])
def test_the_pause_of_a_wounded_flow_ends_before_its_timeout(shop, monkeypatch, flow):
    monkeypatch.setattr(TABLES, "frees_rows_in_outages", True)
    for words in ("z slow", "4000 A", "6000 A"):
        shop.order(words)
    wounded = shop.order("insert charge A z!5", flow, then_ms=6_300)
    shop.finish()
    assert shop.end(wounded) == "COMMITTED"


def test_a_victim_that_cannot_rewind_aborts_if_it_has_a_caller(shop):
    victim, _ = shop.order("a 1 slow b"), shop.order("b 1 slow a", "start")
    assert shop.finish() == {"a": 1, "b": 1}
    assert shop.end(victim) == "E_HELD"
    assert "deadlock" in shop.stored(victim).decided.message


@pytest.mark.parametrize(("fallback", "end"), [("", "E_HELD"), (" or c", "COMMITTED")])
@pytest.mark.parametrize("ring", ["ab", "aBd"])
def test_started_work_that_cannot_rewind_aborts_unless_another_gives_way(shop, ring, fallback, end):
    *older, youngest = [
        shop.order(f"{key} 1 slow {ring[n - 1]}{fallback * (n == 0)}", "start")
        for n, key in enumerate(ring)
    ]
    Callee.is_slow = False
    shop.run_for(4_000)
    assert ({*map(shop.end, older)}, shop.end(youngest)) == ({"COMMITTED"}, end)
    shop.finish()
    assert not shop.parkings()


@pytest.mark.parametrize(
    ("flow", "end", "charges", "parkings"),
    [("follow", "E_HELD", 5, []), ("start", "COMMITTED", 6, ["E_HELD"])],
)
def test_the_fifth_charge_ends_the_immediate_reruns(shop, flow, end, charges, parkings):
    """Each rival holds one of the victim's keys from before a wait, and so never gives way."""
    for number in range(5):
        shop.order(f"k{number} 1 gate{number} a", "start")
    victim = shop.order("a charge k0 k1 k2 k3 k4", flow)
    for number in range(5):
        with patch.object(Callee, "open_gate", f"gate{number}"):
            shop.run_for(2_500)
    shop.finish()
    assert (shop.end(victim), len(shop.calls(victim)), shop.parkings()) == (end, charges, parkings)


@pytest.mark.parametrize("crashes", [False, True])
def test_the_fifth_charge_parks_a_victim_that_has_waited(shop, crashes):
    for number in range(5):
        shop.order(f"k{number} 1 gate{number} a", "start")
    victim = shop.order("1 a charge k0 k1 k2 k3 k4")
    for number in range(5):
        with patch.object(Callee, "open_gate", f"gate{number}"):
            shop.run_for(2_500)
    if crashes:
        shop.kill("*", power=True)
    shop.run_for(70_000)
    assert (shop.end(victim), len(shop.calls(victim))) == ("open", 5)
    assert {*shop.parkings()} == {"E_FINGERPRINT"}
    assert shop.stores.read_state("left")["a"] == 5
    shop.retry(victim)
    assert (shop.finish()["a"], len(shop.calls(victim))) == (6, 6)


@pytest.mark.parametrize(
    ("words", "wait_ms", "charges"), [("a", 2_000, 1), ("a or b", 9_000, 1), ("a", 20_000, 2)]
)
def test_a_short_wait_keeps_a_database_transaction(shop, words, wait_ms, charges):
    shop.order("a 1 slow")
    waiter = shop.order(f"insert charge {words}", "sql", then_ms=wait_ms)
    shop.finish()
    assert (shop.end(waiter), len(shop.calls(waiter))) == ("COMMITTED", charges)


@pytest.mark.parametrize("role", ["*", "left", "log", "shard-0"])
def test_a_chain_of_waiters_outlasts_a_crash(shop, role):
    for words in ("a 1 slow", "b charge a", "c charge b"):
        shop.order(words)
    shop.kill(role, power=True)
    shop.run_for()
    assert shop.finish() == {"a": 2, "b": 2, "c": 1}


def test_all_holders_share_their_inquiries(shop):
    keys = [f"k{number}" for number in range(9)]
    for words in (*(f"{key} 1 slow" for key in keys), *keys):
        shop.order(words, "start", then_ms=50)
    shop.run_for(1_000)
    before = len(shop.trace)
    shop.run_for(1_000)
    assert sum(what == "inquire" for _, what, _ in shop.trace[before:]) <= 25


@pytest.mark.slow
def test_a_crowd_of_transfers_commits_with_few_charges(shop):
    pairs = [random.Random(number).sample("abcdefghij", 2) for number in range(100)]
    keys = [shop.order(" charge ".join(pair), "start", then_ms=0) for pair in pairs]
    assert shop.finish() == Counter(key for pair in pairs for key in pair)
    charges = [len(shop.calls(key)) for key in keys]
    assert sum(charges) < 200
    assert max(charges) <= 5


@pytest.mark.slow
def test_a_waiter_gives_up_the_connection_that_its_holder_needs(monkeypatch):
    with monkeypatch.context() as planted:
        planted.setattr(holders, "Holder", lambda *fields: Holder(*fields[:4]))
        runs = map(generated_sql.simulator().run, range(920_606, 922_606))
        run = next(one for one in runs if "left to a timeout" in str(one.violation))
    assert generated_sql.simulator().run(run.seed).violation is None


def test_a_flow_that_has_rewound_still_replaces_a_call_after_a_crash(shop):
    shop.order("a slow b")
    victim = shop.order("b slow a insert charge broken", "sql")
    with patch.object(BROKEN, "is_broken", new=True):
        Callee.is_slow = False
        shop.run_for(5_000)
        shop.kill("*", power=True)
        shop.run_for(5_000)
    assert shop.finish() == {"a": 2, "b": 2}
    assert shop.calls(victim) == ["slow", "slow.r1", "charge", "broken", "charge.r1", "broken.r1"]


def test_a_waiter_gives_up_at_once_the_lock_that_its_holder_needs(shop):
    waiter = shop.order("700 Z insert charge a", "sql")
    holder = shop.order("a 1 gate Z", then_ms=700)
    with patch.object(Callee, "open_gate", "gate"):
        shop.run_for(3_500)
    assert (shop.end(waiter), shop.end(holder)) == ("COMMITTED", "COMMITTED")
