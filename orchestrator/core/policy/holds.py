"""What happens to a step whose key another flow holds.

The step either waits, or gets E_HELD for a `RefusalCause`. That depends on the *path*: the holder,
the holder that this one waits for, and so on. `on_held_key` decides when the step meets the hold,
and `in_queue` when the path changes. `on_uncaught_refusal` follows if the flow has no fallback.

The columns below are the waiter's `OrderKind`. A *final* refusal aborts the order unless its flow
catches it. After an *offer*, a flow that does not catch the refusal goes on waiting. The *victim*
is the member of a deadlock that must give way.

| The path has | SUBMITTED or WOKEN | STARTED |
|---|---|---|
| a sleeping holder, in first place | final | final |
| a parked holder | final | offer of a fallback |
| a holder that has waited or is failing | offer of a fallback | waits |
| only running holders | waits | waits |
| the waiter itself | the victim is refused | the victim is refused |

The path ends before a holder that can step aside (see `yielding`), unless it leads to the waiter.
A subflow's child that `outwaits_holders` gets an offer wherever the table says "final".

A wait also has the time limits of `limits_of`. Without a caller, it has no final limit but the
step's own `timeout`: such an order is neither aborted nor parked, however long it waits.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from raytx.errors import ErrorCode
from raytx.orchestrator.core.policy.calls import allows_stepping_aside
from raytx.orchestrator.core.policy.facts import NEVER_MS, LockFacts, OrderFacts
from raytx.orchestrator.core.policy.verdicts import (
    AskAgain,
    Dequeue,
    Enqueue,
    FailStep,
    RefusalCause,
    Refuse,
    Rerun,
    Rewind,
    RuleName,
    WaitAgain,
)
from raytx.shared_policy.call_budget import CallBudget
from raytx.shared_policy.standing import Standing
from raytx.wire.ids import begin_order
from raytx.wire.messages import Holder, HolderWait

# A fallback is offered after this share of the order's time, which leaves it the rest.
FALLBACK_PERCENT: Final = 50
# It is offered after this time at the latest if a caller is waiting, or a rerun may replace a call.
FALLBACK_MS_MAX: Final = 5_000
# E_HELD says more than a timeout, so it comes after these shares of the order's or step's time.
FINAL_PERCENT: Final = 90
STEP_TIMEOUT_PERCENT: Final = 75
# A waiter keeps its locks for this long if a rerun of its SQL steps may replace a call.
# With any less, the offer of a fallback would need a rerun of its own.
KEEP_MS: Final = FALLBACK_MS_MAX
# A queued order reruns after this time, and then at doubling intervals, as it may need other keys.
RETRY_MS: Final = 10_000
# The same, if the rerun may replace a call.
COSTLY_RETRY_MS: Final = 6 * 3_600_000
# A service may still have a hold that has ended. The pause grows with the square of such misses.
MISS_MS: Final = 10
MISS_MS_MAX: Final = 1_000
# Once a key is free, its waiters run in growing groups at this interval, until it is held again.
DEQUEUE_GAP_MS: Final = 100
GROUP_GROWTH: Final = 2
# Waiters with holds on other shards get this lead, which avoids further deadlocks.
LEAD_MS: Final = 50

# The rerun of a step that has met a hold after an earlier vote, or that was left out of its run.
MEET_HOLD_AGAIN: Final = Rerun(RuleName.HELD_KEY)
TAKE_FREE_KEY: Final = Dequeue(RuleName.FREED_KEY, None)


class WaitLimits(NamedTuple):
    """When a step first met a hold, and when it gets each kind of refusal."""

    since_ms: int
    # This is NEVER_MS once the order is known to have no fallback.
    fallback_ms: int
    final_ms: int
    # The step's own timeout, which must outlast the offer of a fallback.
    timeout_ms: int

    @property
    def offer(self) -> RefusalCause | None:
        return RefusalCause.FALLBACK if self.fallback_ms < NEVER_MS else None

    def left_ms(self, now_ms: int) -> int:
        return max(min(self.fallback_ms, self.final_ms) - now_ms, 0)

    def cause_at(self, now_ms: int) -> RefusalCause | None:
        if now_ms >= self.final_ms:
            return RefusalCause.FINAL
        return RefusalCause.FALLBACK if now_ms >= self.fallback_ms else None


class WaitFacts(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The facts about a step's latest E_HELD."""

    step: str
    terms: HolderWait
    limits: WaitLimits
    received_ms: int
    # Why the step has already been refused, if it has.
    cause: RefusalCause | None
    # How often in a row the hold had already ended, although its service did not know that yet.
    misses: int


