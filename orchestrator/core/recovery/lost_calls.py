"""When the calls of a lost run have ended, so that a look at their providers proves something.

Every such call began before the loss was noticed, and ends at most `call_ms_max` later. The
restored data cannot show that the lost run stopped any sooner. Closing the loss ends the wait, as
after a planned move.
"""

import math
from collections.abc import Mapping

from raytx.definitions.definition import Definition
from raytx.orchestrator.core.policy import loss_rules
from raytx.orchestrator.core.policy.loss_rules import Evidence
from raytx.orchestrator.core.policy.pivots import Protection
from raytx.orchestrator.core.recovery.receipt_checks import ReceiptChecks
from raytx.orchestrator.core.recovery.stated_calls import stated_steps
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.messages import ActKind, ActRequest
from raytx.wire.records import WHOLE_TRANSACTION, Begun


class LostCalls:
    """The shell sets `call_ms_max`, which has the limit of each service with a provider."""

    def __init__(
        self, receipts: ReceiptChecks, flows: Mapping[tuple[str, int], Definition]
    ) -> None:
        self.call_ms_max: Mapping[str, int] = {}
        self._receipts = receipts
        self._flows = flows

    def why_early(self, begun: Begun, wall_ms: int) -> str:
        """Say why nobody can know yet that an order was not served; "" if its calls have ended."""
        loss_ms = self._receipts.loss_ms
        limits = self._limits_of(begun)
        if not (loss_ms and limits):
            return ""
        left_ms = loss_rules.calls_end_ms(loss_ms, max(limits)) - wall_ms
        if left_ms <= 0:
            return ""
        return (
            "nothing was done, because a call from before the restore or failover may still take "
            f"effect: wait {math.ceil(left_ms / 1_000)} s, look at its provider again, and repeat "
            "this command"
        )

    def _limits_of(self, begun: Begun) -> list[int]:
        """A subflow may call any provider, and so may a flow that is not deployed."""
        flow = self._flows.get((begun.flow, begun.version))
        if flow is None or getattr(flow, "undo_flows", None):
            return list(self.call_ms_max.values())
        services = {service for service, _ in flow.operations()}
        return [limit for name, limit in self.call_ms_max.items() if name in services]


def denies_lost_calls(txn: Transaction, request: ActRequest) -> bool:
    """Whether an action on a loaded transaction relies on its lost run being unserved."""
    if txn.decided is None:
        return denies_calls(request, txn.lost_run.evidence(txn.run_state), txn.protection)
    is_statement = request.kind is ActKind.RETRY and request.attempt > 0 and not request.step
    return is_statement and bool(stated_steps(txn, WHOLE_TRANSACTION))


def denies_calls(request: ActRequest, evidence: Evidence, protection: Protection | None) -> bool:
    """The same for an undecided transaction. A cancel that no wait would allow does not count."""
    if request.kind is ActKind.CANCEL:
        is_possible = protection is None or (request.served == () and not protection.is_served)
        return is_possible and loss_rules.cancel_denies_calls(evidence)
    is_unserved = request.kind is ActKind.RETRY and request.served == ()
    return is_unserved and evidence is not Evidence.CLEAR
