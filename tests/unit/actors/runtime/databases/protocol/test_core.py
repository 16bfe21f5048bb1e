"""Repeated, late and stale messages change nothing in a service's own database."""

import msgspec
import pytest

from raytx.actors.runtime.databases.protocol import jobs
from raytx.wire.messages import Kind, Status
from raytx.wire.step_names import SEAL, UNDO
from unit.actors.runtime.databases.core_rig import OLD, TICKET, YOUNG, DatabaseCoreRig


def test_a_repeated_step_gets_its_first_answer():
    rig = DatabaseCoreRig()
    rig.step(OLD)
    rig.send(OLD)
    assert [one.result for one in rig.replies] == [b"first"] * 2
    assert rig.jobs == []


@pytest.mark.parametrize("cause", [jobs.FailureCause.MISFIT, jobs.FailureCause.RAISED])
def test_a_flow_runs_again_if_its_undo_has_failed(cause):
    rig = DatabaseCoreRig()
    names = msgspec.msgpack.encode(["s0"])
    rig.step(OLD)
    rig.send(OLD, operation=UNDO, position=1, ticket=TICKET, request=names)
    rig.answer(jobs.Undo, jobs.Failure(cause, "E_TIMEOUT", ""))
    rig.send(OLD, operation=UNDO, position=1, ticket=TICKET, request=names)
    assert rig.replies[-1].status is Status.DOUBTED


def test_a_seal_for_another_open_transaction_prepares_nothing():
    rig = DatabaseCoreRig()
    rig.step(OLD)
    rig.send(OLD, operation=SEAL, position=1, ticket=TICKET - 1)
    assert rig.replies[-1].status == Status.DOUBTED
    assert rig.jobs == []


def test_a_failed_seal_leaves_a_predecessors_vote_of_the_same_name():
    rig = DatabaseCoreRig(votes=[jobs.ExecutionId(OLD, 1)])
    rig.step(OLD)
    rig.send(OLD, operation=SEAL, position=1)
    rig.answer(jobs.Seal, jobs.Failure(jobs.FailureCause.CONFLICT, "", ""))
    assert rig.jobs == [jobs.Finish(OLD)]


@pytest.mark.parametrize(
    ("kind", "end"),
    [(Kind.COMMIT, jobs.Finish(OLD, (1, 3), 2)), (Kind.ROLLBACK, jobs.Finish(OLD, (1, 2)))],
)
def test_a_decision_finishes_votes_by_their_execution_while_all_connections_are_busy(kind, end):
    rig = DatabaseCoreRig(1, votes=[jobs.ExecutionId(OLD, one) for one in (1, 2, 3)])
    rig.begin(YOUNG)
    rig.send(OLD, kind, execution=2)
    assert rig.pending[-1][:2] == (jobs.FINISH_LANE, end)


@pytest.mark.parametrize(
    ("number", "resolved", "status"),
    [(7, False, Status.ACK), (0, False, Status.VIOLATION), (0, True, Status.ACK)],
)
def test_a_commit_needs_its_receipt_unless_it_was_resolved(number, resolved, status):
    rig = DatabaseCoreRig()
    rig.vote(OLD)
    rig.send(OLD, Kind.COMMIT, resolved=resolved)
    rig.answer(jobs.Finish, jobs.Finished(number))
    assert rig.replies[-1].status is status


def test_no_handler_runs_until_a_loss_of_commits_is_accepted():
    rig = DatabaseCoreRig(mark=7, top=7)
    rig.begin(OLD)
    assert rig.replies[-1].code == "E_STORE_REFUSED"
    assert rig.jobs == [jobs.Finish(OLD)]
    rig.sweep(top=7)
    rig.send(YOUNG)
    assert isinstance(rig.jobs[-1], jobs.Begin)


def test_a_seal_for_a_transaction_that_the_service_has_lost_begins_no_other():
    rig = DatabaseCoreRig()
    rig.core.prepares_early = True
    rig.send(OLD, operation=SEAL, position=1, ticket=TICKET - 1)
    assert rig.replies[-1].status == Status.DOUBTED
    assert rig.core.entries == {}