class CaughtRefusal(NamedTuple):
    """An E_HELD that a flow has caught, and whether one of its calls has failed since."""

    wait: WaitFacts
    has_failed_call: bool


def limits_of(order: OrderFacts, locks: LockFacts, timeout_ms: int) -> WaitLimits:
    """Set the time limits of a step that meets a hold for the first time."""
    now_ms = order.now_ms
    has_caller = order.standing.has_caller
    gives_up = order.standing.gives_up_on_holders
    left_ms = order.deadline_ms - now_ms if has_caller else order.duration_ms
    fallback_after_ms = _percent(FALLBACK_PERCENT, min(left_ms, order.first_duration_ms))
    final_after_ms = _percent(FINAL_PERCENT, left_ms)
    if timeout_ms < NEVER_MS:
        step_ms = _percent(STEP_TIMEOUT_PERCENT, timeout_ms - now_ms)
        fallback_after_ms = min(_percent(FALLBACK_PERCENT, left_ms), step_ms)
        final_after_ms = fallback_after_ms
    elif has_caller or locks.has_called:
        fallback_after_ms = min(fallback_after_ms, FALLBACK_MS_MAX)
    return WaitLimits(
        since_ms=now_ms,
        fallback_ms=now_ms + fallback_after_ms if order.may_fall_back else NEVER_MS,
        final_ms=now_ms + final_after_ms if gives_up else NEVER_MS,
        timeout_ms=timeout_ms,
    )


def limits_in_gather(limits: WaitLimits, sibling: WaitLimits) -> WaitLimits:
    """The held steps of a gather get the offer together, because the flow awaits them all."""
    if not limits.offer:
        return limits
    return limits._replace(fallback_ms=min(limits.fallback_ms, sibling.fallback_ms))


def cause_from_log(
    standing: Standing, limits: WaitLimits, *, is_asleep: bool, is_awake: bool
) -> RefusalCause | None:
    """The log was asked about a holder that is not in memory. A sleeper may keep its key for days.

    Only an operator can end a hold that the log has lost, so no caller waits for that either.
    """
    if is_asleep or (standing.has_caller and not is_awake):
        return limits.offer if standing.outwaits_holders else RefusalCause.FINAL
    return None


def on_held_key(
    order: OrderFacts, locks: LockFacts, wait: WaitFacts, path: Sequence[Holder]
) -> Refuse | None:
    """Refuse a step that has met a hold, or return None to let it wait as `how_to_wait` says."""
    if wait.cause:
        return Refuse(RuleName.SLEEPING_HOLDER, wait.cause)
    if refusal := _refusal_as_victim(order, wait, path) or _behind_trouble(
        order.standing, wait.limits, blockers(wait.terms.service, path)
    ):
        return refusal
    if path and _must_choose_now(order, locks, wait, path):
        return _offer(RuleName.COSTLY_WAIT, wait.limits)
    if cause := wait.limits.cause_at(order.now_ms):
        return Refuse(RuleName.HOLD_TIME_LIMIT, cause)
    return None


def how_to_wait(
    order: OrderFacts, locks: LockFacts, wait: WaitFacts, path: Sequence[Holder], budget: CallBudget
) -> AskAgain | Enqueue | None:
    """The path is empty if the hold has ended. With None, the order waits with its locks."""
    if not path:
        return _ask_again(order, locks, wait, budget)
    if _may_keep_locks(order, locks, wait, path):
        return None
    return enqueue(order, locks, wait)


def enqueue(order: OrderFacts, locks: LockFacts, wait: WaitFacts) -> Enqueue:
    retry_ms = COSTLY_RETRY_MS if locks.has_called else RETRY_MS
    pause_ms = max(retry_ms, order.now_ms - wait.limits.since_ms)
    return Enqueue(RuleName.HELD_KEY, min(pause_ms, wait.limits.left_ms(order.now_ms)))


def place_in_queue(standing: Standing, order: str, *, has_holds: bool) -> tuple[bool, bool, str]:
    """Orders with holds of their own go first, then those with a caller, and then the oldest."""
    return not has_holds, not standing.has_caller, begin_order(order)


