"""The rules for locking steps at one service, with the real store but without an actor."""

from __future__ import annotations

from contextlib import closing

import pytest
from msgspec.structs import replace

from conformance.engines import SqliteEngine
from raytx.actors.runtime.locking.runner import SerializableRunner
from raytx.actors.runtime.migrations.migrator import _decisions
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.under_test.fault_injection import FaultyService
from raytx.actors.service import NotYet, Refused
from raytx.definitions.settings import FaultSettings
from raytx.errors import DefiniteError, ErrorCode
from raytx.limits import LOCK_KEYS_MAX, LOCK_ROW_BYTES_MAX
from raytx.storage.tables import ServiceChanges, StoreFullError
from raytx.testing.benches import ServiceBench
from raytx.wire.messages import Caution, Committing, Inquiry, Position, first_execution
from raytx.wire.statuses import OwnLockWait
from unit.actors.runtime.locking.locking_rig import LockingRig
from unit.actors.runtime.locking.locking_stories import (
    locks_survive_a_restart_and_a_commit_runs_no_handler,
)
from unit.actors.scripted_services import (
    NOW_MS,
    Stack,
    Vault,
    brief,
    commit,
    prepare,
    rollback,
    txn,
)


def test_locks_survive_a_restart_and_a_commit_runs_no_handler(any_rig):
    locks_survive_a_restart_and_a_commit_runs_no_handler(any_rig)


@pytest.mark.parametrize(
    ("held", "wanted", "key"),
    [
        ("get a", "get a", ""),
        ("get a", "put a 2", "a"),
        ("put a 2", "get a", "a"),
        ("put a 2", "put a 3", "a"),
        ("get absent", "put absent 1", "absent"),
        ("put new 1", "put other 1", ""),
        ("put new 1", "del a", ""),
        ("put new 1", "len", "new"),
        ("del a", "len", "a"),
        ("len", "put new 1", "new"),
        ("del a", "scan z", ""),
        ("scan z", "del a", ""),
        ("scan z", "put z1 1", "z1"),
        ("put z1 1", "scan z", "z1"),
        ("first a", "put a1 1", ""),
        ("put a1 1", "first a", ""),
        ("first z", "put z1 1", "z1"),
        ("del a", "first a", "a"),
        ("last a", "put a1 1", "a1"),
        ("put a1 1", "last a", "a1"),
        ("last a", "put b 1", ""),
        ("del a", "last a", "a"),
        ("last a a5", "put a5 1", ""),
        ("last a a5", "put a4 1", "a4"),
        ("last a a", "del a", ""),
        ("len", "len", ""),
        ("len", "put a 2", ""),
        ("scan a", "put a 2", "a"),
        ("put a 2", "scan a", "a"),
    ],
)
def test_steps_conflict_according_to_their_locks(rig, held, wanted, key) -> None:
    rig.seed("put a 1")
    first, second = rig.send(prepare(1, held), prepare(2, wanted))
    assert first[:2] == (1, "yes")
    assert second[:2] == (2, "yes") if key == "" else second == (2, "waits", key, 1)


def test_a_reverse_scan_locks_only_the_keys_that_it_has_passed(rig) -> None:
    rig.seed("put a5 1")
    replies = rig.send(prepare(1, "last a"), prepare(2, "put a4 1"), prepare(3, "put a6 1"))
    assert [reply[1] for reply in replies] == ["yes", "yes", "waits"]


def test_a_migration_keeps_the_decided_part_of_a_chain(rig) -> None:
    """The first transaction has aborted, the next two have committed, and the rest are open."""
    lines = ["get a", "add a 1", "add a 10", "add a 100", "add a 1000"]
    for number, line in enumerate(lines, 1):
        assert rig.send(prepare(number, line, caution=Caution.NONE))[0][1] == "yes"
    rig.upgrade()
    inquiries = list(rig.runner.still_open(rig.runner.open_keys(10)).values())
    position = Position(1, "", [Committing(txn(3), 1), Committing(txn(2), 1)])
    rig.replies(*_decisions(inquiries, position, {}))
    assert rig.state == {"a": 11}
    assert [rig.ledger(n) for n in (1, 2, 4)] == [{}, {"s": "COMMITTED"}, {}]
    rig.assert_nothing_held()


def test_a_step_that_scans_and_inserts_excludes_other_inserts(rig) -> None:
    assert rig.send(prepare(1, "len", "put a 1"), prepare(2, "put b 1"))[1] == (2, "waits", "b", 1)


