"""Scenarios of a serializable service that run on every storage engine."""

from __future__ import annotations

from contextlib import closing

from msgspec import msgpack
from msgspec.structs import replace

from command_terms import changed
from raytx.wire.messages import NO_FIELDS
from raytx.wire.step_names import RESUME, UNDO
from unit.actors.scripted_services import commit, prepare, rollback, txn


def release(number, execution=1, unsettled=()):
    """The message that follows the stage of a part."""
    return changed(
        rollback(number, execution=execution), attempt=0, held=execution, unsettled=unsettled
    )


def resume(number, execution=2, held=1, **more):
    command = prepare(number, step="(resume)", execution=execution, held=held, **more)
    return replace(command, operation=RESUME, request=NO_FIELDS)


def undo(number, *steps, position, **more):
    command = prepare(number, step="(undo)", position=position, **more)
    return replace(command, operation=UNDO, request=msgpack.encode(steps))


def statuses(rig, *commands):
    return [reply.code or reply.status.name for reply in rig.replies(*commands)]


def hold(rig, number, *lines):
    assert rig.send(prepare(number, *lines))[0][1] == "yes"
    rig.send(release(number))


def a_hold_is_invisible_survives_a_restart_and_commits_once(rig):
    rig.seed("put q 10", "put gone 1")
    hold(rig, 1, "take q 3", "put seat 7", "del gone")
    rig.restart()
    assert rig.state == {"q": 10, "gone": 1}
    assert rig.runner.locks.entries == {}
    assert [rig.runner.holds().amount(key) for key in ("q", "seat", "other")] == [3, 1, 0]
    later = prepare(1, "get q", "get seat", "held q", step="t", execution=2, held=1, position=1)
    assert statuses(rig, resume(1)) + rig.send(later) == ["YES", (1, "yes", 7, 7, 0)]
    rig.send(release(1, 2))
    rig.restart()
    assert statuses(rig, resume(1, 3, 2)) == ["YES"]
    assert statuses(rig, commit(1, "(resume)", 3)) == statuses(rig, commit(1, "(resume)", 3))
    assert rig.state == {"q": 7, "seat": 7}
    assert rig.ledger(1) == dict.fromkeys(("s", "t"), "COMMITTED")
    assert rig.runner.holds().amount("q") == rig.runner.holds().amount("seat") == 0
    rig.assert_nothing_held()


def an_undo_discards_changes_but_keeps_their_locks(rig):
    rig.seed("put q 4", "put a 1")
    rig.send(prepare(1, "take q 3", "put a 2"), prepare(1, "take q 1", step="t", position=1))
    assert statuses(rig, undo(1, "s", position=2)) == ["YES"]
    rig.restart()
    assert rig.send(prepare(2, "get a")) == [(2, "waits", "a", 1)]
    assert rig.send(prepare(3, "take q 1")) == [(3, "waits", "q", 1)]
    assert rig.send(prepare(1, "get a", step="u", position=3)) == [(1, "yes", 1)]
    rig.send(commit(1, "t"))
    assert rig.state == {"q": 3, "a": 1}
    assert [rig.ledger(1)[step] for step in "stu"] == ["ROLLED_BACK", "COMMITTED", "COMMITTED"]


def takes_and_adds_commute_and_survive_a_restart(rig):
    rig.seed("put q 10")
    steps = prepare(1, "take q 3"), prepare(2, "give q 5", "give new 2"), prepare(3, "take q 7")
    assert rig.send(*steps) == [(1, "yes"), (2, "yes"), (3, "yes")]
    rig.restart()
    assert rig.send(prepare(4, "take q 1")) == [(4, "waits", "q", 3)]
    assert rig.send(commit(3), rollback(1), commit(2), commit(3))[-1] == (4, "yes")
    rig.send(commit(4))
    assert rig.state == {"q": 7, "new": 2}
    rig.assert_nothing_held()


def locks_survive_a_restart_and_a_commit_runs_no_handler(rig):
    rig.seed("put a 1", "put b/1 2", "put gone 3")
    assert rig.send(prepare(1, "add a 1", "del gone", step="z")) == [(1, "yes")]
    assert rig.send(prepare(1, "add a 5", "put b/2 4", "scan b/", "get a", position=1)) == [
        (1, "yes", {"b/1": 2, "b/2": 4}, 7)
    ]
    assert rig.state == {"a": 1, "b/1": 2, "gone": 3}
    assert rig.ledger(1) == {}
    with closing(rig.engine.read_service()) as reader:
        second, first = reader.locks(txn(1))
        assert list(reader.locks()) == [second, first]
        assert list(reader.locks(txn(2))) == []
    assert first.row.step == "z"
    assert first.position == 0
    assert first.writes == ["a", "gone"]
    assert first.locks == {"a": "exclusive", "gone": "exclusive"}
    assert second.row.state == "PREPARED"
    assert second.execution == 1
    assert second.locks["b/1"] == "shared"
    rig.restart()
    assert rig.send(prepare(2, "get a")) == [(2, "waits", "a", 1)]
    calls = rig.service.calls
    assert rig.send(commit(1)) == [(1, "ack"), (2, "yes", 7)]
    assert rig.service.calls == calls + 1
    assert rig.send(commit(1, "z"), commit(1), rollback(2)) == [(1, "ack"), (1, "ack"), (2, "ack")]
    rig.restart()
    assert rig.state == {"a": 7, "b/1": 2, "b/2": 4}
    assert (rig.ledger(1), rig.ledger(2)) == (
        dict.fromkeys("sz", "COMMITTED"),
        {"s": "ROLLED_BACK"},
    )
    rig.assert_nothing_held()


def first(command, **changes):
    return changed(command, may_skip_sync=True, **changes)


def a_first_finish_is_applied_and_its_repeat_is_acknowledged(rig, finish, state):
    # This commit creates the day's partitions in PostgreSQL, and changes SQLite's mode.
    rig.send(prepare(0, "put a 1"))
    rig.send(first(commit(0)))
    rig.send(prepare(1, "add a 1"))
    assert rig.send(first(finish(1))) == [(1, "applied")]
    assert rig.state == state
    assert rig.store.tables.is_synced is False
    assert rig.send(first(finish(1))) == [(1, "applied")]
    assert rig.send(finish(1)) == [(1, "ack")]
    assert rig.store.tables.is_synced
    assert rig.send(first(finish(1))) == [(1, "ack")]
