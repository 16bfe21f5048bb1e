"""Each call of a direct step commits with a new barrier, so its handlers take effect once."""

import pytest

from raytx.actors.runtime.databases.protocol import direct_calls, jobs
from raytx.actors.runtime.databases.protocol.barriers import Barrier, BarrierContents, Stage
from raytx.actors.runtime.databases.protocol.jobs import (
    Answer,
    BeginResult,
    Failure,
    FailureCause,
    Receipt,
)
from raytx.actors.runtime.handlers.suspects import Mark
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.shared_policy.services import LOST_RUNS_TO_PAUSE
from raytx.wire.direct_steps import Direct, DirectTerms
from raytx.wire.ids import began_ms_of, fingerprint_of, oldest_id
from raytx.wire.messages import CallTerms, Command, Kind, Status
from raytx.wire.reasons import Reason
from raytx.wire.receipt_names import OrderName
from unit.actors.runtime.databases.core_rig import DatabaseCoreRig

PREPARE, COMMIT, ROLLBACK = Kind.PREPARE, Kind.COMMIT, Kind.ROLLBACK
APPLIED, REFUSED, COMMITTED, UNDONE, KEPT = Stage
# Three runs of one order: the log has lost the first, and the second sends the messages.
LOST_RUN, OWN, LATER_RUN = (oldest_id(ms) for ms in (1_000_000, 2_000_000, 3_000_000))
BOTH = Direct.PREPARE | Direct.COMMIT | Direct.UNDO
NO_COMMIT = Direct.PREPARE | Direct.UNDO
NO_UNDO = Direct.PREPARE | Direct.COMMIT
STORED = Answer(b"stored")
FRESH = Answer(b"fresh")
SOLD_OUT = Answer(b"", "SOLD_OUT", "none is left")
DOUBT = (Status.ERROR, "E_FAILOVER")
CONTRADICTION = (Status.NO, "E_VIOLATION")
ACK = (Status.ACK, "")
YES = (Status.YES, "")


def identity_of(step):
    return f"order:step:{step}"


def barrier(stage, owner=OWN, *, request=b"request", step="a"):
    answer = SOLD_OUT if stage is REFUSED else STORED
    contents = BarrierContents("key", step, fingerprint_of("book", request), answer)
    return Barrier(identity_of(step), owner, stage, contents).row(7)


class DirectRig(DatabaseCoreRig):
    """Sends the messages of the transaction `OWN`.

    Attributes:
        ran: the kinds of the handlers that `serve` has run.
        sealed: the commit with which `serve` has ended the call, or None.
    """

    def __init__(self, **more):
        super().__init__(lanes=4, **more)
        self.ran = []
        self.sealed = None

    def call(self, kind, step="a", handlers=BOTH, attempt=1, *, terms=None, **more):
        identity = OrderName("order", barrier=identity_of(step)).encode()
        direct = DirectTerms(identity, "key", handlers, **(terms or {}))
        fields = {"operation": "book", "request": b"request", "direct": direct} | more
        command = Command(OWN, step, kind, attempt=attempt, epoch=1, **fields)
        self._call(self.sweeper.handle, [Work(command, "shard")])
        return self

    def serve(self, row=None, answer=FRESH):
        """Be a database with this row, and check that nothing is answered before the commit."""
        self.answer(jobs.Begin, BeginResult(row, 7))
        for job in self.jobs:
            if isinstance(job, jobs.Run | jobs.Seal):
                assert self.replies == []
                is_run = isinstance(job, jobs.Run)
                self.ran += [job.command.kind] if is_run else []
                self.sealed = job.seal if is_run else job
                assert self.sealed.commits
                self.answer(type(job), answer if is_run else None)
        return self

    @property
    def said(self):
        (reply,) = self.replies
        return reply.status, reply.code

    @property
    def written(self):
        """The stage and owner of the barrier that the call has committed."""
        found = self.sealed and Barrier.of(self.sealed.receipt)
        return found and (found.stage, found.owner)

    def kinds_of_jobs(self):
        return [type(job) for job in self.jobs]


