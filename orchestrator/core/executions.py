"""Locking steps: waits for locks, wounds, and restarts.

An execution is one run of a transaction's locking steps. A service wounds a transaction that holds
a lock for which an older transaction is waiting. A wounded transaction restarts only while it is
waiting for a lock itself, and every deadlock contains such a transaction. The shard then rolls back
the transaction's locking steps and runs them again as the next execution. The restart is not
logged. The transaction keeps its id, so it eventually becomes the oldest.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from raytx.orchestrator.core.delivery import Delivery
from raytx.orchestrator.core.effects import CoreCall
from raytx.orchestrator.core.states import Phase, RunState, StepEvent
from raytx.orchestrator.core.transaction import (
    NEVER_MS,
    AwaitedLock,
    Execution,
    StepProgress,
    Transaction,
)
from raytx.orchestrator.definitions.saga import Saga, Step
from raytx.orchestrator.limits import ECHO_CHARS_MAX, LOCK_MS_MAX, clipped
from raytx.orchestrator.wire.messages import (
    ALL_EXECUTIONS,
    Command,
    Inquiry,
    Kind,
    LockWait,
    first_execution,
)
from raytx.orchestrator.wire.records import Decided

# A sleeping flow loses its execution counter, so each wake raises the first execution number by
# this amount.
EXECUTIONS_PER_WAKE = 1 << 15


class LockPlan(NamedTuple):
    """A saga's locking steps, and the compensating steps that follow a locking step."""

    locking: frozenset[str]
    gated: frozenset[str]


class LockWaitReport(NamedTuple):
    """A step that waits for a lock, as operators see it.

    `key` is None for the set of all keys. `since_ms` is Unix ms.
    """

    transaction: str
    saga: str
    step: str
    service: str
    key: str | None
    holder: str
    since_ms: int


class Executions:
    """Maintains `Transaction.execution`.

    Attributes:
        serializable: the services whose steps are locking steps.
        waits: how many steps have had to wait for a lock, by service.
        restarts: by saga.
    """

    def __init__(self, call: CoreCall, delivery: Delivery, serializable: Collection[str]) -> None:
        self.serializable = frozenset(serializable)
        self.waits: Counter[str] = Counter()
        self.restarts: Counter[str] = Counter()
        self._call, self._delivery = call, delivery
        self._plans: dict[Saga, LockPlan] = {}

    def unblocked(self, txn: Transaction) -> Iterator[Step]:
        """Return the unsent steps of a saga that are not waiting for its locking steps.

        A compensating step that follows a locking step waits until all locking steps have voted
        yes, so that a restart never has to undo the compensating step.
        """
        saga, execution = txn.saga, execution_of(txn)
        assert saga is not None
        if saga not in self._plans:
            self._plans[saga] = lock_plan(saga, self.serializable)
        locking, gated = self._plans[saga]
        has_all_locks = all(txn.steps[name].phase is Phase.YES for name in locking)
        for step in saga.prepares:
            progress = txn.steps[step.name]
            if progress.phase is not Phase.WAITING or progress.due_ms != NEVER_MS:
                continue
            if step.name in gated and not has_all_locks:
                continue
            if step.name not in locking or not execution.releasing:
                yield step

    def on_yes(self, txn: Transaction, progress: StepProgress) -> None:
        """Record that a locking step has acquired its locks."""
        execution_of(txn).waiters.pop(progress.step.name, None)
        self._limit_hold(txn)

    def on_wait(self, txn: Transaction, progress: StepProgress, lock: LockWait) -> None:
        """Record that a step waits for a lock. Its service votes once the lock is granted."""
        waiters, step = execution_of(txn).waiters, progress.step
        if step.name not in waiters:
            self.waits[step.service] += 1
        since_ms = waiters[step.name].since_ms if step.name in waiters else self._call.wall_ms
        waiters[step.name] = AwaitedLock(lock, since_ms)
        progress.answered_attempt, progress.error_code = progress.attempt, ""
        self._delivery.service_limits.on_lock_wait(progress, self._call.now_ms)
        self._delivery.retry_at(txn, progress, step.prepare_retry.attempt_timeout_ms)
        self._give_way_if_due(txn)

    def remind(self, txn: Transaction, progress: StepProgress) -> None:
        """Resend a waiting prepare with the same attempt number, in case the vote was lost."""
        first_sent_ms = progress.first_sent_ms
        progress.answered_attempt = progress.attempt = progress.attempt - 1
        self._delivery.send(txn, progress)
        progress.first_sent_ms = first_sent_ms

    def on_inquiry(self, txn: Transaction, inquiry: Inquiry) -> None:
        """Handle a service's inquiry about a lock row, which may wound the transaction."""
        # Ignore wounds once a decision has been proposed, because the locks must then stay.
        if txn.deciding is not None or txn.decided is not None:
            return
        if txn.run_state is RunState.QUEUED or txn.is_parked:
            return
        execution = execution_of(txn)
        if inquiry.key is not None and (inquiry.wound or execution.held is None):
            execution.held = inquiry.step, inquiry.key
        # The lock row may be left over from before a crash.
        self._limit_hold(txn)
        if inquiry.wound and inquiry.execution == execution.number:
            execution.is_wounded = True
            self._give_way_if_due(txn)

    def on_released(self, txn: Transaction, progress: StepProgress) -> bool:
        """Record the rollback of a previous execution's step; return True if no others remain."""
        execution, step = execution_of(txn), progress.step
        if txn.flow is None:
            txn.add_step(step)
        else:
            # Remove the step, because the next execution may ask for different steps.
            txn.remove_step(step.name)
        execution.releasing -= 1
        return not execution.releasing

    def release_idle(self, txn: Transaction) -> None:
        """Release a parked transaction's locks. A lost rollback is resent at the next inquiry."""
        if txn.execution is None:
            return
        number = txn.execution.number
        txn.execution = Execution(number + 1)
        for progress in txn.steps.values():
            if progress.execution:
                step, effects = progress.step, self._call.effects
                effects.urgent.add(step.service)
                effects.commands[step.service].append(
                    Command(txn.id, step.name, Kind.ROLLBACK, 0, txn.epoch, "", execution=number)
                )

    def _limit_hold(self, txn: Transaction) -> None:
        execution = execution_of(txn)
        if execution.expires_ms == NEVER_MS:
            execution.expires_ms = self._call.now_ms + LOCK_MS_MAX
            self._delivery.arm(txn, execution.expires_ms)

    def _give_way_if_due(self, txn: Transaction) -> None:
        execution = execution_of(txn)
        if execution.is_wounded and execution.waiters:
            self._restart(txn, execution)

    def _restart(self, txn: Transaction, ended: Execution) -> None:
        """Roll back the locking steps; they run again when all rollbacks are acknowledged."""
        self.restarts[txn.begun.saga] += 1
        self._delivery.log(txn, "restarted", "DEBUG", step=next(iter(ended.waiters)))
        following = txn.execution = Execution(ended.number + 1, exclusive=True)
        for name, progress in list(txn.steps.items()):
            if progress.step.service not in self.serializable:
                continue
            progress.due_ms = progress.timeout_ms = NEVER_MS
            if progress.phase is Phase.WAITING:
                if txn.flow is not None:
                    txn.remove_step(name)
                continue
            txn.set_result(progress, None)
            txn.results.pop(name, None)
            following.releasing += 1
            txn.move_step(progress, StepEvent.RESTART)
            self._delivery.send_first(txn, progress, Kind.ROLLBACK)