def test_the_reads_of_a_strict_step_take_exclusive_locks(rig) -> None:
    replies = rig.send(prepare(1, "get a", caution=Caution.STRICT), prepare(2, "get a"))
    assert replies == [(1, "yes", None), (2, "waits", "a", 1)]


@pytest.mark.parametrize(("line", "code"), [("need a", "MISSING"), ("del a", "E_SERVICE_ERROR")])
def test_a_strict_step_waits_instead_of_failing_on_pending_writes(rig, line, code) -> None:
    strict = {"caution": Caution.STRICT}
    assert rig.send(prepare(1, "put a 1"), prepare(2, line, **strict))[1] == (2, "waits", "a", 1)
    assert rig.send(commit(1)) == [(1, "ack"), (2, "yes")]
    rig.send(rollback(2), prepare(3, "del a"), prepare(4, "put b 1", line, **strict))
    assert rig.send(commit(3)) == [(3, "ack"), (4, code)]
    rig.send(rollback(4))
    assert rig.state == {}
    assert rig.ledger(4) == {"s": "ROLLED_BACK"}
    rig.assert_nothing_held()


def test_waiting_steps_run_oldest_first_and_each_handler_runs_twice(rig) -> None:
    rig.seed("put a 0")
    for number in (3, 5, 1, 4, 2):
        rig.send(prepare(number, "get a", "add a 1"))
    for holder, then, seen in [(3, 1, 1), (1, 2, 2), (2, 4, 3), (4, 5, 4)]:
        assert rig.send(commit(holder)) == [(holder, "ack"), (then, "yes", seen)]
    assert rig.service.calls == 1 + 1 + 2 * 4


def test_a_reader_queues_behind_an_older_writer(rig) -> None:
    rig.seed("put a 1")
    replies = rig.send(prepare(2, "get a"), prepare(3, "put a 3"), prepare(4, "get a"))
    assert replies[1:] == [(3, "waits", "a", 2), (4, "waits", "a", 3)]
    assert rig.send(prepare(1, "get a")) == [(1, "yes", 1)]
    assert rig.send(rollback(1), rollback(2)) == [(1, "ack"), (2, "ack"), (3, "yes")]
    assert rig.send(commit(3)) == [(3, "ack"), (4, "yes", 3)]


def test_a_holder_upgrades_its_lock_ahead_of_a_waiter(rig) -> None:
    rig.send(prepare(2, "get a"))
    assert rig.send(prepare(1, "put a 1")) == [(1, "waits", "a", 2)]
    assert rig.send(prepare(2, "put a 2", step="t", position=1)) == [(2, "yes")]


def test_waiting_and_new_steps_run_by_age_after_the_commits_of_their_round(rig) -> None:
    rig.send(prepare(1, "put a 1"), prepare(2, "put b 1"))
    rig.send(prepare(3, "add a 1", "add b 1"))
    assert rig.send(prepare(4, "add b 1"), commit(1), commit(2)) == [
        (1, "ack"),
        (2, "ack"),
        (4, "waits", "b", 3),
        (3, "yes"),
    ]


def test_a_retry_gets_the_stored_vote_without_running_the_handler(rig) -> None:
    rig.send(prepare(1, "put a 1"), prepare(2, "get a"))
    again = rig.send(prepare(1, "put a 1", attempt=2), prepare(2, "get a", attempt=2))
    assert again == [(1, "yes"), (2, "waits", "a", 1)]
    assert rig.service.calls == 2
    assert rig.send(prepare(1, "put a 2")) == [(1, "E_FINGERPRINT")]
    assert rig.replies(commit(1))[1].attempt == 2
    assert rig.send(prepare(1, "put a 1")) == [(1, "yes")]
    assert rig.runner.locks.rows_of(txn(1)) == {}


def test_only_younger_holders_are_wounded_but_all_holders_get_an_inquiry(rig) -> None:
    rig.send(prepare(1, "get a"), prepare(3, "get a", execution=7), prepare(4, "get b"))
    rig.send(prepare(2, "put a 1"), prepare(5, "put a 1"))
    contests = rig.runner.contests
    epochs = rig.runner.fence.epochs
    wound = Inquiry(txn(3), "s", epoch=1, execution=7, wound=True, key="a", is_contested=True)
    assert contests.new_wounds(epochs) == [wound]
    assert contests.new_wounds(epochs) == []
    assert contests.repeated(epochs) == [
        Inquiry(txn(1), "s", epoch=1, execution=1, key="a", is_contested=True),
        wound,
    ]
    assert contests.waits(1) == [
        OwnLockWait(transaction=txn(2), step="s", key="a", holder=txn(1), since_ms=NOW_MS)
    ]


