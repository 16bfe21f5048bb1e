"""Moves committed transactions out of memory while their after-commit steps wait.

A transaction is *held up* if every service has applied its commit, and each of its remaining steps
has failed, is waiting, or is taking long. A limited number of held-up transactions per operation
stay in memory, where they are retried and parked as usual; see `outlets`. Any further one is
*deferred*: it sleeps in the log until its outlet has room. A dead consumer thus costs only disk.
After a restore, steps that are parked with E_FAILOVER keep their places too. If they fill the
outlet, the operation's new steps wait until an operator has dealt with them.

A `Deferral` records which steps are done, and a saga's results, so that a wake sends only the other
steps. One of those may have succeeded unnoticed, so services keep their rows; see `Watermark`.
"""

from __future__ import annotations

from msgspec.structs import replace

from raytx.errors import ErrorCode
from raytx.limits import FLOW_BYTES_MAX
from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.commit.finishing import Finishing
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.load.outlets import outlet_of
from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.orchestrator.core.state.states import Phase, Trust
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.messages import Reply, Status
from raytx.wire.records import Decided, Deferral, FlowEnd, Parked, StepAnswer, TransactionState
from raytx.wire.step_names import StepKind

# A step that has failed sleeps for one in this many parts of the time since its commit, so that its
# retries thin out during a long outage, but always within the limits below.
BACKOFF_PARTS = 2
BACKOFF_MS_MIN = 1_000
BACKOFF_MS_MAX = 60_000
# A review looks at every step, so a transaction gets one only after a reply for each this many of
# its steps. Its timers cause reviews too.
STEPS_PER_REPLY = 32


