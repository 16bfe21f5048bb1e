"""Takes and adds at one service: they commute with each other, and never oversell."""

import pytest

from raytx import Refused, State, TooLittle
from raytx.actors.runtime.handler_state.quantities import with_lock
from raytx.actors.runtime.handler_state.state import decode_value
from raytx.actors.runtime.steps.changes import decided_writes
from raytx.testing import ServiceBench
from raytx.testing.benches import PlainState
from raytx.wire.messages import Caution, Committing, first_execution
from unit.actors.runtime.locking.locking_stories import takes_and_adds_commute_and_survive_a_restart
from unit.actors.scripted_services import Script, Seen, Vault, commit, prepare, rollback, txn


def chained(number, *lines, **more):
    return prepare(number, *lines, caution=Caution.NONE, **more)


def test_takes_and_adds_commute_and_survive_a_restart(any_rig):
    takes_and_adds_commute_and_survive_a_restart(any_rig)


@pytest.mark.parametrize("other", ["get q", "put q 1", "del q", "scan q"])
@pytest.mark.parametrize("change", ["take q 1", "give q 1"])
def test_a_change_and_a_read_or_write_wait_for_each_other_and_form_no_chain(rig, change, other):
    rig.seed("put q 10")
    assert rig.send(chained(1, change), chained(2, other))[1] == (2, "waits", "q", 1)
    assert rig.send(rollback(1))[1][:2] == (2, "yes")
    assert rig.send(chained(3, change)) == [(3, "waits", "q", 2)]


def test_an_add_to_an_absent_key_conflicts_with_scans_but_not_to_a_present_one(rig):
    rig.seed("put q 1")
    assert rig.send(prepare(1, "give q 1"), prepare(2, "len")) == [(1, "yes"), (2, "yes", 1)]
    assert rig.send(chained(3, "give r 1")) == [(3, "waits", "r", 2)]
    assert rig.send(commit(2))[1] == (3, "yes")
    assert rig.send(chained(4, "scan r")) == [(4, "waits", "r", 3)]


def test_a_take_that_does_not_fit_waits_for_the_exact_answer(rig):
    rig.seed("put q 4")
    assert rig.send(prepare(1, "take q 3"), prepare(2, "take q 2"))[1] == (2, "waits", "q", 1)
    assert rig.send(rollback(1))[1] == (2, "yes")
    assert rig.send(prepare(3, "take q 3")) == [(3, "waits", "q", 2)]
    refusal = rig.replies(commit(2))[1]
    assert refusal.code == "E_TOO_LITTLE"
    assert refusal.message == "key 'q' has fewer than 3 available"
    assert rig.send(prepare(4, "give q 9")) == [(4, "waits", "q", 3)]


def test_a_take_counts_its_own_takes_but_no_uncommitted_add_of_others(rig):
    rig.seed("put q 4")
    assert rig.send(prepare(1, "take q 3", "take q 2")) == [(1, "E_TOO_LITTLE")]
    rig.send(rollback(1), prepare(2, "take q 3"))
    assert rig.send(prepare(2, "take q 2", step="t", position=1)) == [(2, "E_TOO_LITTLE")]
    rig.send(rollback(2), prepare(3, "give q 9"))
    assert rig.send(prepare(4, "take q 5")) == [(4, "waits", "q", 3)]


def test_a_take_of_its_own_add_leaves_the_stock_to_others(rig):
    rig.seed("put q 4")
    assert rig.send(prepare(1, "give q 9", "take q 9")) == [(1, "yes")]
    assert rig.send(prepare(2, "take q 4")) == [(2, "yes")]


def test_a_handler_reads_its_own_changes(rig):
    rig.seed("put q 10", "put r 1")
    lines = "take q 3", "give s 2", "get q", "scan", "len", "put r 5", "take r 2", "give t 1"
    assert rig.send(prepare(1, *lines)) == [(1, "yes", 7, {"q": 7, "r": 1, "s": 2}, 3)]
    later = prepare(1, "give q 1", "get q", "get r", "add s 1", "del t", step="t", position=1)
    assert rig.send(later) == [(1, "yes", 8, 3)]
    rig.restart()
    rig.send(commit(1))
    assert rig.state == {"q": 8, "r": 3, "s": 3}