def test_a_key_is_reported_shortened_and_without_secrets(rig) -> None:
    key = "tok_4242abcd/" + "x" * 1_000
    rig.send(prepare(2, f"put {key} 1"))
    ((_, _, shown, _),) = rig.send(prepare(1, f"get {key}"))
    assert "4242" not in shown
    assert len(shown) == 256
    assert rig.runner.contests.new_wounds({})[0].key == rig.runner.contests.waits(1)[0].key == shown


def test_a_new_execution_replaces_the_whole_entry(rig) -> None:
    rig.send(prepare(1, "put a 1"), prepare(1, "put b 1", step="old", position=1))
    assert rig.send(prepare(1, "get a", "put c 1", execution=2)) == [(1, "yes", None)]
    assert rig.send(prepare(1, "put a 1")) == [(1, "E_LATE_PREPARE")]
    assert rig.send(prepare(3, "get b")) == [(3, "yes", None)]
    assert rig.send(commit(1, execution=2)) == [(1, "ack")]
    assert rig.state == {"c": 1}
    assert rig.ledger(1) == {"s": "COMMITTED"}


@pytest.mark.parametrize("restarts", [False, True])
def test_after_a_shards_crash_the_new_execution_keeps_the_locks_but_not_the_writes(
    rig, restarts
) -> None:
    old = {"execution": first_execution(1)}
    new = {"execution": first_execution(2)}
    rig.send(prepare(1, "put a 1", **old), prepare(1, "put b 1", step="t", position=1, **old))
    assert rig.send(prepare(1, "get a", "get b", "put c 1", **new)) == [(1, "yes", None, None)]
    if restarts:
        rig.restart()
    assert rig.send(prepare(0, "get b")) == [(0, "waits", "b", 1)]
    assert rig.send(commit(1, **new)) == [(1, "ack"), (0, "yes", None)]
    assert rig.state == {"c": 1}
    assert rig.ledger(1) == {"s": "COMMITTED"}


def test_a_restart_affects_no_later_execution_and_leaves_no_tombstone(rig) -> None:
    rig.send(prepare(1, "put a 1"), prepare(2, "get a"))
    assert rig.send(rollback(2, execution=1)) == [(2, "ack")]
    assert rig.runner.locks.holding == 1
    assert rig.runner.locks.waiting == 0
    assert rig.ledger(2) == {}
    rig.send(prepare(2, "get a", "put b 2", execution=2))
    assert rig.send(prepare(2, "get a")) == [(2, "E_LATE_PREPARE")]
    assert rig.send(rollback(2, execution=1), commit(1))[2] == (2, "yes", 1)
    assert rig.send(commit(2, execution=2), rollback(2, execution=1)) == [(2, "ack")] * 2
    assert rig.state == {"a": 1, "b": 2}


def test_a_step_runs_only_after_the_earlier_steps_of_its_entry(rig) -> None:
    first = prepare(1, "put a 1")
    second = prepare(1, "get a", step="t", position=1)
    assert rig.send(second) == [(1, "working")]
    rig.assert_nothing_held()
    assert rig.send(first, second) == [(1, "yes"), (1, "yes", 1)]


@pytest.mark.parametrize("final", [rollback(1), rollback(1, execution=0)])
def test_a_final_rollback_refuses_late_prepares(rig, final) -> None:
    rig.send(prepare(1, "put a 1", step="t", execution=5))
    assert rig.send(final) == [(1, "ack")]
    late = rig.send(
        prepare(1, "put a 1", execution=6), prepare(1, "put a 1", step="t", execution=6)
    )
    assert late == [(1, "E_LATE_PREPARE")] * 2
    rig.assert_nothing_held()


def test_only_the_shards_rollback_writes_a_tombstone_not_a_late_inquiry_answer(rig) -> None:
    rig.send(prepare(1, "put a 1"))
    answer = replace(rollback(1), attempt=0, operation="")
    assert rig.send(rollback(1, execution=1), answer) == [(1, "ack")] * 2
    assert rig.ledger(1) == {}
    rig.send(rollback(1))
    with closing(rig.engine.read_service()) as reader:
        assert [(row.operation, row.state) for row in reader.rows()] == [("run", "ROLLED_BACK")]


