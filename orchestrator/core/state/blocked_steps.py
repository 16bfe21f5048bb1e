"""Finds the transactions that wait for a service that is paused, failing or slow.

The log has no record of these waits, unlike those for `NotYet`, an event or an operator.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from raytx.errors import ErrorCode
from raytx.orchestrator.core.state import views
from raytx.orchestrator.core.state.states import Phase
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.statuses import BLOCKED_LISTED_MAX, BlockedStep, BlockedWork

# A step without an error counts once its service has had this long to answer.
SLOW_MS: Final = 3_000


def blocked_work(
    transactions: Iterable[Transaction], paused: Collection[str], now_ms: int
) -> list[BlockedWork]:
    """Group the waits by service and code. A transaction counts once for each service."""
    groups: defaultdict[tuple[str, str], list[BlockedStep]] = defaultdict(list)
    for txn in transactions:
        found = {one.step.service: one for one in _pending(txn) if _is_blocked(one, now_ms)}
        for service, one in found.items():
            code, message = _reason(one, paused)
            groups[service, code].append(BlockedStep(txn.id, one.step.name, one.tries, message))
    return [
        BlockedWork(service, code, len(steps), sorted(steps)[:BLOCKED_LISTED_MAX])
        for (service, code), steps in sorted(groups.items())
    ]


def _pending(txn: Transaction) -> Iterator[StepProgress]:
    """Yield the steps that need an answer, except those whose waits are reported elsewhere."""
    if views.is_parked(txn):
        return
    is_undecided = txn.decided is None
    if is_undecided:
        yield from (one for one in views.failing_prepares(txn) if one.step.name not in txn.steps)
    for one in txn.steps.values():
        is_preparing = is_undecided and one.phase is Phase.SENT and not one.has_voted
        is_finishing = one.phase is Phase.FINISHING and not (one.is_applied or one.parked)
        is_reported = one.step.name in txn.waits or views.lock_wait(txn, one) is not None
        if (is_preparing or is_finishing or one.is_delayed) and not is_reported:
            yield one


def _is_blocked(progress: StepProgress, now_ms: int) -> bool:
    if progress.error_code or not progress.attempt:
        return True
    return now_ms - progress.first_sent_ms >= SLOW_MS


def _reason(progress: StepProgress, paused: Collection[str]) -> tuple[str, str]:
    # A step keeps the code of a pause until its next answer.
    is_resumed = progress.error_code == ErrorCode.PAUSED and progress.step.service not in paused
    if progress.error_code and not is_resumed:
        return str(progress.error_code), progress.error_message
    if not progress.attempt:
        return "", "the step has not been sent yet"
    return "", "the service is working on it" if progress.working else "no answer yet"