def test_a_refused_step_keeps_its_reads_and_bounds_but_changes_nothing(rig):
    rig.seed("put q 4")
    steps = prepare(1, "take q 3", "need a"), prepare(1, "put b 1", step="t", position=1)
    assert rig.send(*steps) == [(1, "MISSING"), (1, "yes")]
    assert rig.send(prepare(2, "put a 1")) == [(2, "waits", "a", 1)]
    assert rig.send(prepare(3, "take q 2")) == [(3, "waits", "q", 1)]
    rig.send(commit(1, "t"))
    assert rig.state == {"q": 4, "b": 1}
    assert rig.ledger(1) == {"s": "REFUSED", "t": "COMMITTED"}


def test_a_waiting_reader_is_not_starved_by_later_takes(rig):
    rig.seed("put q 10")
    assert rig.send(prepare(1, "take q 1"), prepare(2, "get q"), prepare(3, "take q 1"))[1:] == [
        (2, "waits", "q", 1),
        (3, "waits", "q", 2),
    ]


def test_an_older_reader_wounds_every_younger_taker(rig):
    rig.seed("put q 10")
    rig.send(prepare(2, "take q 1"), prepare(3, "give q 1"))
    rig.send(prepare(1, "get q"))
    assert {one.transaction for one in rig.runner.contests.new_wounds({})} == {txn(2), txn(3)}


def test_the_execution_after_a_crash_of_the_shard_inherits_the_takes(rig):
    rig.seed("put q 4")
    rig.send(prepare(1, "take q 3", execution=first_execution(1)))
    rig.send(prepare(1, "get a", step="t", execution=first_execution(2)))
    rig.restart()
    assert rig.send(prepare(2, "take q 2")) == [(2, "waits", "q", 1)]
    again = prepare(1, "take q 3", position=1, execution=first_execution(2))
    assert rig.send(again) == [(1, "yes")]
    rig.send(commit(1, execution=first_execution(2)))
    assert rig.state == {"q": 1}


def test_a_snapshot_applies_the_decided_amounts_once(rig):
    rig.seed("put q 10")
    rig.send(prepare(1, "take q 3"), prepare(2, "give q 1"), prepare(3, "take q 5"))
    committing = {txn(number): Committing(txn(number), 1) for number in (1, 2)}
    writes = decided_writes(rig.runner.locks.rows(), committing, rig.store.value)
    assert decode_value(writes["q"]) == 8


def test_a_quantity_may_outgrow_64_bits(rig):
    rig.seed(f"give q {2**63 - 1}")
    for number in (1, 2):
        rig.send(prepare(number, f"give q {2**63 - 1}"))
        rig.send(commit(number))
    assert rig.state == {"q": 3 * (2**63 - 1)}


class Changer(Vault):
    call = ()

    def transact_change(self, state: State, request: Script) -> Seen:
        method, *arguments = self.call
        state["touched"] = True
        getattr(state, method)(*arguments)
        return Seen(values=[])


@pytest.mark.parametrize("method", ["take", "add"])
@pytest.mark.parametrize(
    ("key", "amount", "error", "problem"),
    [
        ("q", -1, ValueError, "negative"),
        ("q", 2**63, ValueError, "at most"),
        ("q", 1.0, TypeError, "not float"),
        ("q", True, TypeError, "not bool"),
        ("q", "1", TypeError, "not str"),
        ("text", 1, TypeError, "value must be an int, not str"),
        ("flag", 1, TypeError, "value must be an int, not bool"),
        ("none", 1, TypeError, "value must be an int, not NoneType"),
    ],
)
def test_bad_input_names_the_key_and_changes_nothing(method, key, amount, error, problem):
    bench = ServiceBench(Changer())
    before = {"q": 5, "text": "5", "flag": True, "none": None}
    bench.state.update(before)
    bench.service.call = method, key, amount
    with pytest.raises(error, match=f"state.{method}..{key}.*{problem}"):
        bench.done("t", "change", {"lines": []})
    with pytest.raises(error, match=f"state.{method}..{key}.*{problem}"):
        getattr(bench.state, method)(key, amount)
    assert dict(bench.state) == before