def test_a_message_that_contradicts_the_ledger_changes_nothing(rig) -> None:
    rig.send(prepare(1, "put a 1"))
    assert rig.send(commit(1, execution=2), commit(1, "other")) == [(1, "E_VIOLATION")] * 2
    assert rig.send(commit(1), rollback(1)) == [(1, "ack"), (1, "E_VIOLATION")]
    assert rig.state == {"a": 1}
    assert rig.ledger(1) == {"s": "COMMITTED"}


def test_an_inquiry_answer_drops_orphaned_lock_rows_and_commits_decided_rows(rig) -> None:
    rig.send(prepare(1, "put b 1", step="orphan"))
    rig.send(prepare(1, "put a 2", execution=first_execution(1)))
    assert rig.send(commit(1, "orphan", execution=first_execution(1), attempt=0)) == [(1, "ack")]
    assert rig.state == {"a": 2}
    assert rig.ledger(1) == {"s": "COMMITTED"}
    rig.assert_nothing_held()


@pytest.mark.parametrize("answer", [rollback(1), commit(1, execution=2, attempt=0)])
def test_an_orphaned_lock_row_is_dropped_after_its_transaction_has_expired(rig, answer) -> None:
    rig.send(prepare(1, "put a 1"))
    rig.retention = Retention(NOW_MS + 2)
    assert rig.send(answer, prepare(1, "put a 1")) == [(1, "ack"), (1, "E_EXPIRED")]
    assert rig.state == {}
    assert rig.ledger(1) == {}
    rig.assert_nothing_held()


def test_a_waiting_step_from_a_fenced_shard_takes_no_lock(rig) -> None:
    rig.send(prepare(1, "put a 1"), prepare(2, "put a 2"))
    rig.send(prepare(3, "get a", epoch=2))
    assert rig.send(replace(commit(1), epoch=2)) == [(1, "ack"), (2, "E_FENCED"), (3, "yes", 1)]


def test_a_round_that_runs_again_on_a_full_disk_counts_once(rig, monkeypatch) -> None:
    rig.send(prepare(1, "add a 1"), prepare(2, "add a 1"), prepare(3, "put b 1"))
    rig.send(prepare(4, "get b"))
    tables = rig.store.tables

    def full(**_) -> None:
        monkeypatch.delattr(tables, "commit")
        raise StoreFullError("no room")

    monkeypatch.setattr(tables, "commit", full)
    monkeypatch.setattr(tables, "make_room", lambda _: True)
    replies = rig.send(commit(1), prepare(5, "put c 1"))
    assert replies == [(1, "ack"), (5, "E_DISK_FULL")]
    # The waiters are lost, so their shards resend them.
    assert rig.send(commit(3), prepare(4, "get b")) == [(3, "ack"), (4, "yes", 1)]
    assert rig.send(commit(4)) == [(4, "ack")]
    assert rig.state == {"a": 1, "b": 1}
    rig.assert_nothing_held()


def test_an_oversized_step_is_refused_without_affecting_other_steps(rig) -> None:
    most = [f"put k{number:05} 1" for number in range(LOCK_KEYS_MAX)]
    rig.seed(*most)
    rig.send(prepare(1, "put kz 1"))
    rig.send(commit(1))
    many, scanned, large, fine = rig.replies(
        prepare(2, *most, "get more"),
        prepare(3, "scan k"),
        prepare(4, "put a 1", f"fill big {LOCK_ROW_BYTES_MAX}"),
        prepare(5, "len"),
    )
    assert {many.code, scanned.code, large.code} == {ErrorCode.TOO_LARGE}
    assert "transact_run used more than 10000 keys, among them 'k09999'" in many.message
    assert "among them 'kz': give its scan a limit" in scanned.message
    assert "state['big'] is the largest" in large.message
    assert brief(fine) == (5, "yes", LOCK_KEYS_MAX + 1)
    assert rig.runner.locks.holding == 1


