"""Finishes the rollbacks of abandoned steps while their flow sleeps.

A flow does not stay awake for a slow rollback. The stage of its wait says that rollbacks are left,
and the log then reports the sleeper as due from time to time, without waking it. The shard opens a
copy of the transaction that runs no code and can decide nothing. That copy only sends the rollbacks
in their order. Once they are done, a `RolledBack` record ends the log's checks.

The stages of releases up to 0.13.0 do not say that rollbacks are left. For such a sleeper, the
checks begin when a service asks about one of its abandoned steps.

A copy may be dropped at any time, because the next check or the wake starts over.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from raytx.orchestrator.core.commit.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.core.flows.abandoned_steps import (
    is_rollback_failing,
    release_rollback,
    rollbacks_due,
)
from raytx.orchestrator.core.flows.step_answers import flow_of
from raytx.orchestrator.core.recovery.recovery import Recovery
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.messages import Inquiry, Reply
from raytx.wire.records import RolledBack, RollingBack, StoredTransaction

# Beyond this number, each new copy replaces the oldest one.
COPIES_MAX: Final = 1_024


class SleepersRollbacks:
    """`by_id` has the copies, which are not among the shard's open transactions."""

    def __init__(self, protocol: TwoPhaseCommit, recovery: Recovery) -> None:
        self._protocol = protocol
        self._recovery = recovery
        self.by_id: dict[str, Transaction] = {}

    def check(self, sleeper: StoredTransaction) -> None:
        """Send a sleeper's rollbacks, unless that is under way already."""
        if sleeper.begun.transaction not in self.by_id:
            self._open_copy(sleeper)

    def on_inquiry(self, stored: StoredTransaction, inquiry: Inquiry) -> None:
        """Make the log check a sleeper's rollbacks, if a service has yet to finish one."""
        records = stored.sleeper
        if records is None or records.wait is None or records.wake_ms != records.wait.until_ms:
            return
        if stored.has_abandoned(inquiry.step) and not inquiry.is_finished:
            self._protocol.call.append(RollingBack(inquiry.transaction))

    def release(self, sleeper: StoredTransaction, step: str) -> None:
        """Send a rollback again, now that the log has an operator's statement about it."""
        txn = self.by_id.get(sleeper.begun.transaction) or self._open_copy(sleeper)
        release_rollback(self._protocol, txn, step)
        self._review(txn)

    def is_failing(self, sleeper: StoredTransaction, step: str) -> bool:
        if (txn := self.by_id.get(sleeper.begun.transaction)) is not None:
            return is_rollback_failing(txn, step)
        return any(wait.step == step for wait in sleeper.forgotten_rollbacks)

    def is_under_way(self, sleeper: StoredTransaction, step: str) -> bool:
        txn = self.by_id.get(sleeper.begun.transaction)
        return txn is not None and step in txn.steps and txn.steps[step].is_under_way

    def resolve(self, sleeper: StoredTransaction, step: str) -> None:
        """Start over from records that include an operator's resolution of the step."""
        self.drop(sleeper.begun.transaction)
        txn = self._open_copy(sleeper)
        self._protocol.finishing.rollback_waits.end_wait(txn, step)

    def on_reply(self, reply: Reply) -> None:
        if (txn := self.by_id.get(reply.transaction)) is not None:
            self._protocol.on_reply(txn, reply)
            self._review(txn)

    def on_timer(self, identity: str) -> None:
        txn = self.by_id.get(identity)
        if txn is not None and txn.armed_ms <= self._protocol.call.now_ms:
            self._protocol.on_due(txn)
            self._review(txn)

    def drop(self, identity: str) -> None:
        if (txn := self.by_id.pop(identity, None)) is not None:
            for progress in txn.steps.values():
                progress.stop_awaiting()

    def drop_idle(self, identity: str, step: str) -> None:
        """Let the next check record anew that a rollback waits; see `record_unsent`."""
        txn = self.by_id.get(identity)
        if txn is not None and txn.trouble.has_forgotten_key(step):
            self.drop(identity)

    def drop_partitions(self, partitions: Collection[int]) -> None:
        for txn in [txn for txn in self.by_id.values() if txn.partition in partitions]:
            self.drop(txn.id)

    def _open_copy(self, sleeper: StoredTransaction) -> Transaction:
        if len(self.by_id) >= COPIES_MAX:
            self.drop(next(iter(self.by_id)))
        txn = self._recovery.copy_of(sleeper)
        self.by_id[txn.id] = txn
        for progress in rollbacks_due(txn, flow_of(txn)):
            self._protocol.finishing.roll_back_abandoned(txn, progress)
        self._review(txn)
        return txn

    def _review(self, txn: Transaction) -> None:
        flow = flow_of(txn)
        # These rollbacks cannot be parked, so they would fill the bulkheads of their services.
        for name in flow.unreleased:
            txn.steps[name].stop_awaiting()
        if not flow.unreleased:
            self._protocol.call.append(RolledBack(txn.id, flow.records.stages[-1].number))
            self.drop(txn.id)