def execution_of(txn: Transaction) -> Execution:
    """Return the execution number, which includes the epoch and so increases after recovery."""
    if txn.execution is None:
        wakes = 0 if txn.flow is None else len(txn.flow.records.wakes)
        txn.execution = Execution(first_execution(txn.epoch) + wakes * EXECUTIONS_PER_WAKE)
    return txn.execution


def finishing_execution(decided: Decided, kind: Kind) -> int:
    """Return which execution to finish: the decided one for a commit, or all for a rollback."""
    return decided.execution if kind is Kind.COMMIT else ALL_EXECUTIONS


def lock_plan(saga: Saga, serializable: Collection[str]) -> LockPlan:
    locking = frozenset(step.name for step in saga.prepares if step.service in serializable)
    gated = (step.name for step in saga.prepares if locking & saga.ancestors[step.name])
    return LockPlan(locking, frozenset(gated) - locking)


def lock_waits(transactions: Iterable[Transaction]) -> list[LockWaitReport]:
    """The steps that wait for a lock, the longest wait first."""
    found = [
        LockWaitReport(
            txn.id,
            txn.begun.saga,
            name,
            txn.steps[name].step.service,
            lock.key,
            lock.holder,
            since_ms,
        )
        for txn in transactions
        if txn.execution is not None
        for name, (lock, since_ms) in txn.execution.waiters.items()
    ]
    return sorted(found, key=lambda report: report.since_ms)


def describe_wait(lock: LockWait) -> str:
    what = "the set of all keys" if lock.key is None else _key_text(lock.key)
    return f"{what} is locked by transaction {lock.holder}"


def describe_hold(txn: Transaction) -> str:
    """Say which locks a transaction has held for too long."""
    services = {p.step.service for p in txn.steps.values() if p.execution and p.phase is Phase.YES}
    what = f"locks at {', '.join(sorted(services))}" if services else "locks"
    if (held := execution_of(txn).held) is not None:
        step, key = held
        what += f", such as {_key_text(key)} of step {step!r},"
    return f"transaction {txn.id} held {what} for {LOCK_MS_MAX} ms"


def _key_text(key: str) -> str:
    return f"key {clipped(key, ECHO_CHARS_MAX)!r}"
