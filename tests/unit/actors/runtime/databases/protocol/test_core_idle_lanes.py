"""When the core of a web service takes a lane from an idle flow, and what becomes of that flow."""

import pytest

from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.jobs import Failure, FailureCause, Receipt
from raytx.actors.runtime.databases.protocol.lane_allocator import IDLE_MS
from raytx.actors.runtime.databases.protocol.lane_queue import ALONE, ALONE_MS_MAX
from raytx.wire.messages import Kind, Status
from raytx.wire.receipt_names import LostPeriod
from raytx.wire.step_names import SEAL
from unit.actors.runtime.databases.core_rig import OLD, TICKET, YOUNG, DatabaseCoreRig

LOST = Failure(FailureCause.LOST, "", "")


@pytest.fixture
def rig():
    rig = DatabaseCoreRig(lanes=1)
    rig.core.prepares_early = True
    return rig


def asks(rig, after_ms=IDLE_MS):
    rig.free_lanes(after_ms)
    return jobs.Suspend() in rig.jobs


def ask_old_for_young(rig):
    rig.step(OLD)
    rig.send(YOUNG)
    assert asks(rig)


def leave_old_without_a_lane(rig):
    ask_old_for_young(rig)
    rig.answer(jobs.Suspend, b"cookies")
    rig.answer(jobs.Finish, jobs.Finished(0))
    rig.answer(jobs.Begin, jobs.BeginResult(None, 0, jobs.Answer(b"")))
    assert rig.sweeper.report().open == 1
    assert rig.sweeper.report().waiting == 0
    rig.send(YOUNG, Kind.ROLLBACK)
    rig.answer(jobs.Finish, jobs.Finished(0))


def test_a_lane_is_kept_while_nobody_needs_it(rig):
    rig.step(OLD)
    assert not asks(rig)


def test_a_lane_is_kept_between_two_quick_steps(rig):
    rig.step(OLD)
    rig.send(YOUNG)
    assert [asks(rig, IDLE_MS - 1), asks(rig, 1)] == [False, True]


def test_a_database_service_keeps_its_snapshot(rig):
    rig.core.prepares_early = False
    rig.step(OLD)
    rig.send(YOUNG)
    assert not asks(rig)


def test_a_vote_keeps_its_lane(rig):
    rig.vote(OLD)
    rig.send(YOUNG)
    assert not asks(rig)


def test_a_flow_that_runs_alone_keeps_its_lane_while_it_keeps_others_out(rig):
    rig.step(OLD, lost_calls=ALONE)
    rig.send(YOUNG)
    assert [asks(rig), asks(rig, ALONE_MS_MAX)] == [False, True]


def test_a_writer_is_asked_again_only_after_another_step(rig):
    ask_old_for_young(rig)
    rig.answer(jobs.Suspend, None)
    assert not asks(rig)
    rig.send(OLD, position=1, ticket=TICKET)
    rig.answer(jobs.Run, jobs.Answer(b""))
    assert asks(rig)


def test_a_step_that_arrives_meanwhile_keeps_the_lane(rig):
    ask_old_for_young(rig)
    rig.send(OLD, position=1, ticket=TICKET)
    rig.answer(jobs.Suspend, b"")
    assert [job.command.transaction for job in rig.jobs] == [OLD]


@pytest.mark.parametrize("result", [b"", None, LOST])
def test_a_rollback_that_arrives_meanwhile_frees_the_lane_once(rig, result):
    ask_old_for_young(rig)
    rig.send(OLD, Kind.ROLLBACK)
    rig.answer(jobs.Suspend, result)
    rig.answer(jobs.Finish, jobs.Finished(0))
    assert [job.first.transaction for job in rig.jobs] == [YOUNG]


def test_a_flow_whose_session_is_lost_gives_way_and_runs_again(rig):
    ask_old_for_young(rig)
    rig.answer(jobs.Suspend, LOST)
    rig.answer(jobs.Finish, jobs.Finished(0))
    rig.send(OLD, position=1, ticket=TICKET)
    assert rig.jobs[0].first.transaction == YOUNG
    assert rig.replies[-1].status == Status.DOUBTED


def test_the_next_step_resumes_on_another_lane(rig):
    leave_old_without_a_lane(rig)
    rig.send(OLD, position=1, ticket=TICKET)
    (begin,) = rig.jobs
    assert begin.ticket == TICKET
    assert begin.first.position == 1
    assert begin.suspended == b"cookies"


def test_a_rollback_needs_no_lane(rig):
    leave_old_without_a_lane(rig)
    rig.send(OLD, Kind.ROLLBACK)
    assert rig.jobs == []
    assert rig.replies[-1].status == Status.ACK
    assert rig.core.entries == {}


def test_a_flow_runs_again_if_its_order_has_committed_while_it_had_no_lane(rig, monkeypatch):
    monkeypatch.setattr(LostPeriod, "proves", lambda *_: True)
    leave_old_without_a_lane(rig)
    rig.send(OLD, operation=SEAL, position=1, ticket=TICKET)
    rig.answer(
        jobs.Begin, jobs.BeginResult(Receipt("order", YOUNG, execution=1, number=1, steps=b""), 1)
    )
    rig.tick(1)
    assert rig.replies[-1].status == Status.DOUBTED
    assert rig.jobs == [jobs.Finish(OLD)]