def can_step_aside(wait: HolderWait | None, service: str) -> bool:
    """Whether a holder with this wait of its own would give up its holds at a service."""
    if wait is None or service not in wait.frees:
        return False
    return allows_stepping_aside(wait.reruns, has_caller=wait.has_caller)


def blockers(service: str, path: Sequence[Holder]) -> Sequence[Holder]:
    """Return the holders on a path whose trouble concerns a step that waits at a service."""
    for place, holder in enumerate(path):
        if can_step_aside(holder.wait, service):
            return path[:place]
        service = holder.wait.service if holder.wait else ""
    return path


def in_queue(standing: Standing, limits: WaitLimits, path: Sequence[Holder]) -> Dequeue | None:
    """One of the `blockers` has been parked or has begun to take long."""
    refusal = _behind_trouble(standing, limits, path)
    return Dequeue(refusal.rule, refusal.cause) if refusal else None


def dequeue_pause_ms(
    order: OrderFacts, wait: WaitFacts, budget: CallBudget, retry_at_ms: int
) -> int:
    """Return how long a dequeued order pauses, because its reruns may have replaced calls."""
    if wait.cause:
        return 0
    due_ms = min(wait.received_ms + _rerun_pause_ms(order, budget), retry_at_ms)
    return max(due_ms - order.now_ms, 0)


def on_time_limit(message: str) -> FailStep:
    """A step has reached one of its `WaitLimits` while the holder had locked the key again."""
    return FailStep(RuleName.HOLD_TIME_LIMIT, ErrorCode.HELD, message)


def on_deadlock(cycle: Sequence[Holder]) -> tuple[str, Dequeue]:
    """Return the victim of a deadlock between queued orders, and its verdict."""
    victim, refusal = victim_of(cycle)
    # One of a quantity's several holders may find itself at the head of its own queue.
    return victim, Dequeue(refusal.rule, refusal.cause if len(cycle) > 1 else None, refusal.heir)


def victim_of(cycle: Sequence[Holder]) -> tuple[str, Refuse]:
    """Choose the member that loses the least. Each waits for the next, and the last for the first.

    Every shard makes the same choice.
    """
    waits = [holder.wait for holder in cycle if holder.wait]
    can_rewind = [
        waits[place - 1].service in wait.frees
        and not is_futile(cycle[place].transaction, wait, cycle[(place + 1) % len(cycle)])
        for place, wait in enumerate(waits)
    ]

    def rank(place: int) -> tuple[bool, bool, int, bool, str]:
        wait = waits[place]
        return (
            # The best victim frees the needed key by rewinding.
            can_rewind[place],
            # A member that could not give way is chosen again only after all others.
            not wait.is_stuck,
            # Then comes the one that has been charged least often.
            -wait.reruns if can_rewind[place] else 0,
            # Then comes one whose caller can submit it again, and last the youngest.
            wait.has_caller,
            begin_order(cycle[place].transaction),
        )

    place = max(range(len(cycle)), key=rank)
    cause = RefusalCause.REWIND if can_rewind[place] else RefusalCause.DEADLOCK
    return cycle[place].transaction, Refuse(RuleName.DEADLOCK, cause, heir=cycle[place - 1])


def must_follow(wait: HolderWait, holder: Holder) -> tuple[str, ...]:
    """Return `HolderWait.must_follow` for a waiter that is about to give up its holds."""
    if holder.wait is None or wait.service in holder.wait.frees:
        return ()
    return tuple(dict.fromkeys((holder.transaction, *holder.wait.must_follow)))


def is_futile(order: str, wait: HolderWait, holder: Holder) -> bool:
    """Whether a rewind would only bring the same deadlock back, between holds that none frees."""
    # The first is the holder itself, and the others are those that the holder must follow.
    return order in must_follow(wait, holder)[1:]


def on_uncaught_refusal(
    standing: Standing, wait: WaitFacts, message: str, *, is_deadlock: bool, can_rewind: bool
) -> Rewind | WaitAgain | None:
    """A flow has not caught E_HELD. With None, it aborts with that code."""
    if is_deadlock and wait.cause is RefusalCause.REWIND and can_rewind:
        return Rewind(RuleName.DEADLOCK, message)
    return _wait_again(standing, wait)