class Deferrals:
    """Keeps the outlets up to date, and defers the transactions for which they have no room."""

    def __init__(
        self,
        call: CoreCall,
        delivery: Delivery,
        open_transactions: OpenTransactions,
        finishing: Finishing,
    ) -> None:
        self._call = call
        self._delivery = delivery
        self._open = open_transactions
        self._finishing = finishing
        self._outlets = delivery.outlets

    def note_reply(self, txn: Transaction, reply: Reply) -> None:
        """Count the success or failure of a perform."""
        progress = txn.steps.get(reply.step)
        # Starts and signals have no outlet, or one paused flow would hold back those of all others.
        if (
            progress is None
            or not progress.step.after_commit
            or progress.step_kind is StepKind.SEND
        ):
            return
        if reply.status is Status.ACK:
            self._outlets.note_success(txn.id, progress.step, has_woken=txn.recovered)
        elif reply.is_set_aside:
            # The provider may have limited only this step's recipient.
            return
        elif reply.is_bad_request:
            self._outlets.note_bad_request(progress.step)
        elif reply.status in (Status.ERROR, Status.NOT_SERVING) or (
            reply.status is Status.NOT_YET and reply.code
        ):
            # A `NotYet` with a code comes from a circuit breaker, and so means an outage too.
            self._outlets.note_failure(txn.id, progress.step)

    def is_review_due(self, txn: Transaction) -> bool:
        """Count a reply, and say whether the transaction must be reviewed now."""
        if len(txn.steps) <= STEPS_PER_REPLY or not self._open.has(txn):
            return True
        return txn.trouble.count_reply() % (len(txn.steps) // STEPS_PER_REPLY) == 0

    def review(self, txn: Transaction) -> bool:
        """Update a transaction's place in the outlets; return True if it is deferred instead."""
        if not self._open.has(txn):
            self._outlets.leave(txn.id)
            return False
        left = _performs_under_way(txn)
        # An operator must decide about the steps of a backup, which keep their place until then.
        if not left or any(progress.error_code == ErrorCode.FAILOVER for progress in left):
            return False
        if not all(map(_is_lagging, left)):
            return False
        if not any(self._has_room(txn, progress) for progress in left) and self._defer(txn, left):
            return True
        places = [self._members(txn, progress) for progress in left]
        self._outlets.leave(txn.id)
        for members in places:
            members.add(txn.id)
        self._open.note_lagging(txn)
        return False

    def _members(self, txn: Transaction, progress: StepProgress) -> set[str]:
        """Return the part of its outlet to which a step belongs."""
        outlet = self._outlets.get(outlet_of(progress.step))
        has_waited = progress.error_code or progress.waits or progress.parked
        is_calling = progress.attempt and not has_waited and txn.id not in outlet.resting
        return outlet.calling if is_calling else outlet.resting

    def _has_room(self, txn: Transaction, progress: StepProgress) -> bool:
        outlet = self._outlets.get(outlet_of(progress.step))
        members = self._members(txn, progress)
        if txn.id in members:
            return True
        if not progress.attempt and self._outlets.delays(txn.id, progress.step):
            return False
        size_max = (
            self._outlets.calling_max if members is outlet.calling else self._outlets.resting_max
        )
        return len(members) < size_max

    def _defer(self, txn: Transaction, left: list[StepProgress]) -> bool:
        steps = txn.steps.values()
        # Callers, trials and operators all need the transaction to stay in memory.
        if (
            txn.audience.callers
            or txn.trust is not Trust.TRUSTED
            or any(other.parked for other in steps)
        ):
            return False
        done = _done_steps(txn)
        if sum(len(answer.result) for answer in done) > FLOW_BYTES_MAX:
            return False
        first = left[0]
        wall_ms = self._call.wall_ms
        until_ms = wall_ms + min(self._backoff_ms(txn, other) for other in left)
        deferral = Deferral(first.step.name, outlet_of(first.step), until_ms, done)
        why = first.error_message or first.error_code or "earlier calls are still waiting"
        self._call.append(Parked.defer(txn.id, wall_ms, deferral, why, first.step.service))
        for progress in left:
            self._delivery.withdraw(txn, progress)
        self._finishing.forget(txn)
        self._outlets.leave(txn.id)
        return True

    def _backoff_ms(self, txn: Transaction, progress: StepProgress) -> int:
        if not progress.attempt:
            return 0
        assert txn.decided is not None
        age_ms = self._call.wall_ms - txn.decided.at_ms
        backoff_ms = min(max(age_ms // BACKOFF_PARTS, BACKOFF_MS_MIN), BACKOFF_MS_MAX)
        # A service may ask for a longer delay. During a call, the timer is only a timeout.
        has_delay = not progress.outside_calls and progress.due_ms != NEVER_MS
        return max(backoff_ms, progress.due_ms - self._call.now_ms if has_delay else 0)


def with_results(decided: Decided, deferral: Deferral) -> Decided:
    """Add a deferred saga's results to its decision, so that no service needs to be asked."""
    if decided.flow is not None:
        return decided
    prepared = {item.partition("@")[0] for item in decided.outline.split()}
    return replace(
        decided, flow=FlowEnd([answer for answer in deferral.done if answer.step in prepared])
    )


def _done_steps(txn: Transaction) -> list[StepAnswer]:
    assert txn.decided is not None
    done = [progress for progress in txn.steps.values() if progress.phase is Phase.DONE]
    # Only a saga, which has an outline, builds its requests from the results in the ledgers.
    if txn.decided.outline:
        return [StepAnswer(progress.step.name, progress.result or b"") for progress in done]
    return [StepAnswer(progress.step.name) for progress in done if progress.step.is_performed]


def _performs_under_way(txn: Transaction) -> list[StepProgress]:
    """Return the unfinished performs that are due, unless the transaction has other work left."""
    if txn.state is not TransactionState.COMMITTING or txn.counts.unapplied or txn.ended:
        return []
    left = [progress for progress in txn.steps.values() if progress.phase is not Phase.DONE]
    if any(
        progress.step_kind is StepKind.SEND or not progress.step.is_performed for progress in left
    ):
        return []
    return [progress for progress in left if progress.phase is Phase.FINISHING or progress.parked]


def _is_lagging(progress: StepProgress) -> bool:
    """Whether a step is past the first attempt that usually finishes it, or may not make that."""
    return progress.attempt != 1 or progress.answered_attempt > 0 or progress.parked
