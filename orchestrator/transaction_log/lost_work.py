"""Finds the work that may already have run in the commits that a failover or restore lost.

A transaction that the log still has keeps its id, so providers recognise its calls. A tick or a
`Tx.start` that the log has lost begins again under a new id, which providers take for a new
request. The log therefore works out when such a transaction was *due*, which is the earliest time
at which it may have begun in the lost commits. If that time precedes the loss, the log stores it in
the Begun record. The children of the transaction are dated from it in turn.

A delay may have been computed from the current time, in which case the lost run had the same delay
and an earlier end. The dates assume this, so they err on the side of asking an operator.
"""

from contextlib import closing
from typing import Any, NamedTuple

from raytx.orchestrator.storage.log_rows import decode_record
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.storage.restores import BACKUP_NOTE
from raytx.orchestrator.storage.tables import StoreSnapshot
from raytx.orchestrator.wire.ids import epoch_of
from raytx.orchestrator.wire.records import Begun, FlowRecords, StoredTransaction


class LastLoss(NamedTuple):
    """The latest failover or restore that may have lost commits; all fields are 0 without one.

    `epoch` is higher than every epoch issued before the loss, and `at_ms` is when the loss was
    noticed. `restore_ms` is that time for the latest loss that no running actor witnessed.
    """

    epoch: int = 0
    at_ms: int = 0
    restore_ms: int = 0

    def may_have_run(self, begun: Begun) -> bool:
        """Whether the lost commits may include progress of this transaction, under any id."""
        return epoch_of(begun.transaction) < self.epoch or self.may_be_repeat(begun)

    def may_be_repeat(self, begun: Begun) -> bool:
        """Whether the lost commits may include this transaction under another id."""
        return 0 < begun.due_ms < self.at_ms

    def may_have_woken(self, stored: StoredTransaction, flow: FlowRecords, stage: int) -> bool:
        """Whether the lost commits may include the end of this wait."""
        is_delay = not stage and stored.begun.start_ms > 0
        return _earliest_wake_ms(flow, stage) < self.at_ms or (
            is_delay and self.may_be_repeat(stored.begun)
        )

    def may_have_performed(self, stored: StoredTransaction) -> bool:
        """Whether steps after the decision may have run so long ago that providers forgot them."""
        return stored.decided is not None and stored.decided.at_ms < self.restore_ms

    def earliest_commit_ms(self, parent: StoredTransaction) -> int:
        """Return when a committed flow may have started its children in the lost commits."""
        begun, flow = parent.begun, parent.flow or FlowRecords()
        assert parent.decided is not None
        if parent.decided.at_ms < self.at_ms:
            return parent.decided.at_ms
        if not self.may_have_run(begun):
            return self.at_ms
        at_ms = begun.due_ms or begun.began_ms
        for stage in (woken.stage for woken in flow.wakes):
            wait = flow.stages[stage].wait
            assert wait is not None
            if wait.since_ms < self.at_ms and not begun.due_ms:
                at_ms = _earliest_wake_ms(flow, stage)
            elif not wait.event and (stage or not begun.start_ms):
                # `due_ms` includes the delay, which is stage 0. An event may have come at once.
                at_ms += max(wait.until_ms - wait.since_ms, 0)
        return at_ms


def due_ms_of_child(child: Begun, earliest_commit_ms: int, decided_ms: int) -> int:
    """Return when a child was due, from the earliest and actual time of its parent's commit."""
    if child.start_ms > decided_ms:
        return earliest_commit_ms + child.start_ms - decided_ms
    return max(earliest_commit_ms, child.start_ms)


def backup_time_ms(place: Place) -> int:
    """Return when the backup was taken from which this data comes; 0 if it is not a backup."""
    note: dict[str, Any] | None = place.read_note(BACKUP_NOTE)
    if note is None:
        return 0
    if "last_record" not in note:
        # The releases that wrote no such field also left no trace when they started from a backup.
        with closing(place.read_log()) as log:
            if last_write_ms(log) > note["taken_ms"] + 1_000 * (note["seconds"] + 1):
                return 0
    return int(note["taken_ms"])


def mark_as_restored(place: Place) -> None:
    """Make the next start a start from a backup, for data that was copied by another tool."""
    with closing(place.read_log_of_any_release()) as log:
        note = {"taken_ms": max(last_write_ms(log), 1), "last_record": log.meta["last_record"]}
    place.write_note(BACKUP_NOTE, note)


def last_write_ms(log: StoreSnapshot) -> int:
    """Return when the newest record was stored, or the watermark if that record has expired."""
    data = log.value("SELECT data FROM records WHERE sequence = ?", [log.meta["last_record"]])
    return int(log.meta["watermark_ms"]) if data is None else decode_record(data).at_ms


def _earliest_wake_ms(flow: FlowRecords, stage: int) -> int:
    """Return the earliest time at which a wait may have ended without the log knowing it.

    The record that ended the wait may have been among the commits that a failover lost.

    If the awaited event is missing, the failover may have lost the event too, at any time since the
    wait began. An event that arrived after the failover lets the flow continue, because otherwise
    every sleeper would need an operator.
    """
    wait = flow.stages[stage].wait
    assert wait is not None
    if event := flow.awaited(wait):
        return max(wait.since_ms, min(event.at_ms, wait.until_ms))
    return wait.since_ms if wait.event else max(wait.since_ms, wait.until_ms)