def test_a_first_prepare_runs_and_commits_in_one_job():
    rig = DirectRig().call(PREPARE)
    (begin,) = rig.jobs
    assert (begin.first.step, begin.seal.replaces, begin.seal.commits) == ("a", None, True)
    # MySQL names the open transaction after the execution.
    assert begin.first.execution == begin.ticket
    blank = Barrier.of(begin.seal.receipt)
    assert (blank.identity, blank.owner, blank.contents.key) == (identity_of("a"), OWN, "key")
    rig.answer(jobs.Begin, BeginResult(None, 0, answer=FRESH))
    (reply,) = rig.replies
    assert (reply.status, reply.result, reply.has_committed) == (Status.YES, b"fresh", False)
    assert rig.core.mark == begin.seal.receipt.number
    assert rig.core.entries == {}


def test_a_prepare_passes_on_its_handlers_refusal():
    rig = DirectRig().call(PREPARE).serve(answer=SOLD_OUT)
    assert rig.said == (Status.NO, "SOLD_OUT")
    assert rig.core.mark == rig.sealed.receipt.number


@pytest.mark.parametrize("kind", [COMMIT, ROLLBACK])
def test_only_a_prepare_runs_before_the_barrier_has_been_looked_at(kind):
    (begin,) = DirectRig().call(kind).jobs
    assert (begin.first, begin.seal) == (None, None)


@pytest.mark.parametrize(
    ("row", "said", "result"),
    [
        pytest.param(barrier(APPLIED), YES, b"stored", id="applied"),
        pytest.param(barrier(REFUSED), (Status.NO, "SOLD_OUT"), b"", id="refused"),
    ],
)
def test_a_repeated_prepare_gets_the_stored_answer_and_still_writes(row, said, result):
    rig = DirectRig().call(PREPARE).serve(row)
    assert (rig.ran, rig.said, rig.replies[0].result) == ([], said, result)
    assert rig.sealed.replaces == row
    assert rig.sealed.receipt == row._replace(number=rig.core.mark)
    assert rig.core.mark > row.number


@pytest.mark.parametrize("stage", [APPLIED, KEPT])
def test_a_resubmitted_order_adopts_the_changes_of_its_lost_run(stage):
    rig = DirectRig().call(PREPARE).serve(barrier(stage, LOST_RUN))
    assert (rig.ran, rig.written, rig.said) == ([], (APPLIED, OWN), YES)
    assert (rig.replies[0].result, rig.replies[0].has_committed) == (b"stored", False)


@pytest.mark.parametrize("stage", [REFUSED, UNDONE])
def test_a_resubmitted_order_runs_a_step_of_which_its_lost_run_has_left_nothing(stage):
    row = barrier(stage, LOST_RUN, request=b"other")
    rig = DirectRig().call(PREPARE).serve(row)
    assert (rig.ran, rig.sealed.replaces, rig.said) == ([PREPARE], row, YES)


@pytest.mark.parametrize("stage", [APPLIED, COMMITTED, KEPT])
def test_a_new_order_under_an_expired_key_ignores_the_old_barrier(stage):
    rig = DirectRig()
    rig.core.retention = Retention(began_ms_of(OWN))
    row = barrier(stage, LOST_RUN)
    rig.call(PREPARE).serve(row)
    assert (rig.ran, rig.sealed.replaces, rig.said) == ([PREPARE], row, YES)


@pytest.mark.parametrize(
    "row",
    [
        pytest.param(barrier(UNDONE), id="its own rollback came first"),
        pytest.param(barrier(KEPT), id="it has been aborted"),
        pytest.param(barrier(APPLIED, request=b"other"), id="another request"),
        pytest.param(barrier(APPLIED, LOST_RUN, request=b"other"), id="a lost run's request"),
        pytest.param(barrier(COMMITTED, LOST_RUN), id="a lost run has committed"),
        pytest.param(barrier(COMMITTED, LOST_RUN, step="b"), id="it committed another step"),
        pytest.param(Receipt("order", LOST_RUN, 1, 7, b""), id="it committed transact_ steps"),
    ],
)
def test_a_prepare_that_contradicts_the_database_changes_nothing_and_parks_the_order(row):
    rig = DirectRig().call(PREPARE).serve(row)
    assert (rig.sealed, rig.said) == (None, DOUBT)
    assert rig.core.entries == {}


@pytest.mark.parametrize(
    ("row", "said"), [(None, (Status.ERROR, "E_TIMEOUT")), (barrier(APPLIED), YES)]
)
def test_an_overdue_prepare_only_repeats_a_stored_answer(row, said):
    rig = DirectRig().call(PREPARE, call=CallTerms(is_overdue=True))
    assert rig.jobs[0].first is None
    assert (rig.serve(row).said, rig.ran) == (said, [])