def test_the_bench_runs_quantities_like_a_service():
    bench = ServiceBench(Vault())
    bench.state.add("q", 3)
    for name in "ab":
        assert bench.prepare(name, "run", {"lines": ["take q 1"]}) == Seen(values=[])
    for name in "ab":
        bench.commit(name, "run")
    refused = Refused("E_TOO_LITTLE", "key 'q' has fewer than 2 available")
    assert bench.done("c", "run", {"lines": ["take q 2"]}) == refused


def test_too_little_describes_the_shortage():
    with pytest.raises(TooLittle) as caught:
        PlainState().take("tea", 1)
    assert caught.value.key == "tea"
    assert caught.value.needed == 1
    assert caught.value.value == 0
    assert str(TooLittle("tea", 2, 4, 3)) == "key 'tea' has fewer than 2 available (3 are held)"


@pytest.mark.parametrize("line", ["take q -1", "give q -1", f"give q {2**63}"])
def test_an_impossible_amount_fails_its_step_at_once(rig, line):
    (reply,) = rig.replies(prepare(1, "put a 1", line))
    assert reply.status.name == "NO"
    assert reply.code == "E_INVALID_INPUT"
    assert rig.state == {}
    assert "('q', ...)" in reply.message


def test_an_oversized_step_counts_each_quantity_once(rig, monkeypatch):
    monkeypatch.setattr("raytx.actors.runtime.locking.keys_used.LOCK_ROW_BYTES_MAX", 100)
    monkeypatch.setattr("raytx.actors.runtime.locking.keys_used.CARRIED_BYTES_MAX", 100)
    (reply,) = rig.replies(prepare(1, *(f"take {n:0200} 1 -1" for n in range(20))))
    assert "its 20 keys" in reply.message


@pytest.mark.parametrize("floor", [1.5, "0", False, 2**63, -(2**63)])
def test_a_bad_floor_names_the_key_and_changes_nothing(floor):
    class Borrower(Vault):
        def transact_borrow(self, state: State, request: Script) -> Seen:
            state["touched"] = True
            state.take("q", 1, floor=floor)
            return Seen(values=[])

    bench = ServiceBench(Borrower())
    with pytest.raises((TypeError, ValueError), match=r"state.take\('q'.*`floor` must be"):
        bench.done("t", "borrow", {"lines": []})
    with pytest.raises((TypeError, ValueError), match=r"state.take\('q'.*`floor` must be"):
        bench.state.take("q", 1, floor=floor)
    assert dict(bench.state) == {}


def test_a_query_lists_the_holds_and_a_step_cannot():
    bench = ServiceBench(Vault())
    for name, lines in (("b", ["take q 2 -9", "put seat 1"]), ("a", ["take q 1 -9", "give r 1"])):
        bench.prepare(name, "run", {"lines": lines})
        bench.hold(name)
    takes = [["q", 1, "a"], ["q", 2, "b"]]
    seen = bench.query("run", {"lines": ["holds", "holds q", "held q"]})
    assert seen.values == [[*takes, ["seat", 1, "b"]], takes, 3]
    with pytest.raises(RuntimeError, match="only in a query"):
        bench.prepare("c", "run", {"lines": ["holds"]})


def test_the_args_of_too_little_include_the_value_and_so_read_the_key():
    reads = []
    error = with_lock(TooLittle("tea", 2, 4, 3), lambda: reads.append("tea"))
    assert "4" not in f"{error} {error!r}"
    assert reads == []
    assert error.args == ("tea", 2, 4, 3)
    assert reads == ["tea"]
