"""Records in the log which rollbacks wait for which, so that operators can see the reason.

Most rollbacks take milliseconds, so a wait is recorded only once the awaited rollback is slow.

No rollback is parked before its flow's decision. If its provider may have forgotten its key, that
is recorded as a wait too. An operator ends it with a statement, or by resolving the step.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from raytx.errors import ErrorCode
from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.state.not_yet import RECORD_AFTER_MS
from raytx.orchestrator.core.state.states import Phase
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction, fate_of
from raytx.wire.messages import Kind, Reply, Status
from raytx.wire.reasons import Reason
from raytx.wire.records import Parked

# A long flow records only the waits of the steps that are next.
RECORDED_MAX: Final = 16
REVIEW_AFTER_MS: Final = 100


@dataclass(eq=False)
class RollbackWaits:
    _call: CoreCall
    _delivery: Delivery

    def review_soon(self, txn: Transaction) -> None:
        """Call this after a reply to a rollback. Replies that arrive together share one review."""
        self._delivery.arm(txn, self._call.now_ms + REVIEW_AFTER_MS)

    def review(self, txn: Transaction) -> None:
        """Bring the log up to date; called whenever the transaction's timer is due."""
        waiting = list(islice(_unsent_rollbacks(txn), RECORDED_MAX))
        if txn.ended or not waiting:
            return
        running = sorted(filter(_is_rolling_back, txn.steps.values()), key=_urgency)
        for progress in waiting:
            step = progress.step
            awaited = (other for other in running if txn.driver.is_undone_after(txn, step, other))
            if (other := next(awaited, None)) is None:
                self.end_wait(txn, step.name)
            elif other.parked or other.first_sent_ms + RECORD_AFTER_MS <= self._call.now_ms:
                self._record(txn, progress, _reason(other), Reason.ROLLBACK_ORDER)
            else:
                self._delivery.arm(txn, other.first_sent_ms + RECORD_AFTER_MS)

    def end(self, txn: Transaction, progress: StepProgress) -> None:
        """If a waiting rollback is sent now, the reasons of all recorded waits are outdated."""
        waits = txn.trouble.rollback_waits
        if waits and progress.step.name in waits and not txn.ended:
            for step in list(waits):
                if not txn.trouble.has_forgotten_key(step):
                    self.end_wait(txn, step)

    def review_key(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        """Begin or end a rollback's wait for a statement, according to its service's reply."""
        is_forgotten = reply.code == ErrorCode.KEY_FORGOTTEN
        if not txn.trouble.has_forgotten_key(progress.step.name):
            # The reply to an earlier attempt may predate a statement.
            if is_forgotten and txn.decided is None and reply.attempt == progress.attempt:
                reason = Reason(reply.reason_code or Reason.FORGOTTEN_PREPARE)
                self._record(txn, progress, reply.message, reason)
        elif progress.parked or progress.phase is Phase.DONE or _has_called(reply):
            self.end_wait(txn, progress.step.name)

    def end_wait(self, txn: Transaction, step: str) -> None:
        if txn.trouble.end_rollback_wait(step):
            self._call.append(Parked.end_wait(txn.id, step, self._call.wall_ms))

    def _record(self, txn: Transaction, progress: StepProgress, reason: str, code: Reason) -> None:
        step = progress.step
        earlier = txn.trouble.rollback_wait(step.name)
        record = Parked.wait(
            txn.id,
            step.name,
            earlier.at_ms if earlier else self._call.wall_ms,
            reason=reason,
            service=step.service,
            reason_code=code,
        )
        if record != earlier:
            txn.trouble.note_rollback_wait(record)
            self._call.append(record)


def _unsent_rollbacks(txn: Transaction) -> Iterator[StepProgress]:
    """Yield the steps that are to be undone but have to wait, the latest first."""
    if txn.decided is not None:
        unsent = (name for name, one in reversed(txn.steps.items()) if one.phase < Phase.FINISHING)
        names = (
            name for name in unsent if fate_of(txn.decided, name, is_locking=False) is Kind.ROLLBACK
        )
    elif txn.flow is not None and txn.flow.unreleased:
        names = (name for name in reversed(txn.steps) if name in txn.flow.unreleased)
    else:
        return
    for name in names:
        progress = txn.steps[name]
        is_unsent = progress.phase < Phase.FINISHING and not progress.step.is_performed
        if is_unsent and progress is not txn.turn:
            yield progress


def _has_called(reply: Reply) -> bool:
    """Whether the service has gone ahead with a call, as it does after a deploy."""
    return reply.status is Status.NOT_YET or (reply.calls > 0 and not reply.is_queued)


def _is_rolling_back(progress: StepProgress) -> bool:
    return progress.phase is Phase.FINISHING and progress.kind is Kind.ROLLBACK


def _urgency(rollback: StepProgress) -> tuple[bool, int]:
    """Sort the parked rollbacks first, and then the oldest."""
    return not rollback.parked, rollback.first_sent_ms


def _reason(awaited: StepProgress) -> str:
    """The text has no error code, because a code that kept changing would fill the log."""
    if awaited.parked:
        why = "is parked"
    elif awaited.error_code == ErrorCode.KEY_FORGOTTEN:
        why = "needs an operator, because its provider may have forgotten its key"
    elif awaited.error_code:
        why = "keeps failing"
    elif awaited.is_undone_once:
        why = "is repeated once its unanswered call can no longer arrive"
    else:
        why = "has not finished"
    step = awaited.step
    return f"its rollback waits for that of step {step.name} at {step.service}, which {why}"
