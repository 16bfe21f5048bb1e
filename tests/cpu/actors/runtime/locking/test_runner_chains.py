"""Chains, waiters and claims at one serializable service."""

from __future__ import annotations

import random
from itertools import count, cycle, islice

import pytest
from msgspec.structs import replace

from raytx.actors.runtime.handlers import invocation
from raytx.actors.runtime.rounds.round_runner import run_round
from raytx.actors.runtime.steps.changes import decided_writes
from raytx.actors.runtime.steps.locks import CHAIN_MAX, SLICE_MS
from raytx.actors.runtime.steps.work import Work
from raytx.definitions.definition import decode_plain
from raytx.wire.messages import Caution, Committing, Status, first_execution
from unit.actors.runtime.locking.locking_rig import chained, rig_with
from unit.actors.scripted_services import (
    NOW_MS,
    Script,
    brief,
    commit,
    prepare,
    rollback,
    run_script,
    txn,
)


def conditions(reply) -> set[int]:
    return {int(transaction[-10:], 16) for transaction, _ in reply.after}


def test_a_step_runs_on_pending_writes_and_its_vote_names_the_last_writer() -> None:
    rig = rig_with("put a 0")
    votes = rig.replies(*(chained(number, "add a 1", "get a") for number in (1, 2, 3)))
    assert list(map(brief, votes)) == [(1, "yes", 1), (2, "yes", 2), (3, "yes", 3)]
    assert [list(vote.after) for vote in votes] == [
        [],
        [(txn(1), votes[0].ticket)],
        [(txn(2), votes[1].ticket)],
    ]
    assert rig.state == {"a": 0}
    assert rig.service.calls == 1 + 3


def test_a_write_follows_the_readers_since_the_last_writer() -> None:
    lines = ["get a", "put a 1", "get a", "get a", "put a 2"]
    votes = rig_with("put a 0").replies(*(chained(n, line) for n, line in enumerate(lines, 1)))
    assert list(map(conditions, votes)) == [set(), {1}, {2}, {2}, {2, 3, 4}]


@pytest.mark.parametrize(("first", "second"), [("put a/1 1", "scan a/"), ("scan a/", "put a/1 1")])
def test_a_scan_and_an_insert_into_its_range_form_a_chain(first, second) -> None:
    rig = rig_with("put z 0")
    votes = rig.replies(chained(1, first), chained(2, second), chained(3, "put b 1"))
    assert list(map(conditions, votes)) == [set(), {1}, set()]


def test_an_older_step_never_follows_a_younger_one() -> None:
    rig = rig_with("put a 0")
    rig.send(chained(2, "add a 1"))
    assert rig.send(chained(1, "add a 1")) == [(1, "waits", "a", 2)]


@pytest.mark.parametrize(("first", "second"), [(prepare, chained), (chained, prepare)])
def test_no_chain_includes_a_transaction_that_runs_alone(first, second) -> None:
    replies = rig_with("put a 0").send(first(1, "add a 1"), second(2, "add a 1"))
    assert replies == [(1, "yes"), (2, "waits", "a", 1)]


def test_shards_take_turns_with_whole_chains() -> None:
    rig = rig_with("put a 0")
    later = SLICE_MS + 1
    senders = {1: "b", 2: "a", 3: "b", 4: "a", later: "a"}
    works = [Work(chained(number, "add a 1"), shard) for number, shard in senders.items()]
    outcomes = run_round(rig.runner, rig.store, works, rig.retention, NOW_MS)
    granted = {brief(one.reply)[0] for one in outcomes if one.reply.status is Status.YES}
    assert granted == {2, 4}
    assert rig.send(commit(2), commit(4))[2:] == [(1, "yes"), (3, "yes")]


