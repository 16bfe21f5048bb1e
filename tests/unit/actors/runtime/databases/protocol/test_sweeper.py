"""No message stays without a reply, and no row stays locked without an inquiry."""

import pytest

from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.steps.locks import age_of
from raytx.wire.ids import oldest_id
from raytx.wire.messages import Kind, Status
from raytx.wire.step_names import RECEIPT
from unit.actors.runtime.databases.core_rig import OLD, TICKET, YOUNG, DatabaseCoreRig


@pytest.mark.parametrize("message", [(Kind.COMMIT,), (Kind.ROLLBACK,), (Kind.PREPARE, RECEIPT)])
def test_a_slow_job_without_an_open_transaction_is_reported_once(message):
    rig = DatabaseCoreRig(votes=[jobs.ExecutionId(OLD, 1)])
    rig.send(OLD, *message)
    assert rig.sweeper.needs_ticks
    rig.tick(300)
    rig.tick(300)
    assert [one.status for one in rig.replies] == [Status.WORKING]
    assert not rig.sweeper.needs_ticks


def test_a_step_behind_many_quick_ones_is_reported():
    rig = DatabaseCoreRig()
    rig.begin(OLD)
    for position in range(1, 10):
        rig.send(OLD, position=position)
    for _ in range(8):
        rig.tick(40)
        rig.answer(jobs.Run, jobs.Answer(b""))
    assert [one.status for one in rig.replies if one.step == "s9"] == [Status.WORKING]


@pytest.mark.parametrize("lanes", [1, 2])
@pytest.mark.parametrize(("holder", "waiter"), [(OLD, YOUNG), (YOUNG, OLD)])
@pytest.mark.parametrize("ms", [100, 300])
def test_an_older_waiter_wounds_at_once_and_a_younger_one_asks_later(lanes, holder, waiter, ms):
    rig = DatabaseCoreRig(lanes)
    rig.step(holder)
    (rig.send if lanes == 1 else rig.begin)(waiter)
    rig.tick(ms)
    if lanes == 2:
        rig.answer(jobs.FindWaits, {TICKET + 1: [TICKET]})
    expected = [(holder, waiter == OLD)] if waiter == OLD or ms == 300 else []
    assert [(one.transaction, one.wound) for one in rig.inquiries] == expected


@pytest.mark.parametrize("lanes", [1, 2])
def test_flows_of_different_shards_are_ranked_as_serializable_services_rank_them(lanes):
    """With two rankings, a cycle through both kinds of service could have no wound."""
    rig = DatabaseCoreRig(lanes)
    holder = oldest_id(1_001)
    waiter = oldest_id(1_002)
    rig.shards = {holder: "shard-1/a", waiter: "shard-0/b"}
    assert age_of(waiter, "shard-0") < age_of(holder, "shard-1")
    rig.step(holder)
    (rig.send if lanes == 1 else rig.begin)(waiter)
    rig.tick(100)
    if lanes == 2:
        rig.answer(jobs.FindWaits, {TICKET + 1: [TICKET]})
    assert [(one.transaction, one.wound) for one in rig.inquiries] == [(holder, True)]


def test_a_holder_that_got_its_row_says_so_before_it_is_wounded():
    """Its shard would otherwise take it for part of a deadlock, and discard its work."""
    rig = DatabaseCoreRig()
    rig.begin(YOUNG)
    rig.begin(OLD)
    for waits in ({TICKET: ["other"], TICKET + 1: [TICKET]}, {TICKET + 1: [TICKET]}):
        rig.tick(50)
        rig.answer(jobs.FindWaits, waits)
    assert [bool(one.lock) for one in rig.replies if one.transaction == YOUNG] == [True, False]
    assert rig.inquiries == []


def test_open_and_prepared_transactions_are_asked_about_but_never_rolled_back():
    rig = DatabaseCoreRig()
    rig.step(YOUNG)
    for _ in range(100):
        rig.sweep([jobs.ExecutionId(OLD, 1)], [TICKET])
    asked = [(one.transaction, one.is_sealed) for one in rig.inquiries]
    assert asked == [(YOUNG, False), (OLD, True)] * 100
    assert rig.jobs == []


