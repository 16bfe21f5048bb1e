"""A flow that gets no connection waits for one, and the shard hears of no failure."""

import pytest

from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.jobs import Failure, FailureCause
from raytx.actors.runtime.databases.protocol.room import LaneUse
from raytx.actors.runtime.steps.work import REPORT_AFTER_MS
from raytx.wire.direct_steps import Direct, DirectTerms
from raytx.wire.messages import A_CONNECTION, Kind, Status
from raytx.wire.receipt_names import OrderName
from unit.actors.runtime.databases.core_rig import OLD, YOUNG, DatabaseCoreRig

DIRECT = {"direct": DirectTerms(OrderName("order").encode(), "key", int(Direct.PREPARE))}


def reject(rig, cause):
    rig.answer(jobs.Begin, Failure(cause, "E_UNAVAILABLE", "no connection"))
    rig.answer(jobs.Finish, jobs.Finished(0))


@pytest.mark.parametrize("cause", jobs.NO_CONNECTION)
@pytest.mark.parametrize("style", [{}, DIRECT], ids=["transact", "direct"])
def test_a_step_without_a_connection_takes_over_that_of_another(cause, style):
    rig = DatabaseCoreRig(4)
    rig.step(OLD)
    rig.replies.clear()
    rig.send(YOUNG, **style)
    reject(rig, cause)
    assert rig.jobs == []
    assert all(reply.is_excused for reply in rig.replies)
    rig.send(OLD, Kind.ROLLBACK)
    rig.answer(jobs.Finish, jobs.Finished(0))
    assert [job.first.transaction for job in rig.jobs] == [YOUNG]


def test_without_any_connection_a_step_tries_again_after_each_survey():
    rig = DatabaseCoreRig(4)
    rig.send(OLD)
    for _ in range(3):
        reject(rig, FailureCause.NO_ROOM)
        rig.free_lanes(500)
        rig.tick(0)
        assert rig.jobs == []
        assert "runs 0 of 4 flows" in rig.sweeper.report().shortage
        rig.sweep()
        rig.free_lanes(0)
    assert {reply.status for reply in rig.replies} == {Status.WORKING}
    assert rig.replies[0].lock.key == A_CONNECTION


def test_the_attempts_of_a_queued_direct_step_do_not_count():
    rig = DatabaseCoreRig(1)
    for txn in (OLD, YOUNG):
        rig.send(txn, **DIRECT)
    rig.tick(REPORT_AFTER_MS)
    for txn in (OLD, YOUNG):
        rig.send(txn, **DIRECT)
    excused = [(reply.transaction, reply.is_excused) for reply in rig.replies]
    assert excused == [(OLD, False), (YOUNG, True)] * 2


@pytest.mark.parametrize("cause", jobs.NO_CONNECTION)
def test_the_attempt_of_a_direct_step_does_not_count_if_its_slow_login_fails(cause):
    rig = DatabaseCoreRig(4)
    rig.send(OLD, **DIRECT)
    rig.tick(REPORT_AFTER_MS)
    reject(rig, cause)
    answers = [(reply.status, reply.is_excused) for reply in rig.replies]
    assert answers == [(Status.WORKING, False), (Status.WORKING, True)]


def test_during_an_outage_no_step_waits_for_a_connection():
    rig = DatabaseCoreRig(4)
    rig.step(OLD)
    rig.send(YOUNG)
    reject(rig, FailureCause.NO_LOGIN)
    rig.fail_survey()
    rig.free_lanes(0)
    reject(rig, FailureCause.NO_LOGIN)
    assert (rig.replies[-1].transaction, rig.replies[-1].status) == (YOUNG, Status.NOT_SERVING)


@pytest.mark.parametrize(
    ("server", "use", "is_starved"),
    [
        (jobs.ServerRoom(vacancies=(jobs.Vacancies(0, 1),)), LaneUse(), True),
        (jobs.ServerRoom(vacancies=(jobs.Vacancies(0, 1),)), LaneUse(connected=1), False),
        (jobs.ServerRoom(vacancies=(jobs.Vacancies(1, 1),)), LaneUse(), False),
        (jobs.ServerRoom(is_pooled=True), LaneUse(), True),
        (jobs.ServerRoom(is_pooled=True), LaneUse(connected=1), False),
        (jobs.ServerRoom(is_pooled=True), LaneUse(refusal="wrong password"), False),
    ],
)
def test_a_service_is_starved_while_no_flow_can_get_a_connection(server, use, is_starved):
    rig = DatabaseCoreRig(4)
    rig.core.lanes.room.look = lambda: use
    rig.sweep(room=server)
    assert rig.sweeper.report().is_starved == is_starved


def test_an_outage_is_no_lack_of_connections():
    rig = DatabaseCoreRig(4)
    rig.fail_survey()
    assert not rig.sweeper.report().is_starved
