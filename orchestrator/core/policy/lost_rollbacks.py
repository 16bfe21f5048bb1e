"""Which rollbacks a run that a failover or restore has lost may already have called.

Any order that existed before a loss may have been cancelled in the lost window, even a sleeper that
was not due. So each step that its lost run may have reached may have been undone, and that
rollback's key counts as first used when the window began. `provider_keys` says what follows.

This depends only on the log's records and on the times of the losses. So it survives restarts, an
operator's answer about the order, and the close of the loss.
"""

from collections.abc import Iterable

from raytx.orchestrator.core.policy.lost_requests import awaits_close
from raytx.wire.receipt_names import LostPeriod
from raytx.wire.records import Begun, FlowRecords, Staged


def lost_rollback_ms(
    begun: Begun, records: FlowRecords | None, step: str, windows: Iterable[LostPeriod]
) -> int:
    """Return how early a lost run may have called a step's rollback, or 0 if none can have."""
    starts = (
        max(window.since_ms, 1)
        for window in windows
        if _may_have_reached(begun, records, step, window.until_ms)
    )
    return earliest(*starts, begun.called_by.lost_undo_ms if begun.called_by else 0)


def lost_undo_ms(begun: Begun) -> int:
    """Return how early a lost run may have made the calls of a subflow's `undo`, or else 0.

    An `undo` that begins before the close is in doubt itself, so an operator answers for it.
    """
    call = begun.called_by
    return call.lost_undo_ms if call and call.is_undo and not begun.due_ms else 0


def earliest(*times_ms: int) -> int:
    """A time of 0 stands for "never"."""
    return min(filter(None, times_ms), default=0)


def _may_have_reached(begun: Begun, records: FlowRecords | None, step: str, loss_ms: int) -> bool:
    start_ms = begun.due_ms or max(begun.began_ms, begun.start_ms)
    if start_ms >= loss_ms or awaits_close(begun, loss_ms):
        return False
    for stage in records.stages if records else ():
        if any(logged.name == step for logged in stage.steps):
            return True
        if _sleeps_through(stage, loss_ms):
            return False
    return True


def _sleeps_through(stage: Staged, loss_ms: int) -> bool:
    """Only a timer in the surviving log proves that. An event may have come at any time."""
    wait = stage.wait
    return wait is not None and not wait.event and stage.at_ms < loss_ms <= wait.until_ms
