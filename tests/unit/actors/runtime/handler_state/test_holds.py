"""Holds, resumes and undos at one service."""

import pytest
from msgspec import msgpack

from command_terms import changed
from raytx.actors.runtime.handler_state.holds import Holds
from raytx.actors.runtime.locking.reports import HeldRefusals
from raytx.actors.runtime.steps.work import Handled, Work
from raytx.wire.messages import Caution, Status
from unit.actors.runtime.locking.locking_stories import (
    a_hold_is_invisible_survives_a_restart_and_commits_once,
    an_undo_discards_changes_but_keeps_their_locks,
    hold,
    release,
    resume,
    statuses,
    undo,
)
from unit.actors.scripted_services import NOW_MS, commit, prepare, rollback, txn


def test_a_hold_is_invisible_survives_a_restart_and_commits_once(any_rig):
    a_hold_is_invisible_survives_a_restart_and_commits_once(any_rig)


def test_a_rollback_ends_a_hold_and_records_its_steps(rig):
    hold(rig, 1, "put seat 7")
    rig.send(rollback(1, "(resume)"))
    assert rig.state == {}
    assert rig.ledger(1)["s"] == "ROLLED_BACK"
    assert rig.send(prepare(2, "put seat 1")) == [(2, "yes")]


@pytest.mark.parametrize(
    "line", ["get seat", "put seat 1", "del seat", "take seat 1", "give seat 1", "scan s", "len"]
)
def test_a_held_write_refuses_every_use_of_its_key_at_once(rig, line):
    hold(rig, 1, "put seat 7")
    (reply,) = rig.replies(prepare(2, "put mine 1", line))
    assert reply.code == "E_HELD"
    assert reply.message == f"key 'seat' is held by transaction {txn(1)}"
    assert statuses(rig, resume(1), prepare(3, "put mine 2")) == ["YES", "YES"]


def test_the_status_names_the_hold_that_refuses_the_most_steps(rig):
    hold(rig, 1, "put seat 7")
    hold(rig, 2, "put desk 7")
    replies = rig.replies(prepare(3, "get seat"), prepare(4, "get desk"), prepare(5, "get desk"))
    refusals = HeldRefusals()
    refusals.note([Handled(None, reply) for reply in replies], NOW_MS)
    found = refusals.report(rig.runner.locks.holds, NOW_MS)
    assert found.steps == 2
    assert found.key == "'desk'"
    assert found.holder == txn(2)
    rig.send(rollback(2, "(resume)"))
    assert refusals.report(rig.runner.locks.holds, NOW_MS).holder == txn(1)
    assert refusals.report(rig.runner.locks.holds, NOW_MS + found.within_ms) is None


def test_a_scan_that_stops_before_a_held_key_is_not_refused(rig):
    rig.seed("put s1 1", "put s3 3")
    hold(rig, 1, "put s2 2")
    assert rig.send(prepare(2, "first s", "last s")) == [(2, "yes", {"s1": 1}, {"s3": 3})]
    rig.send(rollback(2), rollback(1))
    hold(rig, 3, "put s4 4")
    assert rig.send(prepare(4, "last s"), prepare(5, "first s")) == [
        (4, "E_HELD"),
        (5, "yes", {"s1": 1}),
    ]


@pytest.mark.parametrize("line", ["put q 1", "del q", "add q 1"])
def test_a_held_quantity_refuses_only_writes(rig, line):
    rig.seed("put q 4")
    hold(rig, 1, "take q 3")
    (reply,) = rig.replies(prepare(2, line))
    assert reply.message == f"key 'q' is held by transaction {txn(1)}: use state.take or state.add"
    assert rig.send(prepare(3, "get q", "held q", "take q 1")) == [(3, "yes", 4, 3)]
    rig.send(rollback(3))
    (reply,) = rig.replies(prepare(4, "take q 2"))
    assert reply.message == "key 'q' has fewer than 2 available (3 are held)"


def test_a_hold_keeps_no_reads_and_no_takes_of_a_refused_step(rig):
    rig.seed("put q 4", "put price 1")
    rig.send(prepare(1, "get price"), prepare(1, "take q 4", "need a", step="t", position=1))
    rig.send(release(1))
    assert rig.send(prepare(2, "put price 2", "put a 1", "take q 4")) == [(2, "yes")]
    assert statuses(rig, resume(1)) == ["YES"]


def test_the_steps_behind_a_new_hold_run_again_and_its_waiters_are_refused(rig):
    first, second = (prepare(one, "add a 1", caution=Caution.NONE) for one in (1, 2))
    assert rig.send(first, second, prepare(3, "get a"))[:2] == [(1, "yes"), (2, "yes")]
    assert sorted(rig.send(release(1))) == [(1, "ack"), (2, "E_HELD"), (3, "E_HELD")]