def test_after_an_operators_retry_a_committed_step_is_answered_from_its_barrier():
    rig = DirectRig().call(PREPARE, terms={"may_replay": True})
    rig.serve(barrier(COMMITTED, LOST_RUN))
    assert (rig.ran, rig.written, rig.said) == ([], (COMMITTED, LOST_RUN), YES)
    assert (rig.replies[0].result, rig.replies[0].has_committed) == (b"stored", True)


def test_an_operators_retry_accepts_no_other_request():
    rig = DirectRig().call(PREPARE, terms={"may_replay": True})
    assert rig.serve(barrier(COMMITTED, LOST_RUN, request=b"other")).said == DOUBT


def test_after_an_operators_retry_a_step_that_the_lost_run_lacked_runs():
    rig = DirectRig().call(PREPARE, terms={"may_replay": True})
    rig.serve(barrier(COMMITTED, LOST_RUN, step="b"))
    assert (rig.ran, rig.sealed.replaces, rig.said) == ([PREPARE], None, YES)


@pytest.mark.parametrize("stage", Stage)
@pytest.mark.parametrize(
    ("kind", "said"), [(PREPARE, (Status.NO, "E_LATE_PREPARE")), (COMMIT, ACK), (ROLLBACK, ACK)]
)
def test_a_delayed_message_leaves_the_barrier_of_a_later_run_alone(kind, said, stage):
    rig = DirectRig().call(kind).serve(barrier(stage, LATER_RUN))
    assert (rig.sealed, rig.said) == (None, said)


@pytest.mark.parametrize(
    "row", [barrier(APPLIED), barrier(APPLIED, LOST_RUN), barrier(KEPT, LOST_RUN)]
)
@pytest.mark.parametrize(
    ("kind", "handlers", "ran", "stage"),
    [
        (COMMIT, BOTH, [COMMIT], COMMITTED),
        (COMMIT, NO_UNDO, [COMMIT], COMMITTED),
        (ROLLBACK, BOTH, [ROLLBACK], UNDONE),
        (ROLLBACK, NO_COMMIT, [ROLLBACK], UNDONE),
        (ROLLBACK, NO_UNDO, [], KEPT),
    ],
)
def test_an_applied_step_is_finished_together_with_its_handler(kind, handlers, ran, stage, row):
    rig = DirectRig().call(kind, handlers=handlers).serve(row)
    assert (rig.ran, rig.written, rig.said) == (ran, (stage, OWN), ACK)
    assert rig.sealed.replaces == row
    assert Barrier.of(rig.sealed.receipt).contents.answer == STORED
    assert rig.core.mark == rig.sealed.receipt.number


@pytest.mark.parametrize(
    ("kind", "stage"),
    [(COMMIT, COMMITTED), (ROLLBACK, UNDONE), (ROLLBACK, KEPT), (ROLLBACK, REFUSED)],
)
def test_a_step_with_nothing_left_to_do_runs_no_handler_and_still_writes(kind, stage):
    rig = DirectRig().call(kind).serve(barrier(stage))
    assert (rig.ran, rig.written, rig.said) == ([], (stage, OWN), ACK)


@pytest.mark.parametrize("row", [None, barrier(COMMITTED, LOST_RUN, step="b")])
def test_a_rollback_that_finds_no_barrier_writes_one_to_defeat_the_prepare(row):
    rig = DirectRig().call(ROLLBACK).serve(row)
    assert (rig.ran, rig.written, rig.sealed.replaces, rig.said) == ([], (UNDONE, OWN), None, ACK)


CONTRADICTIONS = [
    pytest.param(COMMIT, None, COMMITTED, id="a commit without a barrier"),
    pytest.param(ROLLBACK, None, UNDONE, id="a rollback without a barrier"),
    pytest.param(COMMIT, barrier(UNDONE), UNDONE, id="a commit after an undo"),
    pytest.param(COMMIT, barrier(KEPT), KEPT, id="a commit after an abort"),
    pytest.param(COMMIT, barrier(REFUSED), REFUSED, id="a commit after a refusal"),
    pytest.param(ROLLBACK, barrier(COMMITTED), COMMITTED, id="a rollback after a commit"),
    pytest.param(COMMIT, barrier(APPLIED, request=b"x"), COMMITTED, id="a commit of another"),
    pytest.param(ROLLBACK, barrier(APPLIED, request=b"x"), UNDONE, id="a rollback of another"),
]