def test_the_sessions_of_a_predecessor_are_ended_but_not_those_of_a_successor():
    rig = DatabaseCoreRig(tickets=[TICKET - 1, 2 * TICKET])
    assert rig.jobs == [jobs.Interrupt((TICKET - 1,), ends=True)]


def test_a_vote_that_was_settled_by_hand_gives_its_connection_back():
    rig = DatabaseCoreRig()
    # This survey began before the seal, so it proves nothing.
    rig._call(rig.sweeper.sweep)
    rig.vote(OLD)
    rig.answer(jobs.Survey, jobs.Surveyed({}, [], 0, 10))
    rig.sweep(votes=[jobs.ExecutionId(OLD, 1)])
    assert rig.jobs == []
    rig.sweep()
    assert rig.jobs == [jobs.Finish(OLD)]
    rig.answer(jobs.Finish, jobs.Finished(0))
    rig.sweep()
    assert rig.core.lanes.by_lane == {}
    assert rig.core.votes == {}


def test_an_early_vote_that_was_settled_by_hand_no_longer_counts_as_one():
    rig = DatabaseCoreRig()
    rig.core.prepares_early = True
    rig.step(OLD)
    rig.sweep(votes=[jobs.ExecutionId(OLD, 1)])
    rig.sweep()
    assert rig.inquiries[-1].is_sealed
    assert rig.core.votes == {}
    # A shard that no longer knows the order now frees the connection.
    rig.sweep()
    assert rig.inquiries[-1].is_carried


@pytest.mark.parametrize("has_answered", [False, True])
def test_a_survey_proves_nothing_about_a_step_that_has_run_meanwhile(has_answered):
    rig = DatabaseCoreRig()
    rig.core.prepares_early = True
    rig.step(OLD)
    rig.sweep(votes=[jobs.ExecutionId(OLD, 1)])
    rig._call(rig.sweeper.sweep)
    rig.send(OLD, position=1)
    if has_answered:
        rig.answer(jobs.Run, jobs.Answer(b""))
    rig.answer(jobs.Survey, jobs.Surveyed({}, [], 0, 10))
    assert list(rig.core.votes) == [jobs.ExecutionId(OLD, 1)]


@pytest.mark.parametrize("kind", [Kind.COMMIT, Kind.ROLLBACK])
def test_a_vote_that_has_ended_during_a_survey_is_not_adopted(kind):
    rig = DatabaseCoreRig()
    rig._call(rig.sweeper.sweep)
    rig.vote(OLD)
    rig.send(OLD, kind)
    rig.answer(jobs.Finish, jobs.Finished(0))
    rig.answer(jobs.Survey, jobs.Surveyed({jobs.ExecutionId(OLD, 1): 0}, [], 0, 10))
    assert rig.core.votes == {}
    assert rig.inquiries == []
    # A restore may bring it back.
    rig.sweep([jobs.ExecutionId(OLD, 1)])
    assert list(rig.core.votes) == [jobs.ExecutionId(OLD, 1)]


def test_a_rerun_does_not_repeat_a_rollback_that_is_under_way():
    rig = DatabaseCoreRig()
    rig.vote(OLD)
    rig.send(OLD, Kind.ROLLBACK)
    rig.send(OLD, execution=2)
    assert [job for job in rig.jobs if isinstance(job, jobs.Finish)] == [jobs.Finish(OLD, (1,))]


def test_the_status_reports_a_database_that_does_not_answer():
    rig = DatabaseCoreRig()
    rig.sweeper.sweep()
    rig.tick(1_000)
    assert rig.sweeper.report().problem == ""
    rig.tick(4_000)
    assert rig.sweeper.report().problem.endswith("'bank' has not answered for 5 s")
    rig.answer(jobs.Survey, jobs.Surveyed({}, [], 0, 10))
    assert rig.sweeper.report().problem == ""
