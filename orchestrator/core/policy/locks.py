"""When an order gives up its locks for the sake of others, and for how long.

An order gives way in four cases:

- It is *stalled*, and others need its locks: `on_stall`. A step stalls its order while it waits for
  a retry after an error or a pause. A call also does so after `NotYet`, under a rate limit, and
  after `TIMEOUTS_TO_STALL` timeouts.
- It is *wounded*, which means that an older order needs one of its locks, and it waits for a lock
  itself: `on_wound`. Every deadlock between locks contains such an order. If the older order only
  needs a database connection, the wound counts only during that wait, since any connection will do.
  A flow whose rerun might replace a call is *spared*, unless it is the `victim_of` a deadlock that
  its shard has seen. Some deadlocks cannot be seen, so it also gives way once it `is_overdue`.
- Its vote rests on an order that is slow to decide: `on_chain_wait`.
- Its open database transaction has left the others without predicate locks: `on_full_database`.

None of this applies while an order is *frozen*: from the moment when it sends a call after a
locking step, until that part ends. A flow with SQL steps is frozen only until its next locking
step. Only the `deadlines` free the locks of a frozen order.
"""

from collections.abc import Iterable
from typing import Final

from raytx.errors import ErrorCode
from raytx.limits import LOCK_MS_MAX
from raytx.orchestrator.core.policy.facts import NEVER_MS, LockFacts, OrderFacts, StepFacts
from raytx.orchestrator.core.policy.verdicts import FreeLocks, Rerun, RuleName
from raytx.shared_policy.call_budget import CallBudget
from raytx.shared_policy.services import STANDSTILL_MS
from raytx.wire.ids import begin_order, is_id
from raytx.wire.messages import Caution, Inquiry, Waiter

# One timeout may be a lost message, so only a second one is a sign of trouble.
TIMEOUTS_TO_STALL: Final = 2
# 45 s. A stalled flow with SQL steps frees its rows then, before the limit on locks would abort it.
STALL_MS_MAX: Final = LOCK_MS_MAX * 3 // 4
# A pause ends early, for a last try, when one in this many parts of the step's time is left.
LAST_TRY_PARTS: Final = 6
# A wounded flow pauses for at most one in this many parts of its remaining time, or its step's.
WOUND_PAUSE_PARTS: Final = 4
# The next such flow gives way only after this time, in which the older order may get its lock.
OVERDUE_GAP_MS: Final = 1_000
# A step leaves its chain if the first order of the chain is still busy after this time.
CHAIN_WAIT_MS = 1_000
# In a burst, the first order is only queued like all others, and reruns would add to the queue.
# The wait therefore grows to this many of the service's response times, up to the maximum.
CHAIN_WAIT_ANSWERS: Final = 8
CHAIN_WAIT_MS_MAX: Final = 15_000


def on_stall(
    order: OrderFacts, locks: LockFacts, stalled: StepFacts, budget: CallBudget
) -> FreeLocks | None:
    if not locks.has_sent_steps:
        return None
    if not (locks.is_needed or _has_locked_rows_too_long(order, locks)):
        return None
    return FreeLocks(RuleName.STALL, _pause_ms(order, stalled, budget))


def is_stalled_by_silence(locks: LockFacts, attempt: int) -> bool:
    """Whether the timeout of a locking step counts as an error, so that `on_stall` applies."""
    return attempt >= TIMEOUTS_TO_STALL and locks.is_needed


def on_wound(
    order: OrderFacts, waiter: StepFacts | None, budget: CallBudget, *, frees_rows: bool
) -> FreeLocks | Rerun:
    """Rerun at once, unless a flow with `frees_rows_in_outages` would so use up its five calls.

    `waiter` is the step that waits for a lock, but only if a rerun may replace a call.
    """
    if waiter is None or waiter.has_voted or not frees_rows:
        return Rerun(RuleName.WOUND)
    # The older flows go first, and this flow's age is a measure of how long they take.
    wanted_ms = budget.answered_since_wait**2 * order.age_ms
    pause_ms = min(wanted_ms, (order.deadline_ms - order.now_ms) // WOUND_PAUSE_PARTS)
    if pause_ms <= 0:
        return Rerun(RuleName.WOUND)
    step_left_ms = max(waiter.timeout_ms - order.now_ms, 0)
    return FreeLocks(RuleName.WOUND, min(pause_ms, step_left_ms // WOUND_PAUSE_PARTS))


def victim_of(deadlock: Iterable[Waiter]) -> str:
    """Return the youngest spared member, or "". All shards thus choose the same victim."""
    spared = (member.transaction for member in deadlock if member.is_spared)
    return max(spared, key=begin_order, default="")


def is_overdue(wound: Inquiry, standstill_ms: int, since_other_ms: int) -> bool:
    """Whether a spared flow gives way although no deadlock is known.

    `since_other_ms` is the time since another flow of its shard has done so.
    """
    is_stuck = standstill_ms >= STANDSTILL_MS and not wound.is_moving
    return is_stuck and since_other_ms >= OVERDUE_GAP_MS


def on_chain_wait(
    waited_ms: int, answer_ms: float, *, is_behind_frozen: bool, is_behind_first: bool
) -> Rerun | None:
    """Take a step out of a chain of votes, or its other keys would stay locked for as long."""
    limit_ms = min(max(CHAIN_WAIT_MS, CHAIN_WAIT_ANSWERS * answer_ms), CHAIN_WAIT_MS_MAX)
    if is_behind_frozen or (is_behind_first and waited_ms >= limit_ms):
        return Rerun(RuleName.SLOW_CHAIN, Caution.ALONE)
    return None


def on_full_database(*, may_replace_call: bool) -> Rerun | None:
    """A service with `frees_rows_in_outages` does not ask, and drops the transaction itself."""
    return None if may_replace_call else Rerun(RuleName.PREDICATE_LOCKS)


def must_pause_for_database(step: StepFacts, code: str, budget: CallBudget) -> bool:
    """Whether a flow whose database has dropped its transaction must not rerun at once.

    An outage or another program's lock may last, and each rerun would replace a call again.
    """
    is_behind_program = step.lock_wait is not None and not is_id(step.lock_wait.holder)
    may_last = code == ErrorCode.UNAVAILABLE or is_behind_program
    return may_last and not step.has_voted and budget.pause_ms > 0


def pause_for_database(order: OrderFacts, step: StepFacts, budget: CallBudget) -> FreeLocks:
    return FreeLocks(RuleName.DATABASE_OUTAGE, _pause_ms(order, step, budget))


def _has_locked_rows_too_long(order: OrderFacts, locks: LockFacts) -> bool:
    # A started flow keeps its rows, because the limit on locks only parks it.
    if not order.has_databases or order.standing.is_started:
        return False
    locked_ms = order.now_ms + LOCK_MS_MAX - locks.expires_ms
    return locked_ms >= STALL_MS_MAX


def _pause_ms(order: OrderFacts, step: StepFacts, budget: CallBudget) -> int | None:
    """Pause beyond the step's next retry only if reruns of SQL steps have replaced calls."""
    pause_ms = budget.pause_ms
    if not (order.has_databases and pause_ms):
        return None
    end_ms = min(step.timeout_ms, NEVER_MS if order.standing.is_started else order.deadline_ms)
    began_ms = step.first_sent_ms or order.now_ms
    last_try_ms = end_ms - (end_ms - began_ms) // LAST_TRY_PARTS
    if order.now_ms < last_try_ms:
        pause_ms = min(pause_ms, last_try_ms - order.now_ms)
    return max(pause_ms, step.due_ms - order.now_ms)