@pytest.mark.parametrize(("kind", "row", "stage"), CONTRADICTIONS)
def test_a_finish_that_contradicts_the_database_needs_an_operator(kind, row, stage):
    terms = {"is_applied": True}
    rig = DirectRig().call(kind, terms=terms).serve(row)
    assert (rig.sealed, rig.said) == (None, CONTRADICTION)

    rig = DirectRig().call(kind, terms=terms, resolved=True)
    if kind is COMMIT:
        rig.answer(jobs.MarkCommitted, set())
    rig.serve(row)
    assert (rig.ran, rig.written, rig.said) == ([], (stage, OWN), ACK)


@pytest.mark.parametrize("kind", [COMMIT, ROLLBACK])
def test_a_finish_whose_handler_returns_a_value_is_refused_and_commits_nothing(kind):
    rig = DirectRig().call(kind).serve(barrier(APPLIED), SOLD_OUT)
    assert rig.said == (Status.NO, "SOLD_OUT")
    assert rig.core.mark == 7


@pytest.mark.parametrize("attempts", [(1, 2), (2, 1)])
def test_a_repeated_message_joins_the_running_call_which_answers_the_latest_attempt(attempts):
    rig = DirectRig()
    for attempt in attempts:
        rig.call(PREPARE, attempt=attempt)
    assert (rig.said, rig.kinds_of_jobs()) == ((Status.WORKING, ""), [jobs.Begin])
    rig.replies.clear()
    assert [one.attempt for one in rig.serve().replies] == [2]


def test_two_steps_of_one_flow_run_side_by_side():
    rig = DirectRig().call(PREPARE, "a").call(PREPARE, "b")
    assert [job.first.step for job in rig.jobs] == ["a", "b"]
    assert rig.jobs[0].seal.receipt.number < rig.jobs[1].seal.receipt.number


def test_a_call_that_has_ended_does_not_absorb_the_next_attempt():
    rig = DirectRig().call(PREPARE).serve()
    rig.answer(jobs.Finish, jobs.Finished(0))
    assert rig.call(PREPARE, attempt=2).kinds_of_jobs() == [jobs.Begin]


@pytest.mark.parametrize("kind", [COMMIT, ROLLBACK])
def test_a_prepare_during_the_steps_finish_is_late(kind):
    rig = DirectRig().call(kind).call(PREPARE)
    assert (rig.said, rig.kinds_of_jobs()) == ((Status.NO, "E_LATE_PREPARE"), [jobs.Begin])


@pytest.mark.parametrize(
    ("kind", "handlers", "ran"), [(ROLLBACK, BOTH, [ROLLBACK]), (COMMIT, NO_COMMIT, [])]
)
def test_a_finish_replaces_a_running_prepare_which_may_still_commit(kind, handlers, ran):
    rig = DirectRig().call(PREPARE).call(kind, handlers=handlers)
    assert rig.kinds_of_jobs() == [jobs.Begin, jobs.Finish, jobs.Begin]
    rig.answer(jobs.Begin, BeginResult(None, 0, answer=FRESH))
    assert (rig.serve(barrier(APPLIED)).ran, rig.said) == (ran, ACK)


def test_an_operators_resolution_replaces_a_handler_that_hangs():
    rig = DirectRig().call(ROLLBACK)
    rig.answer(jobs.Begin, BeginResult(barrier(APPLIED), 7))
    rig.pending.clear()
    rig.call(ROLLBACK, resolved=True).serve(barrier(APPLIED))
    assert (rig.ran, rig.written, rig.said) == ([], (UNDONE, OWN), ACK)


@pytest.mark.parametrize(
    ("kind", "said"), [(PREPARE, (Status.NO, "E_EXPIRED")), (COMMIT, ACK), (ROLLBACK, ACK)]
)
def test_a_message_of_an_expired_transaction_does_not_reach_the_database(kind, said):
    rig = DirectRig()
    rig.core.retention = Retention(began_ms_of(OWN) + 1)
    assert (rig.call(kind).said, rig.jobs) == (said, [])


