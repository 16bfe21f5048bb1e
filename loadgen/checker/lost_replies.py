"""How long simulated lost replies may have delayed each transaction.

A service's simulated failures continue after a chaos run has healed its other faults. A lost reply
costs one attempt timeout, which has often grown to `SLOW_MS_MAX` during the preceding outage. The
losses follow from the seed, so they can be recomputed for each transaction.
"""

from collections import Counter
from collections.abc import Container, Mapping

from raytx.actors.runtime.under_test.fault_injection import Draws
from raytx.loadgen.checker.stores import LedgerView, Logged
from raytx.orchestrator.core.load.service_limits import SLOW_MS_MAX
from raytx.orchestrator.definitions.settings import FaultSettings
from raytx.orchestrator.retry import FINISH_RETRY
from raytx.orchestrator.wire.messages import Kind, Reply, Status


def delays_ms(
    transactions: Mapping[str, Logged],
    ledgers: Mapping[str, LedgerView],
    simulated: Mapping[str, FaultSettings],
    serializable: Container[str],
) -> Counter[str]:
    """Return the longest time that each transaction can have waited for lost replies."""
    delays: Counter[str] = Counter()
    for service, settings in simulated.items():
        for row in ledgers[service].rows_of(list(transactions)):
            finish = (
                Kind.COMMIT if transactions[row.transaction].commits(row.step) else Kind.ROLLBACK
            )
            kinds = [Kind.PERFORM] if row.state == "DONE" else [Kind.PREPARE, finish]
            if service in serializable and finish in kinds:
                # The repeat after APPLIED counts its attempts afresh, and so gets the same draws.
                kinds.append(finish)
            lost = sum(count_lost(settings, row.transaction, row.step, kind) for kind in kinds)
            delays[row.transaction] += lost * SLOW_MS_MAX
    return delays


def count_lost(settings: FaultSettings, transaction: str, step: str, kind: Kind) -> int:
    """Return how many replies to a message are dropped before the first one gets through."""
    draws = Draws(settings, opening=0)
    for lost in range(FINISH_RETRY.attempts_max):
        if not draws.hits("lose_reply", Reply(transaction, step, kind, lost + 1, Status.ACK)):
            return lost
    return FINISH_RETRY.attempts_max