def test_a_rollback_reruns_the_steps_behind_it_under_new_tickets() -> None:
    rig = rig_with("put a 0")
    lines = [("add a 1",), ("add a 1", "get a", "put b 7"), ("get b",), ("get c",)]
    before = rig.replies(*(chained(number, *one) for number, one in enumerate(lines, 1)))
    _, *after = rig.replies(rollback(1))
    assert sorted(map(brief, after)) == [(2, "yes", 1), (3, "yes", 7)]
    assert min(vote.ticket for vote in after) > max(vote.ticket for vote in before)


def test_the_rollback_of_a_reader_only_removes_a_condition() -> None:
    rig = rig_with("put a 0")
    _, before = rig.replies(chained(1, "get a"), chained(2, "add a 1"))
    _, after = rig.replies(rollback(1))
    assert (after.ticket, conditions(after), rig.service.calls) == (before.ticket, set(), 3)


def test_a_wound_voids_nothing_without_the_consent_of_the_shard() -> None:
    rig = rig_with("put a 0")
    rig.send(chained(2, "add a 1"))
    rig.send(chained(1, "add a 5"))
    assert rig.send(commit(2)) == [(2, "ack"), (1, "yes")]


def test_a_commit_is_applied_only_after_the_entries_ahead_of_it() -> None:
    rig = rig_with("put a 0")
    rig.send(chained(1, "put a 1"), chained(2, "put a 2"))
    assert rig.send(commit(2)) == [(2, "working")]
    assert rig.state == {"a": 0}
    assert rig.send(commit(1)) == [(1, "ack"), (2, "ack")]
    assert rig.state == {"a": 2}
    rig.assert_nothing_held()


def test_a_commit_drops_the_entry_of_another_execution() -> None:
    rig = rig_with("put a 0")
    rig.send(chained(1, "put a 1"), chained(2, "get a"))
    assert rig.send(commit(1, execution=2, attempt=0)) == [(1, "ack"), (2, "yes", 0)]


def test_a_restarted_service_rebuilds_its_chains_and_reuses_no_ticket() -> None:
    rig = rig_with("put a 0")
    steps = [chained(n, "add a 1", "get a") for n in (1, 2)]
    before = rig.replies(*steps)
    rig.upgrade()
    assert rig.replies(*steps) == [replace(one, carried=None) for one in before]
    _, renewed = rig.replies(rollback(1))
    assert brief(renewed) == (2, "yes", 1)
    assert renewed.ticket > before[1].ticket


def test_a_snapshot_applies_decided_rows_in_the_order_of_their_chain() -> None:
    rig = rig_with("put a 0")
    rig.send(chained(1, "put b 1"), chained(1, "put a 1", step="t", position=1))
    rig.send(chained(2, "put a 2"))
    committing = {txn(number): Committing(txn(number), 1) for number in (1, 2)}
    assert (
        decode_plain(decided_writes(rig.runner.locks.rows(), committing, rig.store.value)["a"]) == 2
    )


def test_a_later_step_of_an_entry_reruns_the_entries_that_saw_its_earlier_step() -> None:
    rig = rig_with("put a 0")
    rig.send(chained(1, "add a 1"), chained(2, "get a"))
    replies = rig.send(chained(1, "add a 1", step="t", position=1))
    assert sorted(replies) == [(1, "yes"), (1, "yes"), (2, "yes", 2)]


def test_a_refusal_keeps_its_locks_and_its_conditions() -> None:
    rig = rig_with("put a 0")
    _, refusal, writer = rig.replies(
        chained(1, "del a"), chained(2, "need a"), chained(3, "put a 1")
    )
    assert refusal.code == "MISSING"
    assert conditions(refusal) == {1}
    assert conditions(writer) == {1, 2}


def test_the_ledger_keeps_no_result_that_rested_on_an_undecided_transaction() -> None:
    rig = rig_with("put a 0")
    rig.send(chained(1, "put a 41"), chained(2, "get a"))
    rig.send(rollback(2))
    assert rig.store.load([(txn(2), "s")])[txn(2), "s"].result == b""


