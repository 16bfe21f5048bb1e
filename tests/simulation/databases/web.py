"""The `Database` of a simulated web service, whose steps are prepared by a participant.

A step is one envelope, and the participant runs the step's whole handler. The network loses,
delays and doubles envelopes, and some replicas lack the middleware.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Any, override

from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.jobs import (
    Answer,
    ExecutionId,
    Failure,
    FailureCause,
    Receipt,
)
from raytx.actors.runtime.databases.web import outcomes
from raytx.actors.runtime.databases.web.envelope import (
    EndpointError,
    NoAnswerError,
    NoMiddlewareError,
    Prepare,
    WebEnvelope,
    WebOutcome,
    WebReply,
    WebRequest,
    WebResponse,
)
from raytx.actors.runtime.databases.web.session import EarlyVote, EarlyWrite
from raytx.actors.runtime.handlers.invocation import read_request
from raytx.actors.runtime.under_test.fault_injection import SIMULATED_FAILURE
from raytx.wire.receipt_names import OrderName
from simulation.databases.lanes import DELAYS_MS, LOST, Done, SimulatedDatabase
from simulation.databases.server import Blocked, OpenTransaction, Prepared, Savepoint
from simulation.engine.layered import SimulatedProcess
from simulation.engine.observers.situations import Situation

_FAULTS = ("old replica", "lost response", "late copy", "second copy", "slow app", "abandoned")
_STATES = {
    FailureCause.LOCKED: "55P03",
    FailureCause.STALE: "40001",
    FailureCause.CONFLICT: "23505",
}


@dataclass
class _Execution:
    """What a `WebSession` remembers. `prepared` is its proof, and the checks need `reads`."""

    vote: EarlyVote
    began: jobs.BeginResult
    reads: list[Savepoint] = field(default_factory=list)
    prepared: Prepared | None = None


@dataclass
class _Post:
    """An envelope. Its claim is held until it is answered, or until `session` ends."""

    session: OpenTransaction
    run: jobs.Run
    receipt: Receipt | None
    sent_ms: int
    done: Done
    is_answered: bool = False

    @property
    def vote(self) -> ExecutionId:
        return ExecutionId(self.run.command.transaction, self.run.command.execution)


class SimulatedWebDatabase(SimulatedDatabase):
    """The service's `writes(request)` says whether an envelope is to be prepared."""

    def __init__(self, process: SimulatedProcess, operations: Any, service: Any) -> None:
        super().__init__(process, operations, service)
        self._service = service
        self._executions: dict[OpenTransaction | None, _Execution] = {}

    @override
    def _do(self, lane: int, job: jobs.Job) -> object:
        if isinstance(job, jobs.Finish) and (db := self._open.get(lane)) in self._server.open:
            self._undo(self._executions[db], 0)
        if isinstance(job, jobs.Suspend):
            if (execution := self._executions.get(self._open.get(lane))) is None:
                return LOST
            return None if execution.vote.exists else self._suspend(execution.reads)
        result = super()._do(lane, job)
        if isinstance(result, jobs.BeginResult):
            vote = EarlyVote(self._service.name)
            reads = self._resumed_reads(job)
            self._executions[self._open[lane]] = _Execution(vote, result, reads)
        return result

    @override
    def _continue(self, db: OpenTransaction | None, job: Any, done: Done) -> None:
        if db is None or db not in self._server.open:
            done(LOST)
        elif db not in self._executions:
            # The participant's transaction has been waiting for a row.
            self._resume(db, job, done)
        elif isinstance(job, jobs.Undo):
            self._cluster.reach(Situation.SQL_UNDO)
            self._undo(self._executions[db], job.position)
            done(None)
        elif isinstance(job, jobs.Seal):
            self._seal_early(db, job, done)
        else:
            self._post(db, job, done)

    def _undo(self, execution: _Execution, position: int) -> None:
        execution.reads = [one for one in execution.reads if one.command.position < position]
        if write := execution.vote.take(position):
            self._server.withdraw(write.vote, execution.prepared)

    def _seal_early(self, db: OpenTransaction, seal: jobs.Seal, done: Done) -> None:
        execution = self._executions[db]
        contents = self._server.contents
        if (write := execution.vote.take()) is None:
            self._occupy(db, seal, done)
        elif contents.votes.get(write.vote) is not execution.prepared:
            done(LOST)
        else:
            execution.prepared.savepoints[:0] = execution.reads
            contents.answers[write.vote] = seal.receipt.steps
            self._server.end(db)
            done(None)

    def _occupy(self, db: OpenTransaction, seal: jobs.Seal, done: Done) -> None:
        if db.wait is None:
            db.savepoints = self._executions[db].reads.copy()
        super()._continue(db, seal, done)

    def _post(self, db: OpenTransaction, run: jobs.Run, done: Done) -> None:
        cluster = self._cluster
        execution = self._executions[db]
        try:
            execution.vote.check_may_send(run.command.step)
        except jobs.StepFailedError as error:
            done(error.failure)
            return
        post = _Post(db, run, self._receipt(execution, run), cluster.now_ms, done)
        fault = ""
        delay_ms = 0
        if cluster.faulty and cluster.rng.hits("envelope", cluster.options.database_errors * 4):
            fault = cluster.rng.pick("how envelope", _FAULTS)
            delay_ms = cluster.rng.pick("how envelope", (0, *DELAYS_MS))
            cluster.note("envelope fails", f"{self._process} {post.vote} {fault}, {delay_ms} ms")
        self._carry(post, fault, delay_ms)

    def _receipt(self, execution: _Execution, run: jobs.Run) -> Receipt | None:
        command = run.command
        receipts = self._server.contents.receipts
        request = read_request(self._operations[command.operation], command, accepted=False)
        if not self._service.writes(request):
            return None
        if (old := execution.began.receipt) and old.identity in receipts:
            name = f"(expired) {old.transaction}"
            receipts[name] = receipts.pop(old.identity)._replace(identity=name)
        name = OrderName.decode(command.sql.order).name
        number = execution.began.top + 1
        return Receipt(
            name, command.transaction, command.execution, max(run.number, number), steps=b""
        )

    def _carry(self, post: _Post, fault: str, delay_ms: int) -> None:
        def arrive(after_ms: int, pause_ms: int, answer: Any) -> None:
            self._cluster.after(after_ms, None, partial(self._arrive, post, pause_ms, answer))

        answer = partial(self._receive, post)
        lost = NoAnswerError(SIMULATED_FAILURE)
        if self._cluster.now_ms < self._server.app_down_until_ms:
            answer(NoMiddlewareError(SIMULATED_FAILURE, 502))
        elif fault == "old replica":
            answer(NoMiddlewareError(SIMULATED_FAILURE, 404))
        elif fault == "lost response":
            arrive(1, 0, lambda *_: self._cluster.after(delay_ms, None, partial(answer, lost)))
        elif fault in ("late copy", "abandoned"):
            # The gateway gives up before the app has begun, or while it is working.
            arrive(*((delay_ms, 0) if fault == "late copy" else (1, delay_ms)), lambda *_: None)
            self._cluster.after(2, None, partial(answer, lost))
        else:
            arrive(1, delay_ms if fault == "slow app" else 0, answer)
        if fault == "second copy":
            arrive(self._cluster.rng.pick("copy after", (1, 1, 300)), delay_ms, lambda *_: None)

    def _arrive(self, post: _Post, pause_ms: int, answer: Any) -> None:
        """Begin the participant's transaction. raytx may lack the right to end it."""
        cluster = self._cluster
        if cluster.now_ms < self._server.down_until_ms:
            answer(WebReply(WebOutcome.ERROR, SIMULATED_FAILURE))
        elif not self._is_claimed(post):
            cluster.reach(Situation.ENVELOPE_UNCLAIMED)
            answer(WebReply(WebOutcome.UNCLAIMED))
        else:
            db = self._server.begin(post.session.name, is_serializable=self._is_serializable)
            chance = cluster.options.database_errors * 4
            db.is_detached = cluster.faulty and cluster.rng.hits("no right to signal", chance)
            ended = partial(self._ended, post, db, answer)
            cluster.after(pause_ms, None, partial(self._continue, db, post, ended))

    def _is_claimed(self, post: _Post) -> bool:
        return not post.is_answered and post.session in self._server.open

    def _resume(self, db: OpenTransaction, post: _Post, done: Done) -> None:
        if db.wait is None:
            db.savepoints.append(Savepoint(post.run.command))
        db.wait = None
        try:
            result = self._handle(db, post.run)
            is_due = post.receipt and isinstance(result, Answer) and not result.code
            failure = self._seal(db, jobs.Seal(post.receipt, None)) if is_due else None
        except Blocked as blocked:
            self._wait(db, blocked.args[0], partial(self._continue, db, post, done), done)
            return
        done(failure or result)

    def _ended(self, post: _Post, db: OpenTransaction, answer: Any, result: Any) -> None:
        self._server.end(db)
        if isinstance(result, Failure) and result.cause in _STATES:
            answer(WebReply(WebOutcome.CONFLICT, result.message, _STATES[result.cause]))
        elif result is LOST:
            answer(WebReply(WebOutcome.ERROR, SIMULATED_FAILURE))
        else:
            is_success = isinstance(result, Answer) and not result.code
            outcome = WebOutcome.PREPARED if is_success and post.receipt else WebOutcome.ROLLED_BACK
            answer(WebReply(outcome, responses=[WebResponse(200 if is_success else 409)]), result)

    def _receive(self, post: _Post, reply: WebReply | EndpointError, result: Any = None) -> None:
        post.is_answered = True
        command = post.run.command
        execution = self._executions[post.session]
        prepared = self._server.contents.votes.get(post.vote)
        if post.session not in self._server.open:
            result = LOST
        elif failure := self._failure_of(post, reply, is_prepared=prepared is not None):
            sessions = [one for one in self._server.open if one.name == post.session.name]
            result = outcomes.settled(failure, lambda: bool(prepared or sessions[1:]))
        elif reply.outcome is WebOutcome.PREPARED:  # type: ignore[union-attr]
            self._cluster.reach(Situation.PREPARED_EARLY)
            execution.vote.note_prepared(EarlyWrite(command, ""))
            execution.prepared = prepared
        elif isinstance(result, Answer) and not result.code:
            execution.reads.append(Savepoint(command, result=result.result))
        post.done(result)

    def _failure_of(self, post: _Post, reply: Any, *, is_prepared: bool) -> Failure | None:
        if isinstance(reply, EndpointError):
            return outcomes.failure_of_error(reply)
        prepare = Prepare(name="", role="", schema="", receipt=("",) * 5) if post.receipt else None
        envelope = WebEnvelope(
            claim=0,
            session="",
            lock_timeout_ms=self._lock_timeout_ms,
            timeout_ms=0,
            prepare=prepare,
            requests=[WebRequest("POST", "/")],
        )
        waited_ms = self._cluster.now_ms - post.sent_ms
        return outcomes.failure_of_reply(
            envelope, reply, is_prepared=is_prepared, waited_ms=waited_ms
        )
