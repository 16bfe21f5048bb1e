"""The interface between the commit protocol and the two kinds of transaction.

The protocol sends steps, decides and finishes in the same way for all transactions. A *driver*
chooses the steps, and knows where they and their results are stored: `SagaDriver` follows a
definition, and `FlowDriver` runs a function. No other part of the core tells the two apart.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from raytx.orchestrator.core.executions import execution_of
from raytx.orchestrator.core.step_progress import NEVER_MS, AnyStep, StepProgress
from raytx.orchestrator.core.transaction import Transaction
from raytx.orchestrator.core.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.definitions.saga import Saga
from raytx.orchestrator.wire.messages import OutcomeMessage
from raytx.orchestrator.wire.records import Begun, Decided, FlowEnd, LoggedStep, StoredTransaction


class Driver(ABC):
    """Drives all transactions of one kind in a shard. The defaults are those of a plain saga."""

    def __init__(self, protocol: TwoPhaseCommit) -> None:
        self._call, self._delivery = protocol.call, protocol.delivery
        self._prepares, self._decisions = protocol.prepares, protocol.decisions
        self._executions, self._protocol = protocol.executions, protocol

    @abstractmethod
    def open(
        self, begun: Begun, saga: Saga | None, epoch: int, stored: StoredTransaction | None = None
    ) -> Transaction:
        """Create a transaction in memory: a new one, or the one that the log has stored."""

    @abstractmethod
    def reset_steps(self, txn: Transaction) -> None:
        """Give a transaction without steps those that are known before it runs."""

    def definition_of(self, _stored: StoredTransaction, deployed: Saga | None) -> Saga | None:
        """Return the definition with which a stored transaction continues."""
        return deployed

    def steps_to_log(self, _saga: Saga) -> tuple[LoggedStep, ...]:
        """Return the value of `Begun.after_abort`."""
        return ()

    @abstractmethod
    def start(self, txn: Transaction) -> None:
        """Send the first prepares, and set the timer of the deadline."""

    @abstractmethod
    def proceed(self, txn: Transaction) -> None:
        """Send the steps that are ready, or conclude. Every new execution begins this way."""

    @abstractmethod
    def replay(self, txn: Transaction) -> None:
        """Derive the requests again from the latest votes, and restart if any has changed."""

    def advance(self, txn: Transaction) -> None:
        """Continue after a locking step has changed its vote, or after its conditions were met."""
        execution = execution_of(txn)
        if execution.has_changed:
            # Wait until every void vote has been replaced.
            if all(progress.vote.after for progress in execution.unsettled):
                execution.has_changed, execution.conclusion = False, None
                self.replay(txn)
        elif execution.conclusion is not None:
            self._prepares.conclude(txn, execution.conclusion)
        elif not execution.unsettled:
            self.on_settled(txn)

    def on_settled(self, txn: Transaction) -> None:  # noqa: B027 - optional
        """Send the steps that were waiting for the conditions of all votes to be met."""

    @abstractmethod
    def on_yes(self, txn: Transaction, progress: StepProgress) -> None:
        """Continue after a step's first vote, which was yes."""

    def on_failure(self, txn: Transaction, progress: StepProgress, code: str, message: str) -> None:
        """Handle a compensating step that was refused or has timed out."""
        self._decisions.decide_abort(txn, code, message, progress)

    def on_rollback_reply(self, txn: Transaction, progress: StepProgress) -> None:  # noqa: B027 - optional
        """Handle a reply to the rollback of an abandoned step before the decision."""

    def due_ms(self, _txn: Transaction) -> int:
        """Return when to call `on_due`."""
        return NEVER_MS

    def on_due(self, txn: Transaction) -> None:  # noqa: B027 - optional
        """Handle the driver's own timer."""

    def stop(self, txn: Transaction) -> None:  # noqa: B027 - optional
        """Stop choosing steps, because the transaction is decided, parked or forgotten."""

    def logged_request(self, _progress: StepProgress) -> bytes | None:
        """Return a step's request, or None if a request builder must make it."""
        return None

    @abstractmethod
    def will_freeze(self, txn: Transaction) -> bool:
        """Whether a compensating step is expected to follow the locking steps."""

    @abstractmethod
    def reset_locking_step(self, txn: Transaction, progress: StepProgress) -> None:
        """Forget a locking step of an execution that has ended."""

    def is_held_up_by(self, _txn: Transaction, _progress: StepProgress) -> bool:
        """Whether the transaction cannot continue without an answer to this step's message."""
        return True

    def end_of_abort(self, _txn: Transaction) -> FlowEnd | None:
        """Return the data to store with an ABORT."""
        return None

    @abstractmethod
    def knows_steps(self, txn: Transaction) -> bool:
        """Whether the steps to finish are known, which may need the deployed definition."""

    def plan_commit(self, txn: Transaction, decided: Decided) -> None:  # noqa: B027 - optional
        """Make the transaction's steps those that its COMMIT must finish."""

    def unlisted_steps(self, _txn: Transaction, _decided: Decided) -> Iterable[AnyStep]:
        """Return the steps that only the decision, or only Begun, names."""
        return ()

    @abstractmethod
    def may_hold(self, progress: StepProgress) -> bool:
        """Whether a step that this run has not sent may still hold something at its service."""

    def performs_to_try(self, txn: Transaction, _acknowledged: AnyStep | None) -> Iterable[AnyStep]:
        """Return the performs that may have become ready."""
        return [one.step for one in txn.steps.values() if one.step.is_performed]

    @abstractmethod
    def rolls_back_in_reverse(self, txn: Transaction) -> bool:
        """Whether the next two methods apply. Parked and locking steps never delay a rollback."""

    @abstractmethod
    def must_roll_back_later(self, txn: Transaction, step: AnyStep) -> bool:
        """Whether a later step must be rolled back first."""

    def steps_before(self, txn: Transaction, step: AnyStep) -> Iterable[str]:
        """Return the steps whose rollbacks may have been waiting for this step's rollback."""
        return txn.steps if txn.may_be_parked or self._executions.serializable else step.after

    @abstractmethod
    def knows_results(self, txn: Transaction) -> bool:
        """Whether the outcome of a commit can be reported."""

    @abstractmethod
    def committed(self, txn: Transaction, decided: Decided, number: int) -> OutcomeMessage:
        """The outcome of a commit, as the answer to a client's request `number`."""

    def invariants(self, txn: Transaction) -> Iterator[tuple[bool, str]]:
        """Yield whether each further invariant of an undecided transaction holds."""
        yield not txn.finishing_steps(), "only abandoned steps finish before the decision"


class Drivers(NamedTuple):
    """The drivers of a shard."""

    sagas: Driver
    flows: Driver

    def of(self, kind: Saga | Begun) -> Driver:
        return self[kind.is_flow]