def test_a_damaged_lock_row_is_refused_and_audited() -> None:
    with closing(SqliteEngine()) as engine:
        rig = LockingRig(engine)
        rig.send(prepare(1, "put a 1"))
        tables = rig.store.tables
        (row,) = tables.lock_rows()
        tables.begin()
        tables.write(ServiceChanges(locked=[(*row[:4], row[4][:-1] + b"\2", row[5])]))
        tables.commit()
        with closing(engine.read_service()) as reader:
            assert f"lock row of {txn(1)} s is damaged" in reader.audit().violations[0]
        with pytest.raises(DefiniteError, match=f"lock row of {txn(1)} s is damaged"):
            rig.restart()
        rig.store.close()


def test_a_service_changes_its_kind_only_without_open_steps(rig) -> None:
    rig.send(prepare(1, "put a 1"))
    with pytest.raises(DefiniteError, match=f"now a Service, but step 's' of transaction {txn(1)}"):
        RoundRunner("shelf", Stack().bound, rig.store).check_kind()
    rig.send(commit(1))
    rig.runner = RoundRunner("shelf", Stack().bound, rig.store)
    rig.runner.check_kind()
    rig.send(commit(1), prepare(2, "x", execution=0))
    with pytest.raises(DefiniteError, match=r"now a SerializableService.*as a Service again"):
        SerializableRunner("shelf", rig.service.bound, rig.store).check_kind()
    rig.send(commit(2, execution=0))
    rig.restart()
    rig.runner.check_kind()
    assert rig.send(prepare(3, "get a", "get done")) == [(3, "yes", 1, ["x"])]


async def test_simulated_latency_comes_before_the_locks(rig) -> None:
    bound = FaultyService(rig.service.bound, FaultSettings(latency_ms=1), 1).bound
    runner = SerializableRunner("shelf", bound, rig.store)
    step = prepare(1, "put a 1")
    assert runner.run([Work(step, "shard")], Retention(), NOW_MS)[0].reply is None
    answer = await bound["run"].call_external(step, None)
    assert brief(runner.run([Work(step, "shard", answer)], Retention(), NOW_MS)[0].reply) == (
        1,
        "yes",
    )


def test_the_bench_buffers_writes_and_names_the_holder_of_a_lock() -> None:
    bench = ServiceBench(Vault())
    bench.state["a"] = 1
    assert bench.prepare("t1", "run", {"lines": ["add a 1", "get a"]}).values == [2]
    assert bench.query("run", {"lines": ["scan a"]}).values == [{"a": 1}]
    waits = bench.done("t2", "run", {"lines": ["get a", "need b"]})
    assert waits == NotYet("waits for a lock on 'a', which t1 holds")
    bench.commit("t1", "run")
    assert bench.done("t2", "run", {"lines": ["put c 1", "need b"]}) == Refused("MISSING")
    bench.prepare("t3", "run", {"lines": ["del a"]})
    assert "'a', which t3 holds" in bench.prepare("t4", "run", {"lines": ["len"]}).reason
    bench.rollback("t3", "run")
    assert dict(bench.state) == {"a": 2}
    states = {transaction: row.state for (transaction, _), row in bench.rows.items()}
    assert states == {"t1": "COMMITTED", "t3": "ROLLED_BACK"}
    with pytest.raises(KeyError, match="run of t3 is ROLLED_BACK"):
        bench.commit("t3", "run")
    with pytest.raises(DefiniteError, match=r"state\['big'\] is the largest"):
        bench.prepare("t5", "run", {"lines": [f"fill big {LOCK_ROW_BYTES_MAX}"]})


@pytest.mark.parametrize("read", ["get absent", "scan a"])
def test_the_locks_of_a_step_that_only_reads_survive_a_restart(rig, read) -> None:
    assert rig.send(prepare(1, read))[0][1] == "yes"
    rig.restart()
    assert rig.send(prepare(2, "put absent 1")) == [(2, "waits", "absent", 1)]


@pytest.mark.parametrize(
    ("lines", "part"),
    [
        (["fill a 9", f"fill b {LOCK_ROW_BYTES_MAX}", "del z"], "state['b']"),
        (["x" * LOCK_ROW_BYTES_MAX], "its request"),
        ([*["get z"] * 3, f"fill b {LOCK_ROW_BYTES_MAX // 3}"], "its result"),
    ],
)
def test_a_lock_row_that_is_too_large_is_refused_with_its_largest_part(rig, lines, part) -> None:
    rig.seed(f"fill z {LOCK_ROW_BYTES_MAX // 4}")
    (reply,) = rig.replies(prepare(1, *lines))
    assert (reply.code, part in reply.message) == (ErrorCode.TOO_LARGE, True), reply.message