@pytest.mark.parametrize("line", ["del a", "until a 0"])
@pytest.mark.usefixtures("prompt_interruptions")
def test_a_handler_that_fails_or_loops_on_pending_writes_is_doubted(line, monkeypatch) -> None:
    rig = rig_with("put a 0")
    events = []
    monkeypatch.setattr(invocation, "log_event", lambda name, **_: events.append(name))
    assert rig.send(chained(1, "del a"), chained(2, line)) == [(2, "doubted"), (1, "yes")]
    assert events == []
    assert rig.send(prepare(2, line, execution=2, caution=Caution.STRICT)) == [(2, "waits", "a", 1)]
    assert rig.send(rollback(1)) == [(1, "ack"), (2, "yes")]


@pytest.mark.parametrize(
    ("older", "expected"), [("del a", "doubted"), ("get a", "E_SERVICE_ERROR")]
)
def test_a_strict_step_is_doubted_only_if_an_earlier_result_has_changed(older, expected) -> None:
    rig = rig_with("put a 0", "put b 0")
    strict = {"caution": Caution.STRICT}
    rig.send(prepare(1, "put b 1"), prepare(3, "get a", **strict))
    rig.send(prepare(3, "get b", "del absent", step="t", position=1, **strict))
    rig.send(prepare(2, older))
    assert (3, expected) in rig.send(commit(1), commit(2))


@pytest.mark.parametrize(("is_speculative", "expected"), [(1, "doubted"), (0, "E_SERVICE_ERROR")])
def test_a_strict_step_that_waited_may_rest_on_another_services_vote(is_speculative, expected):
    rig = rig_with("put a 0")
    rig.send(prepare(1, "del a"))
    rig.send(prepare(2, "del a", caution=Caution.STRICT, is_speculative=bool(is_speculative)))
    assert (2, expected) in rig.send(commit(1))


@pytest.mark.parametrize("is_one_round", [False, True])
def test_an_error_on_a_value_that_an_earlier_step_derived_is_doubted(is_one_round) -> None:
    rig = rig_with("put a 0")
    rig.send(chained(1, "put a 5"))
    first = chained(2, "add a 1")
    second = chained(2, "add a x", step="t", position=1)
    if not is_one_round:
        rig.send(first)
    replies = rig.replies(first, second) if is_one_round else rig.replies(second)
    assert [one.status for one in replies if one.step == "t"] == [Status.DOUBTED]


def test_an_error_caused_by_a_speculative_request_is_doubted() -> None:
    assert rig_with("put a 0").send(chained(1, "del b", is_speculative=True)) == [(1, "doubted")]


def test_chains_are_limited_and_shrink_for_entries_that_keep_running_again() -> None:
    rig = rig_with("put a 0")
    replies = rig.send(*(chained(number, "add a 1") for number in range(1, CHAIN_MAX + 2)))
    assert [one[0] for one in replies if one[1] == "waits"] == [CHAIN_MAX + 1]
    assert sum(one[1] == "yes" for one in rig.send(rollback(1))) == CHAIN_MAX // 4


def test_a_waiter_behind_a_slow_transaction_delays_only_steps_that_need_that_key() -> None:
    rig = rig_with("put z 0")
    rig.send(prepare(1, "put lamp 1"), chained(2, "put lamp 2", "put desk 2"))
    replies = rig.send(chained(3, "put desk 3"), chained(4, "put lamp 4"))
    assert replies == [(3, "yes"), (4, "waits", "lamp", 2)]


@pytest.mark.parametrize("young", ["get {}", "put {} 1"])
@pytest.mark.parametrize(("keys", "rounds_max"), [("a", 2), ("ab", 30), ("abc", 45)])
def test_a_steady_stream_of_younger_steps_does_not_starve_a_writer(young, keys, rounds_max) -> None:
    """Each key is taken again before it is released, so that the keys are never free together."""
    rig = rig_with("put z 0")
    numbers = count(4)
    locks = rig.runner.locks
    # An older waiter that is blocked on another key makes no difference.
    rig.send(prepare(1, "put other 1"), prepare(2, "put other 2"))
    rig.send(*(prepare(next(numbers), young.format(key)) for key in keys))
    assert rig.send(prepare(3, *(f"put {key} 3" for key in keys)))[0][1] == "waits"
    for key in islice(cycle(keys), rounds_max):
        holders = [int(entry.transaction[-10:], 16) for entry in locks.holders(key)]
        if locks.waiting < 6:
            rig.send(prepare(next(numbers), young.format(key)))
        if (3, "yes") in rig.send(*map(rollback, holders)):
            return
    pytest.fail("the writer still waits")


