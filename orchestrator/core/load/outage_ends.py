"""Notices that a service's outage has ended, and brings forward the retries that wait for it.

`policy/outages.py` has the rules.
"""

from collections.abc import Callable, Collection

from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.policy import outages
from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.messages import Kind, Reply, Status


class OutageEnds:
    """`arm` sets a transaction's timer. `external` has the operations that call other systems.

    Attributes:
        failing_since_ms: by service, the first failure since its last success.
    """

    def __init__(
        self,
        call: CoreCall,
        arm: Callable[[Transaction, int], None],
        external: Collection[tuple[str, str]],
    ) -> None:
        self.failing_since_ms: dict[str, int] = {}
        self._call = call
        self._arm = arm
        self._external = external
        self._calling_services = frozenset(service for service, _ in external)

    def note_failure(self, txn: Transaction, service: str, pause_ms_min: int) -> None:
        """`pause_ms_min` is the part of the transaction's pause that no success may shorten."""
        now_ms = self._call.now_ms
        self.failing_since_ms.setdefault(service, now_ms)
        txn.trouble.forbid_early_retry(now_ms + pause_ms_min)

    def on_reply(self, txn: Transaction, reply: Reply, open_transactions: OpenTransactions) -> None:
        progress = txn.steps.get(reply.step)
        if progress is None or progress.step.service not in self.failing_since_ms:
            return
        if not self._shows_recovery(progress, reply):
            return
        service = progress.step.service
        due_ms = self._call.now_ms
        if due_ms - self.failing_since_ms.pop(service) < outages.OUTAGE_MS_MIN:
            return
        for waiter in open_transactions.by_id.values():
            early_ms = waiter.trouble.early_from_ms
            if early_ms and self._bring_forward(waiter, service, max(due_ms, early_ms)):
                waiter.trouble.forbid_early_retry(due_ms + outages.EARLY_EVERY_MS)
                due_ms += outages.EARLY_GAP_MS

    def _shows_recovery(self, progress: StepProgress, reply: Reply) -> bool:
        """A service also answers many messages without its provider, which prove nothing."""
        if reply.status not in (Status.YES, Status.ACK):
            return False
        step = progress.step
        if step.service not in self._calling_services:
            return True
        # A commit or rollback may need no call, but then it does not fail first.
        has_called = reply.kind in (Kind.PREPARE, Kind.PERFORM) or reply.attempt > 1
        return has_called and (step.service, step.operation) in self._external

    def _bring_forward(self, txn: Transaction, service: str, due_ms: int) -> bool:
        """Return whether the transaction had a later retry at this service."""
        fault = txn.trouble.fault
        if fault is not None and fault.awaited == service and due_ms < fault.retry_ms < NEVER_MS:
            fault.retry_ms = due_ms
            self._arm(txn, due_ms)
            return True
        steps = [
            progress
            for progress in txn.steps.values()
            if progress.step.service == service
            and due_ms < progress.due_ms < NEVER_MS
            and txn.trouble.has_met_outage(progress.step.name, progress.kind, progress.attempt)
        ]
        for progress in steps:
            progress.set_timer(due_ms)
            self._arm(txn, due_ms)
        return bool(steps)
