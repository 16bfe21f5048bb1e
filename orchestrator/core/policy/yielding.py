"""When a flow gives up its holds for the sake of others, and when it runs again.

A flow *rewinds* in two cases. Either costs it a charge, because its calls are rolled back too.

- It is the victim of a deadlock, and has no fallback; see `holds`.
- It waits for a held key while others need its own holds. It then *steps aside*, and stays in the
  key's queue until it is dequeued or its time is up.

However a victim frees its keys, it first lets its *heir*, the member that was waiting for it, queue
for them. A newcomer would repeat the deadlock.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from raytx.errors import ErrorCode
from raytx.orchestrator.core.policy.facts import NEVER_MS, OrderFacts
from raytx.orchestrator.core.policy.holds import (
    FALLBACK_MS_MAX,
    WaitFacts,
    can_step_aside,
    is_futile,
)
from raytx.orchestrator.core.policy.verdicts import (
    AbortOrder,
    Dequeue,
    FreeHolds,
    ParkOrder,
    PauseFlow,
    RefusalCause,
    ResumeFlow,
    RuleName,
)
from raytx.shared_policy.call_budget import CallBudget
from raytx.shared_policy.standing import Standing
from raytx.wire.messages import Holder

# Behind a holder that is parked, is failing or has waited, a waiter delays others for this long.
# Such a holder often ends within that time too, which spares the waiter a charge.
SLOW_HOLDER_MS: Final = 500
# Any other holder gets longer. The waiter is still gone before those behind it take a fallback.
RUNNING_HOLDER_MS: Final = FALLBACK_MS_MAX - 1_000
# A victim keeps its locks for this long at most, because its heir's shard may be down.
HEIR_MS_MAX: Final = 2_000
# A victim then pauses. If its heir is late, the victim could otherwise take the keys again first.
VICTIM_PAUSE_MS = 200
_KEEPS_LOSING: Final = (
    "it keeps losing deadlocks with other flows, and has given up its holds and calls until its "
    "next retry: use quantities, or write all keys before the first call"
)


class AsideFacts(NamedTuple):
    """The wait of a flow that stands aside."""

    wait: WaitFacts
    # The text of the step's E_HELD.
    message: str
    # The earliest timeout among the held steps that the flow was awaiting, and its step.
    timeout_ms: int
    timed_step: str
    # How that timeout ends the flow, or None if the flow may go on after it.
    end_of_timeout: AbortOrder | ParkOrder | None


def on_wanted_hold(
    wait: WaitFacts, path: Sequence[Holder], wanted_ms: int, order: str
) -> Dequeue | FreeHolds | None:
    """Others have needed the holds of a queued flow for `wanted_ms`.

    In a chain of waiters, only the foremost one steps aside, because that lets the rest continue.
    """
    if not path or can_step_aside(path[0].wait, wait.terms.service):
        return None
    if wanted_ms < _patience_ms(path) or _must_end_deadlock(order, wait, path):
        return None
    if offer := wait.limits.offer:
        return Dequeue(RuleName.STEP_ASIDE, offer)
    return FreeHolds(RuleName.STEP_ASIDE)


def after_stepping_aside(aside: AsideFacts | None, now_ms: int) -> PauseFlow | None:
    """The rewind is logged. Without `aside`, the flow has been dequeued in the meantime."""
    due_ms = now_ms if aside is None else min(aside.wait.limits.final_ms, aside.timeout_ms)
    return PauseFlow(RuleName.STEP_ASIDE, max(due_ms - now_ms, 0)) if due_ms < NEVER_MS else None


def on_dequeue_aside(aside: AsideFacts, dequeue: Dequeue) -> AbortOrder | ResumeFlow:
    """The flow has no fallback, so a final refusal needs no replay, which would charge again."""
    if dequeue.cause is RefusalCause.FINAL:
        return _refuse(dequeue.rule, aside)
    return ResumeFlow(dequeue.rule)


def on_time_aside(aside: AsideFacts) -> AbortOrder | ParkOrder | ResumeFlow:
    """A flow has stood aside until the first of its time limits."""
    if aside.wait.limits.final_ms <= aside.timeout_ms:
        return _refuse(RuleName.HOLD_TIME_LIMIT, aside)
    return aside.end_of_timeout or ResumeFlow(RuleName.STEP_TIMEOUT)


def has_time_for_heir(order: OrderFacts) -> bool:
    """Whether a victim can delay its decision without any risk of missing its deadline."""
    return order.deadline_ms - order.now_ms > 2 * HEIR_MS_MAX


def awaits_heir(victim: str, heir: Holder, latest: Holder | None, waited_ms: int) -> bool:
    """Whether a victim keeps its locks, because its heir has yet to join their queue.

    `heir` is as it was in the deadlock. `latest` is None until the heir's shard has answered.
    """
    if waited_ms >= HEIR_MS_MAX:
        return False
    if latest is None:
        return True
    if latest.held != heir.held or latest.is_blocked:
        return False
    return latest.wait is None or latest.wait.holder == victim


def after_deadlock(
    standing: Standing, budget: CallBudget, *, has_rewound: bool
) -> PauseFlow | ParkOrder:
    """A victim has freed its keys, by a rewind or by its own fallback."""
    if has_rewound and budget.exceeds_rewinds and standing.is_started:
        return ParkOrder(RuleName.DEADLOCK, ErrorCode.HELD, _KEEPS_LOSING)
    return PauseFlow(RuleName.DEADLOCK, VICTIM_PAUSE_MS)


def _patience_ms(path: Sequence[Holder]) -> int:
    is_slow = any(holder.is_parked or holder.may_take_long for holder in path)
    return SLOW_HOLDER_MS if is_slow else RUNNING_HOLDER_MS


def _must_end_deadlock(order: str, wait: WaitFacts, path: Sequence[Holder]) -> bool:
    return path[-1].transaction == order and is_futile(order, wait.terms, path[0])


def _refuse(rule: RuleName, aside: AsideFacts) -> AbortOrder:
    wait = aside.wait
    return AbortOrder(
        rule, ErrorCode.HELD, aside.message, wait.terms.service, wait.step, attempts=1
    )
