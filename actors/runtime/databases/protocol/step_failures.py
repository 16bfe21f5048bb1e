"""Handles a `transact_` step or a seal whose job has failed. A handler's refusal is no failure.

Depending on the cause, the service repeats the step, refuses it, has the shard retry it, or has the
whole flow run again. `shared_policy/services` has the rules. A failed COMMIT goes to
`last_commits`.
"""

from __future__ import annotations

from collections import deque
from typing import Final, Protocol

from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.direct_calls import SharedCore
from raytx.actors.runtime.databases.protocol.entries import SqlEntry
from raytx.actors.runtime.databases.protocol.jobs import (
    KEEPS_TRANSACTION,
    Answer,
    ExecutionId,
    Failure,
    FailureCause,
)
from raytx.actors.runtime.steps.work import Work
from raytx.errors import ErrorCode
from raytx.shared_policy import services as rules
from raytx.wire.ids import is_id
from raytx.wire.messages import A_ROW, Command, LockWait, Status
from raytx.wire.step_names import BUILT_IN, StepKind

# How many flows are remembered that have had the one rerun which a kind of failure allows.
REMEMBERED_MAX: Final = 1_000
_PERMANENT: Final = (FailureCause.CONSTRAINT, FailureCause.INVALID)
_MAY_HAVE_PREPARED: Final = (FailureCause.LOST, FailureCause.WORKER_LOST)


class FailingCore(SharedCore, Protocol):
    """The parts of `DatabaseCore` that `StepFailures` needs."""

    now_ms: int
    prepares_early: bool
    votes: dict[ExecutionId, int]

    def answer(self, entry: SqlEntry, answer: Answer | None) -> None: ...

    def report(self, entry: SqlEntry) -> None: ...

    def rerun(self, work: Work, failure: Failure) -> None: ...


def with_holder(failure: Failure, lock: LockWait | None) -> Failure:
    """Name the other program in a lock timeout, whose message from the server does not."""
    if failure.cause is not FailureCause.LOCKED or lock is None or lock.key != A_ROW:
        return failure
    if is_id(lock.holder):
        return failure
    return failure._replace(message=f"{failure.message}; the lock's holder was {lock.holder}")


class StepFailures:
    def __init__(self, core: FailingCore) -> None:
        self._core = core
        self._expired: deque[str] = deque(maxlen=REMEMBERED_MAX)
        self._renewed: deque[str] = deque(maxlen=REMEMBERED_MAX)

    def handle(self, entry: SqlEntry, failure: Failure) -> None:
        if failure.cause is FailureCause.EXPIRED:
            failure = self._after_expiry(entry, failure)
        elif failure.may_be_stale:
            failure = self._after_key_violation(entry, failure)
        (cause, code, message, retry_after_ms, reason, _) = failure
        work = entry.messages[len(entry.answers)]
        command = work.command
        is_seal = work.command.step_kind is StepKind.SEAL
        if cause is FailureCause.LOCKED and rules.repeats_after_lock_timeout(command):
            # `DatabaseCore.advance` repeats the step in this transaction.
            return
        if self._is_answer(failure, command):
            self._core.answer(entry, Answer(result=b"", code=str(code), message=message))
            return
        # A web app may have prepared the write, although its response was lost.
        if self._core.prepares_early and cause in _MAY_HAVE_PREPARED:
            self._core.votes.setdefault(entry.execution_id, self._core.now_ms)
        del entry.messages[command.position]
        self._core.report(entry)
        if cause is FailureCause.MISFIT:
            self._core.reply(
                work, Status.NO, code, message, has_committed=entry.recorded_steps is not None
            )
        elif cause in jobs.CONFLICTS or is_seal:
            # Unlike a retry, a rerun frees the votes in the other databases at once.
            self._core.rerun(work, failure)
        else:
            status = Status.NOT_SERVING if cause is FailureCause.UNREACHABLE else Status.ERROR
            self._core.reply(
                work, status, code, message, retry_after_ms=retry_after_ms, reason_code=reason
            )
        # The transaction stays open only if it is intact and has other steps.
        is_usable = cause in KEEPS_TRANSACTION
        if not (is_usable and entry.messages) or command.step_kind in BUILT_IN:
            self._core.drop(entry)

    def _after_expiry(self, entry: SqlEntry, failure: Failure) -> Failure:
        command = entry.messages[len(entry.answers)].command
        if rules.fails_after_expiry(command, is_repeated=entry.transaction in self._expired):
            return Failure(FailureCause.MISFIT, ErrorCode.TIMEOUT, failure.message)
        self._expired.append(entry.transaction)
        return failure._replace(cause=FailureCause.CONFLICT)

    def _after_key_violation(self, entry: SqlEntry, failure: Failure) -> Failure:
        is_repeated = entry.transaction in self._renewed
        if not rules.needs_new_snapshot(len(entry.messages), is_repeated=is_repeated):
            return failure
        self._renewed.append(entry.transaction)
        return Failure(FailureCause.CONFLICT, code="", message=failure.message)

    def _is_answer(self, failure: Failure, command: Command) -> bool:
        """Whether a failure refuses its step like a handler, so that the execution goes on."""
        if failure.cause is FailureCause.MISFIT:
            return self._core.prepares_early and rules.refuses_web_misfit(command, failure.code)
        return failure.cause in _PERMANENT and rules.refuses_after_permanent_error(command)