@pytest.mark.parametrize("kind", [PREPARE, COMMIT, ROLLBACK])
def test_no_call_begins_during_an_outage(kind):
    rig = DirectRig()
    rig.core.outage = "it is down"
    assert (rig.call(kind).said, rig.jobs) == ((Status.NOT_SERVING, "E_UNAVAILABLE"), [])


@pytest.mark.parametrize("kind", [PREPARE, COMMIT, ROLLBACK])
def test_no_call_goes_on_in_a_database_that_has_lost_commits(kind):
    rig = DirectRig(mark=8, top=8).call(kind)
    assert rig.jobs[0].mark == 8
    assert (rig.serve().sealed, rig.said) == (None, (Status.NOT_SERVING, "E_STORE_REFUSED"))


def test_a_prepare_that_gets_its_lane_during_an_outage_does_not_run_unchecked():
    rig = DirectRig()
    for step in "abcde":
        rig.call(PREPARE, step)
    rig.core.outage = "it is down"
    rig.answer(jobs.Begin, BeginResult(None, 0, answer=FRESH))
    rig.answer(jobs.Finish, jobs.Finished(0))
    assert [job.first and job.first.step for job in rig.jobs] == ["b", "c", "d", None]


@pytest.mark.parametrize(
    ("cause", "said"),
    [
        (FailureCause.LOCKED, (Status.NOT_YET, "")),
        (FailureCause.CONFLICT, (Status.NOT_YET, "")),
        (FailureCause.MISFIT, (Status.NO, "E_ANY")),
        (FailureCause.UNREACHABLE, (Status.NOT_SERVING, "E_ANY")),
        (FailureCause.RAISED, (Status.ERROR, "E_ANY")),
        (FailureCause.LOST, (Status.ERROR, "E_ANY")),
    ],
)
@pytest.mark.parametrize("kind", [PREPARE, ROLLBACK])
def test_a_failure_goes_to_the_shard_and_the_service_never_retries(kind, cause, said):
    rig = DirectRig().call(kind, attempt=9)
    rig.answer(jobs.Begin, Failure(cause, "E_ANY", "why"))
    assert (rig.said, rig.replies[0].message) == (said, "why")
    assert rig.kinds_of_jobs() == [jobs.Finish]


@pytest.mark.parametrize("cause", jobs.NOT_SERIALIZABLE)
@pytest.mark.parametrize("kind", [PREPARE, ROLLBACK])
def test_a_serialization_failure_uses_an_attempt_only_if_it_keeps_coming(kind, cause):
    rig = DirectRig().call(kind)
    for _ in range(LOST_RUNS_TO_PAUSE):
        rig.answer(jobs.Begin, Failure(cause, "", "why"))
        rig.answer(jobs.Finish, jobs.Finished(0))
    *excused, last = rig.replies
    assert [reply.is_excused for reply in excused] == [True] * (LOST_RUNS_TO_PAUSE - 1)
    assert (last.status, rig.jobs) == (Status.NOT_YET, [])


def test_an_error_keeps_its_reason():
    rig = DirectRig().call(PREPARE)
    failure = Failure(FailureCause.RAISED, "E_SERVICE_ERROR", "why", reason=Reason.RATE_LIMIT)
    rig.answer(jobs.Begin, BeginResult(None, 0, failure=failure))
    assert rig.replies[0].reason_code == Reason.RATE_LIMIT


@pytest.mark.parametrize("cause", [FailureCause.CONSTRAINT, FailureCause.INVALID])
def test_a_permanent_error_becomes_a_stored_refusal_at_the_third_attempt(cause):
    rig = DirectRig().call(PREPARE, attempt=3)
    rig.answer(jobs.Begin, BeginResult(None, 0, failure=Failure(cause, "E_SERVICE_ERROR", "why")))
    (seal,) = rig.jobs
    assert (Barrier.of(seal.receipt).stage, rig.replies) == (REFUSED, [])
    rig.answer(jobs.Seal)
    assert rig.said == (Status.NO, "E_SERVICE_ERROR")


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        pytest.param(PREPARE, {"attempt": 2}, id="an early attempt"),
        pytest.param(PREPARE, {"attempt": 3, "may_park": True}, id="an order that can be parked"),
        pytest.param(ROLLBACK, {"attempt": 3}, id="an undo"),
    ],
)
def test_any_other_permanent_error_is_not_stored(kind, fields):
    rig = DirectRig().call(kind, **fields)
    rig.answer(jobs.Begin, Failure(FailureCause.CONSTRAINT, "E_SERVICE_ERROR", "why"))
    assert (rig.said, rig.kinds_of_jobs()) == ((Status.ERROR, "E_SERVICE_ERROR"), [jobs.Finish])