def on_aborted_fallback(order: OrderFacts, caught: Sequence[CaughtRefusal]) -> WaitAgain | None:
    """A flow has caught E_HELD, and has then aborted. A started one goes back to waiting.

    The abort stands after a provider's refusal, such as a declined card. That has nothing to do
    with the key, and the provider must not be asked again. It also stands in a `do`, whose parent
    may have a further fallback.
    """
    if not order.standing.is_started or order.standing.is_do:
        return None
    for wait, has_failed_call in caught:
        may_wait = order.now_ms < wait.limits.timeout_ms and not has_failed_call
        verdict = _wait_again(order.standing, wait) if may_wait else None
        if verdict:
            return verdict
    return None


def keeps_locks_after_offer(standing: Standing, locks: LockFacts) -> bool:
    """Whether an order that has no fallback goes on waiting with its locks, instead of queuing."""
    return locks.has_called and not (standing.is_started or standing.outwaits_holders)


def _refusal_as_victim(order: OrderFacts, wait: WaitFacts, path: Sequence[Holder]) -> Refuse | None:
    members = [holder.transaction for holder in path]
    if order.id not in members:
        return None
    place = members.index(order.id)
    victim, refusal = victim_of([*path[:place], replace(path[place], wait=wait.terms)])
    return refusal if victim == order.id else None


def _behind_trouble(
    standing: Standing, limits: WaitLimits, path: Sequence[Holder]
) -> Refuse | None:
    if any(holder.is_parked for holder in path):
        if standing.gives_up_on_holders:
            return Refuse(RuleName.PARKED_HOLDER, RefusalCause.FINAL)
        return _offer(RuleName.PARKED_HOLDER, limits)
    if any(holder.may_take_long for holder in path) and not standing.is_started:
        return _offer(RuleName.SLOW_HOLDER, limits)
    return None


def _offer(rule: RuleName, limits: WaitLimits) -> Refuse | None:
    """Offer a fallback. A declared saga has none, and a flow gets the offer only once."""
    return Refuse(rule, limits.offer) if limits.offer else None


def _must_choose_now(
    order: OrderFacts, locks: LockFacts, wait: WaitFacts, path: Sequence[Holder]
) -> bool:
    """Whether a later offer of a fallback would need a rerun of its own, and so cost a call."""
    is_costly = locks.has_called and not order.standing.gives_up_on_holders
    return is_costly and not _may_keep_locks(order, locks, wait, path)


def _may_keep_locks(
    order: OrderFacts, locks: LockFacts, wait: WaitFacts, path: Sequence[Holder]
) -> bool:
    """Spare a waiter a costly rerun for a while, unless a holder may be waiting for its locks."""
    if any(holder.is_parked for holder in blockers(wait.terms.service, path)):
        return False
    if locks.is_contested and any(holder.is_blocked for holder in path):
        return False
    return locks.has_called and order.now_ms < wait.received_ms + KEEP_MS


def _ask_again(
    order: OrderFacts, locks: LockFacts, wait: WaitFacts, budget: CallBudget
) -> AskAgain:
    pause_ms = MISS_MS * wait.misses**2
    if locks.has_called and pause_ms < MISS_MS_MAX:
        return AskAgain(RuleName.FREED_KEY, pause_ms, keeps_locks=True)
    pause_ms = max(min(pause_ms, MISS_MS_MAX), _rerun_pause_ms(order, budget))
    left_ms = wait.limits.left_ms(order.now_ms)
    return AskAgain(RuleName.FREED_KEY, min(pause_ms, left_ms), keeps_locks=False)


def _wait_again(standing: Standing, wait: WaitFacts) -> WaitAgain | None:
    if wait.cause is RefusalCause.FALLBACK:
        return WaitAgain(RuleName.NO_FALLBACK, wait.step)
    # Another member of a deadlock may have a fallback, so each is its victim before any aborts.
    is_victim = wait.cause in (RefusalCause.REWIND, RefusalCause.DEADLOCK)
    if is_victim and standing.is_started and not wait.terms.is_stuck:
        return WaitAgain(RuleName.DEADLOCK, wait.step)
    return None


def _rerun_pause_ms(order: OrderFacts, budget: CallBudget) -> int:
    return budget.pause_ms if order.has_databases else 0


def _percent(percent: int, duration_ms: int) -> int:
    return duration_ms * percent // 100
