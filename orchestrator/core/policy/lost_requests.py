"""What follows when a failover or restore may have lost a caller's submit or event.

**A lost submit** leaves no trace in the log. Its repeat has the same idempotency keys, so providers
recognise its calls. But they may have forgotten those keys, or replay the answer to a payment that
the lost run has refunded. A client therefore says when it first sent a key that it repeats. If a
lost run may have begun then, the order is in doubt like any other (see `loss_rules`). A first
submit carries no such time, so no wrong clock can put it in doubt.

**A lost event** must not let its wait time out, or a paid order would be cancelled. The overdue
flow is *held*: it sleeps on until the event is sent again, or an operator answers for the flow.
"""

from typing import Final, NamedTuple

from raytx.orchestrator.wire.identities import is_timeless
from raytx.orchestrator.wire.ids import began_ms_of
from raytx.orchestrator.wire.receipt_names import CLOCK_SKEW_MS
from raytx.orchestrator.wire.records import Begun, StoredTransaction

# How far the clocks of raytx's own machines may differ.
OWN_SKEW_MS: Final = 1_000
# A wait that begins this long after a loss is not held, so that a loss which nobody has closed
# cannot stop a series of flows for ever.
HOLDS_WAITS_MS: Final = 7 * 24 * 3_600_000


class RepeatFacts(NamedTuple):
    """A submit whose client has sent the key before. The times are in Unix ms.

    Attributes:
        aged_ms: the first send, by the key's age. It is too late if the repeat was delayed.
        dated_ms: the first send, by the client's own clock.
        serving_since_ms: when this shard took over. A loss replaces every shard, so a key that was
            first sent later cannot have been lost.
        lost_since_ms: the last surviving commit before the earliest loss that is open.
        loss_ms: when the latest loss was noticed; 0 if none is open.
        last_commit_ms: when the last lost commit was confirmed; 0 if that is unknown.
    """

    aged_ms: int
    dated_ms: int
    serving_since_ms: int
    lost_since_ms: int
    loss_ms: int
    last_commit_ms: int
    watermark_ms: int


def lost_run_ms(repeat: RepeatFacts) -> int:
    """Return how early a lost run of a repeated key may have begun; 0 if there can be none."""
    # The log may have forgotten an older key on purpose, and the key then names a new order.
    expired_ms = min(repeat.watermark_ms, repeat.lost_since_ms - CLOCK_SKEW_MS)
    if not repeat.loss_ms or repeat.aged_ms <= expired_ms:
        return 0
    # No provider is called before the log has confirmed the order's beginning.
    lost_until_ms = repeat.loss_ms + CLOCK_SKEW_MS
    if repeat.last_commit_ms:
        lost_until_ms = repeat.last_commit_ms + OWN_SKEW_MS
    sent_ms = min(repeat.aged_ms, repeat.dated_ms)
    if sent_ms >= min(repeat.serving_since_ms, lost_until_ms):
        return 0
    return min(sent_ms, repeat.loss_ms - 1)


def has_other_keys(stored: StoredTransaction) -> bool:
    """Whether a caller has repeated a submit whose lost run took its keys from its id.

    That is so for the repeat and for all its descendants, until an operator has found that nothing
    was served.
    """
    begun = stored.begun
    if stored.served == () or is_timeless(begun.identity):
        return False
    return begun.is_resubmitted or _descends_from_repeat(begun)


def needs_finding(stored: StoredTransaction) -> bool:
    """Whether an operator's retry must say what was served. A repeat may have another input."""
    return has_other_keys(stored) or (stored.begun.is_resubmitted and stored.served is None)


def may_lack_event(stored: StoredTransaction, loss_ms: int) -> bool:
    """Whether the lost commits may have had the event for which an unchecked flow sleeps."""
    flow = stored.sleeper
    # The reply to a brief lookup has no stages.
    if flow is None or not flow.stages or flow.wait is None or not flow.wait.event:
        return False
    # An event or a cancel moves the wake time.
    is_waiting = flow.wake_ms == flow.wait.until_ms
    may_have_existed = stored.begun.due_ms < loss_ms
    return is_waiting and may_have_existed and flow.wait.since_ms < loss_ms + HOLDS_WAITS_MS


def awaits_lost_event(stored: StoredTransaction, now_ms: int) -> bool:
    """Whether a flow that the log has marked stays asleep although its wait is overdue."""
    wake_ms = stored.flow.wake_ms if stored.flow else None
    return stored.may_lack_event and wake_ms is not None and wake_ms <= now_ms


def _descends_from_repeat(begun: Begun) -> bool:
    """Such an identity has the time of the first ancestor, which is here after the lost run."""
    is_derived = begun.identity != begun.transaction
    return is_derived and 0 < begun.due_ms < began_ms_of(begun.identity)