def test_a_suspect_runs_in_a_job_of_its_own_and_is_acquitted_by_its_answer():
    rig = DirectRig()
    rig.suspects.note_crash([Mark(OWN, "a")])
    (begin,) = rig.call(PREPARE).jobs
    assert (begin.is_suspect, begin.first) == (True, None)
    assert rig.serve().said == YES
    assert rig.suspects.crashes_of(OWN) == 0


def test_a_handler_that_keeps_killing_its_process_is_not_run_again():
    rig = DirectRig()
    for _ in range(3):
        rig.suspects.note_crash([Mark(OWN, "a")])
    assert (rig.call(PREPARE).serve().ran, rig.said) == ([], (Status.NO, "E_QUARANTINED"))


def with_quarantined_commit():
    rig = DirectRig()
    for _ in range(3):
        rig.suspects.note_crash([Mark(OWN, "a", COMMIT, sent=(1, 1))])
    return rig


def test_a_retry_lifts_the_quarantine_although_an_earlier_attempt_is_under_way():
    rig = with_quarantined_commit()
    rig.call(COMMIT).call(COMMIT, attempt=2, retried_ms=9)
    rig.replies.clear()
    assert (rig.serve(barrier(APPLIED)).ran, rig.said) == ([COMMIT], ACK)


def test_a_retry_lifts_the_quarantine_although_its_first_attempt_fails():
    rig = with_quarantined_commit()
    rig.core.outage = "it is down"
    rig.call(COMMIT, attempt=2, retried_ms=9)
    rig.core.outage = ""
    rig.replies.clear()
    assert (rig.call(COMMIT, attempt=3).serve(barrier(APPLIED)).ran, rig.said) == ([COMMIT], ACK)


@pytest.mark.parametrize(("last_retry_ms", "ran"), [(0, [COMMIT]), (7, [COMMIT]), (9, [])])
def test_each_retry_lifts_the_quarantine_once_whichever_attempt_arrives(last_retry_ms, ran):
    rig = with_quarantined_commit()
    rig.suspects.note_crash([Mark(OWN, "a", COMMIT, (1, 3), last_retry_ms)])
    assert rig.call(COMMIT, attempt=4, retried_ms=9).serve(barrier(APPLIED)).ran == ran


def test_commits_without_a_handler_share_one_statement_at_a_time(monkeypatch):
    monkeypatch.setattr(direct_calls, "MARKS_MAX", 2)
    rig = DirectRig()
    for step in "abcd":
        rig.call(COMMIT, step, NO_COMMIT)
    for steps in ("a", "bc", "d"):
        (job,) = rig.jobs
        assert job.barriers == [identity_of(step) for step in steps]
        assert job.number > rig.core.mark
        assert rig.replies == []
        rig.answer(jobs.MarkCommitted, set(job.barriers))
        assert [(one.step, one.status) for one in rig.replies] == [(s, Status.ACK) for s in steps]
        assert rig.core.mark == job.number
        rig.replies.clear()
    assert rig.jobs == []


@pytest.mark.parametrize("marked", [set(), Failure(FailureCause.LOST, "E_UNAVAILABLE", "why")])
def test_a_commit_that_the_statement_has_missed_gets_a_call_of_its_own(marked):
    rig = DirectRig().call(COMMIT, handlers=NO_COMMIT)
    rig.answer(jobs.MarkCommitted, marked)
    assert rig.core.mark == 0
    rig.serve(barrier(APPLIED))
    assert (rig.ran, rig.written, rig.said) == ([], (COMMITTED, OWN), ACK)


def test_a_barrier_outlasts_the_retention_while_a_late_prepare_may_still_meet_it():
    rig = DirectRig()
    rig.call(PREPARE)
    rig.call(ROLLBACK)
    rig.core.retention = Retention(began_ms_of(LATER_RUN))
    rig.sweeper.losses = []
    rig.core.now_ms += 60_000
    rig.sweep()
    (purge,) = (job for job in rig.jobs if isinstance(job, jobs.Purge))
    assert not purge.retention.has_expired(OWN)