def test_a_resume_makes_the_hold_if_the_release_was_lost_and_goes_before_older_waiters(rig):
    rig.send(prepare(2, "put a 1"))
    rig.send(prepare(1, "get a"))
    assert statuses(rig, resume(2)) == ["YES"]
    assert rig.send(commit(2, "(resume)", 2))[1] == (1, "yes", 1)


def test_a_late_prepare_cannot_replace_a_hold(rig):
    hold(rig, 1, "put a 1")
    assert rig.send(prepare(1, "put a 1")) == [(1, "E_LATE_PREPARE")]


def test_a_resume_waits_for_readers_and_its_hold_outlasts_a_restart_of_the_part(rig):
    rig.seed("put q 4")
    hold(rig, 1, "take q 3")
    rig.send(prepare(2, "get q"))
    assert rig.send(resume(1)) == [(1, "waits", "q", 2)]
    assert statuses(rig, commit(2)) == ["ACK", "YES"]
    assert rig.send(prepare(3, "get q")) == [(3, "waits", "q", 1)]
    rig.send(changed(release(1, 2), held=1), rollback(3))
    assert rig.send(prepare(4, "take q 2")) == [(4, "E_TOO_LITTLE")]


def test_a_resume_is_not_refused_on_a_full_disk_but_reports_a_missing_hold(rig):
    hold(rig, 1, "put a 1")
    (one,) = rig.runner.run([Work(resume(1), "shard")], rig.retention, NOW_MS, admitting=False)
    assert one.reply.status is Status.YES
    assert statuses(rig, resume(2), resume(1, 5, 4)) == ["E_VIOLATION"] * 2


def test_a_key_passes_to_a_hold_that_was_chained_behind_a_resumed_one(rig):
    hold(rig, 1, "put a 1")
    rig.replies(resume(1, caution=Caution.NONE), prepare(2, "add a 1", caution=Caution.NONE))
    rig.send(release(2))
    rig.upgrade()
    rig.send(commit(1, "(resume)", 2))
    (reply,) = rig.replies(prepare(3, "get a"))
    assert reply.message.endswith(txn(2))


def test_an_undo_discards_changes_but_keeps_their_locks(any_rig):
    an_undo_discards_changes_but_keeps_their_locks(any_rig)


def test_an_undo_reaches_into_a_hold(rig):
    hold(rig, 1, "put a 1")
    assert statuses(rig, resume(1), undo(1, "s", position=1, execution=2)) == ["YES"] * 2
    rig.send(release(1, 2))
    assert rig.send(prepare(2, "get a")) == [(2, "yes", None)]


def test_an_undo_gives_its_entry_a_new_ticket_if_others_have_read_its_changes(rig):
    first, _ = rig.replies(
        *(prepare(one, "add a 1", "get a", caution=Caution.NONE) for one in (1, 2))
    )
    *mine, theirs = rig.replies(undo(1, "s", position=1, caution=Caution.NONE))
    assert all(reply.ticket > first.ticket for reply in mine)
    assert msgpack.decode(theirs.result) == {"values": [1]}


@pytest.mark.parametrize("line", ["get a", "scan a", "len", "get q"])
def test_an_undo_is_refused_if_a_step_that_stays_has_read_the_change(rig, line):
    rig.send(prepare(1, "put a 1", "give q 5"), prepare(1, line, step="t", position=1))
    (reply,) = rig.replies(undo(1, "s", position=2))
    assert reply.code == "E_FLOW_FAILED"
    assert "step 't' has read key" in reply.message


def test_listing_a_prefix_looks_at_few_other_keys() -> None:
    looked_at = []

    class CountedKey(str):
        __slots__ = ()

        def startswith(self, prefix) -> bool:
            looked_at.append(self)
            return super().startswith(prefix)

    holds = Holds()
    assert holds.listed("") == []
    for number in range(1_000):
        holds.add(f"t{number}", 1, [CountedKey(f"{number}/seat")], {CountedKey(f"{number}/tea"): 2})
    holds.add("u", 1, [], {"50/tea": 3})
    found = [(hold.key, hold.amount) for hold in holds.listed("50/")]
    assert found == [("50/seat", 1), ("50/tea", 2), ("50/tea", 3)]
    assert len(looked_at) < 30
    holds.remove("t50", ["50/seat"], ["50/tea"])
    assert [hold.transaction for hold in holds.listed("50/")] == ["u"]
    holds.remove("u", [], ["50/tea"])
    assert holds.listed("50/") == []
    assert len(holds.listed("")) == 1_998