class Bank(dict):
    def scan(self, prefix, limit=None):
        return sorted(item for item in self.items() if item[0].startswith(prefix))[:limit]


@pytest.mark.parametrize("first_seed", range(0, 200, 50))
def test_random_chains_give_the_results_of_a_serial_run_and_always_end(first_seed) -> None:
    verbs = ["get {}", "add {} 1", "put {} 5", "need {}", "scan x", "first x", "len"]
    for seed in range(first_seed, first_seed + 50):
        rng = random.Random(seed)
        rig = rig_with("put x1 0")
        serial = Bank(x1=0)
        scripts = {
            number: [one.format(rng.choice(["x0", "x1", "y"])) for one in rng.sample(verbs, 2)]
            for number in rng.sample(range(1, 13), 12)
        }
        unsent = list(scripts)
        votes = {}
        while unsent or votes:
            ready = [n for n, vote in votes.items() if not rig.runner.locks.entries[txn(n)].ahead]
            ready = [number for number in ready if votes[number].lock is None]
            if unsent and rng.random() < 0.6:
                number = unsent.pop()
                command = rng.choice([chained, chained, prepare])(number, *scripts[number])
            elif rng.random() < 0.8 and (ready or not unsent):
                assert ready, seed
                number = rng.choice(ready)
                before = Bank(serial)
                vote = votes.pop(number)
                due = run_script(serial, Script(lines=scripts[number]))
                assert brief(vote)[2:] == tuple(getattr(due, "values", ())), seed
                command = rollback(number) if vote.code else commit(number)
                serial = before if vote.code else serial
            elif votes:
                del votes[number := rng.choice(list(votes))]
                command = rollback(number)
            else:
                continue
            votes |= {brief(r)[0]: r for r in rig.replies(command) if r.status is not Status.ACK}
        assert rig.state == serial, seed
        rig.assert_nothing_held()


def test_a_restarted_service_reruns_the_stored_steps_of_a_voided_entry() -> None:
    number = first_execution(1)
    rig = rig_with("put a 0")
    second = {"step": "t", "position": 1, "execution": number}
    steps = chained(2, "add a 10", execution=number), chained(2, "add a 100", "get a", **second)
    rig.send(chained(1, "add a 1"), *steps)
    rig.upgrade()
    rig.send(rollback(1))
    rows = [(one.row.step, one.execution, one.position) for one in rig.store.lock_rows()]
    assert rows == [("s", number, 0), ("t", number, 1)]
    assert rig.send(*steps) == [(2, "yes"), (2, "yes", 110)]
    rig.send(commit(2, execution=number))
    assert rig.state == {"a": 110}
    assert rig.ledger(2) == {"s": "COMMITTED", "t": "COMMITTED"}


def test_a_step_that_cannot_run_is_refused_and_holds_nothing() -> None:
    rig = rig_with("put a 0")
    (reply,) = rig.replies(chained(1, operation="missing"))
    assert reply.status == Status.NO
    assert reply.code[:2] == "E_"
    assert "missing" in reply.message
    rig.assert_nothing_held()


def test_a_strict_scan_waits_for_a_pending_write_instead_of_seeing_it() -> None:
    rig = rig_with("put a/1 0")
    rig.send(chained(1, "put a/1 5"))
    strict = prepare(2, "scan a/", "add a x", caution=Caution.STRICT)
    assert rig.send(strict) == [(2, "waits", "a/1", 1)]
