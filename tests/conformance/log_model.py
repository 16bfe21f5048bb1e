"""The rules of the transaction log in the simplest form: dictionaries, one record at a time.

The model shares no code with the log, which must give the same answers on every engine.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import cast

from msgspec.structs import replace

from raytx.wire.ids import began_ms_of, epoch_of, oldest_id, partition_of
from raytx.wire.log_messages import (
    NOTHING_PAUSED,
    AppendRequest,
    AppendResult,
    AppendStatus,
    DueRequest,
    DueSleeper,
    Pause,
    Pauses,
    SpentKey,
)
from raytx.wire.messages import ActKind, Committing, Parent
from raytx.wire.reasons import Reason
from raytx.wire.records import (
    Act,
    Begun,
    CancelledKey,
    Decided,
    Decision,
    Ended,
    FlowRecords,
    Parked,
    Record,
    Resolved,
    Sent,
    Signalled,
    Staged,
    StoredTransaction,
    TransactionState,
    Woken,
)


@dataclass(slots=True)
class Entry:
    """The log's data for one transaction."""

    begun: Begun
    decided: Decided | None = None
    ended: int = 0
    parked: dict[str, Parked] = field(default_factory=dict)
    # The code of each step's last Parked record.
    codes: dict[str, str] = field(default_factory=dict)
    recoveries: int = 0
    progress: bool = True
    resolved: dict[str, Resolved] = field(default_factory=dict)
    # The watermark at which a resolved step was last settled.
    settled_ms: int = 0
    waits: dict[str, Parked] = field(default_factory=dict)
    stages: list[Staged] = field(default_factory=list)
    wakes: list[Woken] = field(default_factory=list)
    events: dict[tuple[str, str], Signalled] = field(default_factory=dict)
    sent: dict[str, Sent] = field(default_factory=dict)
    # The event and item that the flow is waiting for, and the pairs whose last wait timed out.
    asleep: tuple[str, str] | None = None
    closed: set[tuple[str, str]] = field(default_factory=set)
    # When a sleeper is next due: for a check of its rollbacks, or else at the end of its wait.
    due_ms: int = 0

    @property
    def wake_ms(self) -> int | None:
        if self.asleep is None:
            return None
        if self.decided:
            return 0
        return 1 if self.asleep in self.events else self.due_ms

    @property
    def in_memory(self) -> bool:
        return not self.asleep and (not self.ended or self.unsettled)

    @property
    def unsettled(self) -> bool:
        """Whether a resolved step's ledger row does not yet match the operator's resolution."""
        return any(one.awaited for one in self.resolved.values())


class LogModel:
    """The expected contents of the log."""

    def __init__(self) -> None:
        # Maps each partition to its shard, epoch and incarnation.
        self.owners: dict[int, tuple[int, int, str]] = {}
        self.transactions: dict[str, Entry] = {}
        self.keys: dict[str, str] = {}
        self.spent: dict[str, SpentKey] = {}
        # The marks of the orders that are listed as lost.
        self.lost_marks: set[str] = set()
        # Maps each shard to its newest incarnation and sequence number.
        self.newest: dict[int, tuple[str, int]] = {}
        # Maps each shard to its first incarnation in this run.
        self.first: dict[int, str] = {}
        self.watermark_ms = 0
        # The transactions that have been exempt under the current watermark.
        self.published: set[str] = set()
        self.now_ms = 0
        self.acts: list[Act] = []
        self.pauses = NOTHING_PAUSED

    def pause(self, act: Act) -> None:
        """Pause or resume a saga or a service."""
        others = [
            one for one in self.pauses.paused if (one.flow, one.service) != (act.flow, act.service)
        ]
        was_paused = len(others) < len(self.pauses.paused)
        if was_paused is (act.kind is ActKind.PAUSE):
            return
        mine = [] if was_paused else [Pause(act.flow, act.service, act.who, act.reason, act.at_ms)]
        self.pauses = Pauses(
            self.pauses.version + 1, sorted(others + mine, key=lambda one: (one.flow, one.service))
        )
        self.acts.append(act)

    def list_lost_orders(self, marks: Sequence[str]) -> int:
        """List orders as lost for good; return how many of them are new."""
        added = set(marks) - self.lost_marks
        self.lost_marks |= added
        return len(added)

    def take(
        self, shard: int, incarnation: str, partitions: Sequence[int]
    ) -> list[StoredTransaction]:
        """Give partitions to an incarnation; return their open transactions."""
        if self.newest.get(shard, ("", 0))[0] != incarnation:
            self.newest[shard] = (incarnation, 0)
        has_crashed = self.first.setdefault(shard, incarnation) != incarnation
        taken = {
            p for p in partitions if self.owners.get(p, (-1, 0, ""))[::2] != (shard, incarnation)
        }
        for partition in taken:
            self.owners[partition] = (
                shard,
                self.owners.get(partition, (0, 0, ""))[1] + 1,
                incarnation,
            )
        found = []
        for txn, entry in sorted(self.transactions.items()):
            if not entry.in_memory or partition_of(txn) not in partitions:
                continue
            if partition_of(txn) in taken and not entry.ended:
                entry.recoveries = (0 if entry.progress else entry.recoveries) + has_crashed
                entry.progress = False
            found.append(self.stored(txn))
        return found

    def append(self, request: AppendRequest) -> list[AppendResult] | None:
        """Store a group; None if its sequence is stale."""
        incarnation, sequence = self.newest.get(request.shard, ("", 0))
        if incarnation == request.incarnation:
            if request.sequence <= sequence:
                return None
            self.newest[request.shard] = (incarnation, request.sequence)
        return [
            self._record(request.incarnation, item.epoch, item.record) for item in request.records
        ]

    def highest_watermark_ms(self, retention_ms: int) -> int:
        """Return how far the watermark may rise now."""
        holding = [
            t
            for t, e in self.transactions.items()
            if not (e.ended or e.parked or e.asleep or e.wakes)
        ]
        return max(self.watermark_ms, min([self.now_ms - retention_ms, *map(began_ms_of, holding)]))

    def due(self, request: DueRequest) -> list[DueSleeper]:
        found = sorted(
            (e.wake_ms, t, len(e.stages) - 1, e.begun.flow if e.wake_ms else "")
            for t, e in self.transactions.items()
            if e.asleep and e.wake_ms <= request.now_ms and partition_of(t) in request.partitions
        )
        return [
            DueSleeper(txn, stage, saga)
            for at, (_, txn, stage, saga) in enumerate(found)
            if not saga
            or sum(one[3] == saga for one in found[:at]) < request.limits.get(saga, request.limit)
        ]

    def committing(self) -> list[Committing]:
        return [
            Committing(t, e.decided.execution, e.decided.commits)
            for t, e in sorted(self.transactions.items())
            if e.in_memory and e.decided and e.decided.decision is Decision.COMMIT
        ]

    def expired(self, before_ms: int) -> set[str]:
        """Return the transactions that began and ended before a time, and were settled by then."""
        return {
            t
            for t, e in self.transactions.items()
            if began_ms_of(t) < before_ms
            and 0 < e.ended < before_ms
            and not e.unsettled
            and e.settled_ms <= before_ms
        }

    def forget(self, txn: str) -> None:
        """Delete a transaction, and remember its key."""
        entry = self.transactions.pop(txn)
        key = entry.begun.key
        del self.keys[key]
        day = time.strftime("%Y-%m-%d", time.gmtime(entry.begun.began_ms // 1_000))
        self.spent[key] = SpentKey(key, day, entry.decided.code)

    def exempt(self) -> list[str]:
        """Publish the transactions that were open below the watermark since it last rose."""
        oldest = oldest_id(self.watermark_ms)
        self.published.update(
            txn for txn, entry in self.transactions.items() if entry.in_memory and txn < oldest
        )
        return sorted(self.published)

    def stored(self, txn: str) -> StoredTransaction:
        """Return a transaction as the log returns it."""
        entry = self.transactions[txn]
        events = [*entry.events.values()]
        sent = [*entry.sent.values()]
        flow = FlowRecords([*entry.stages], [*entry.wakes], events, entry.wake_ms, sent)
        return StoredTransaction(
            entry.begun,
            self._state(entry),
            entry.decided,
            entry.ended,
            list(entry.parked.values()),
            entry.recoveries,
            list(entry.resolved.values()),
            [] if entry.ended else list(entry.waits.values()),
            flow=flow if entry.begun.is_flow else None,
        )

    def _record(self, incarnation: str, epoch: int, record: Record) -> AppendResult:
        if self.owners.get(partition_of(record.transaction), (0, 0, ""))[1:] != (
            epoch,
            incarnation,
        ):
            return AppendResult(AppendStatus.FENCED)
        if isinstance(record, Begun):
            return self._begun(record)
        if isinstance(record, CancelledKey):
            return self._cancelled(record)
        entry = self.transactions.get(record.transaction)
        if entry is None or (isinstance(record, Ended) and entry.decided is None):
            return AppendResult(AppendStatus.UNKNOWN)
        rules = {
            Resolved: self._resolved,
            Act: self._acted,
            Staged: self._staged,
            Woken: self._woken,
            Signalled: self._signalled,
        }
        if type(record) in rules:
            return rules[type(record)](entry, record)
        if (
            isinstance(record, Parked)
            and not record.is_wait
            and record.step in entry.resolved
            and (not entry.ended or entry.unsettled)
        ):
            if not record.code:
                del entry.resolved[record.step]
                entry.settled_ms = self.watermark_ms
                entry.progress = True
        elif not entry.ended:
            self._progress(entry, record)
        return AppendResult(
            AppendStatus.STORED, entry.decided if isinstance(record, Decided) else None
        )

    def _progress(self, entry: Entry, record: Decided | Ended | Parked) -> None:
        if isinstance(record, Decided):
            if entry.decided is None:
                entry.decided = record
                entry.progress = True
        elif isinstance(record, Ended):
            entry.ended = self._end_ms(record.at_ms)
            entry.parked = {}
            entry.asleep = None
        elif record.is_wait:
            entry.waits.pop(record.step, None)
            entry.waits |= {record.step: record} if record.message else {}
            entry.progress = True
        elif record.code != entry.codes.get(record.step, ""):
            entry.codes[record.step] = record.code
            entry.progress = True
            entry.parked.pop(record.step, None)
            if record.code:
                entry.parked[record.step] = record

    def _resolved(self, entry: Entry, record: Resolved) -> AppendResult:
        if record.step in entry.resolved and (not entry.ended or entry.unsettled):
            return AppendResult(AppendStatus.STORED)
        required = entry.decided is not None and entry.decided.decision is record.decision
        if entry.ended or not required or not record.step or record.step not in entry.parked:
            return AppendResult(AppendStatus.REFUSED)
        del entry.parked[record.step]
        entry.codes.pop(record.step, None)
        entry.resolved[record.step] = record
        entry.progress = True
        self.acts.append(
            Act(
                record.transaction,
                ActKind.RESOLVE,
                record.who,
                record.reason,
                record.at_ms,
                record.step,
            )
        )
        return AppendResult(AppendStatus.STORED)

    def _acted(self, entry: Entry, record: Act) -> AppendResult:
        if entry.ended and not entry.unsettled:
            return AppendResult(AppendStatus.REFUSED)
        if record not in self.acts:
            self.acts.append(record)
            entry.progress = True
        return AppendResult(AppendStatus.STORED)

    def _staged(self, entry: Entry, record: Staged) -> AppendResult:
        if record.number < len(entry.stages) and not entry.ended:
            return AppendResult(AppendStatus.STORED)
        if entry.decided or entry.asleep or record.number > len(entry.stages):
            return AppendResult(AppendStatus.REFUSED, entry.decided)
        entry.stages.append(record)
        entry.progress = True
        if record.wait:
            entry.asleep = record.wait.event, record.wait.item
            entry.closed.discard(entry.asleep)
            entry.due_ms = record.wait.until_ms
            if record.has_rollbacks:
                entry.due_ms = min(entry.due_ms, self.now_ms + 1_000)
        return AppendResult(AppendStatus.STORED)

    def _woken(self, entry: Entry, record: Woken) -> AppendResult:
        if entry.ended:
            return AppendResult(AppendStatus.REFUSED, entry.decided)
        if entry.asleep and record.stage == len(entry.stages) - 1 and entry.wake_ms <= record.at_ms:
            wait = entry.stages[-1].wait
            if entry.wake_ms == entry.due_ms and record.at_ms < wait.until_ms:
                pause_ms = min(max((record.at_ms - wait.since_ms) // 10, 5_000), 300_000)
                entry.due_ms = min(record.at_ms + pause_ms, wait.until_ms)
                return AppendResult(AppendStatus.ASLEEP, stored=self._bound(record.transaction))
            entry.wakes.append(
                replace(record, by_event=entry.asleep in entry.events, known_events=None)
            )
            entry.closed.add(entry.asleep)
            entry.asleep = None
            entry.recoveries = 0
            entry.progress = True
        if entry.asleep or record.stage not in [one.stage for one in entry.wakes[-1:]]:
            return AppendResult(AppendStatus.REFUSED)
        stored = self._bound(record.transaction)
        if record.known_events is not None:
            later = stored.flow.events[record.known_events :]
            stored = replace(stored, flow=FlowRecords([], entry.wakes[-1:], later))
        return AppendResult(AppendStatus.STORED, stored=stored)

    def _signalled(self, entry: Entry, record: Signalled) -> AppendResult:
        name = record.event, record.item
        if name not in entry.events:
            is_over = name in entry.closed and entry.asleep
            if entry.decided or is_over or not entry.begun.is_flow:
                self._note_late_event(entry, record)
                return AppendResult(AppendStatus.REFUSED, entry.decided)
            is_late = entry.asleep == name and record.at_ms > entry.stages[-1].wait.until_ms
            if is_late or name in entry.closed:
                return AppendResult(AppendStatus.BETWEEN_WAITS)
            entry.events[name] = record
            entry.progress = True
        is_same = entry.events[name].body == record.body
        return AppendResult(AppendStatus.STORED if is_same else AppendStatus.CONFLICT)

    def _note_late_event(self, entry: Entry, record: Signalled) -> None:
        is_aborted = entry.decided and entry.decided.decision is Decision.ABORT
        kinds = {act.kind for act in self.acts if act.transaction == record.transaction}
        if is_aborted and ActKind.LATE_EVENT not in kinds:
            self.acts.append(
                Act(record.transaction, ActKind.LATE_EVENT, who="", reason="", at_ms=record.at_ms)
            )

    def _begun(self, record: Begun) -> AppendResult:
        bound = self.keys.get(record.key)
        if bound == record.transaction:
            return AppendResult(AppendStatus.STORED)
        if record.origin and not self._may_start(record.origin):
            return AppendResult(AppendStatus.ALREADY_SENT)
        if bound is not None:
            stored = self._bound(bound)
            fits = not record.fingerprint or stored.begun.fingerprint in {b"", record.fingerprint}
            return AppendResult(
                AppendStatus.BOUND if fits else AppendStatus.CONFLICT, stored=stored
            )
        if record.key in self.spent:
            return AppendResult(AppendStatus.SPENT, spent=self.spent[record.key])
        return AppendResult(AppendStatus.LOST) if self._is_lost(record) else self._bind(record)

    def _is_lost(self, record: Begun) -> bool:
        """No loss is open in the model, so a listed order must not reach a provider again."""
        is_listed = record.caller_identity.startswith(tuple(self.lost_marks))
        return is_listed and record.may_reach_providers

    def _bind(self, record: Begun) -> AppendResult:
        if epoch_of(record.transaction) != self.owners[partition_of(record.transaction)][1]:
            return AppendResult(AppendStatus.FENCED)
        self.keys[record.key] = record.transaction
        self.transactions[record.transaction] = Entry(record)
        if origin := cast(Parent | None, record.origin):
            parent = self.transactions[origin.transaction]
            sent = Sent(origin.transaction, origin.step, record.transaction, record.began_ms)
            parent.sent[origin.step] = sent
            parent.progress = True
        return AppendResult(AppendStatus.STORED)

    def _may_start(self, origin: Parent) -> bool:
        parent = self.transactions.get(origin.transaction)
        if parent is None or parent.asleep or origin.step in parent.sent:
            return False
        return self._state(parent) is TransactionState.COMMITTING

    def _cancelled(self, record: CancelledKey) -> AppendResult:
        bound = self.keys.get(record.key)
        if bound is not None and bound != record.transaction:
            return AppendResult(AppendStatus.BOUND, stored=self._bound(bound))
        begun = Begun(
            record.transaction,
            record.key,
            fingerprint=b"",
            flow="",
            version=0,
            input=b"",
            began_ms=record.at_ms,
            deadline_ms=record.at_ms,
            duration_ms=0,
        )
        if bound is None and (result := self._begun(begun)).status is not AppendStatus.STORED:
            return result
        entry = self.transactions[record.transaction]
        if bound is None:
            entry.decided = Decided(
                record.transaction,
                Decision.ABORT,
                record.at_ms,
                "E_CANCELLED",
                "cancelled before it was submitted",
                reason_code=Reason.UNKNOWN_KEY,
            )
            entry.ended = self._end_ms(record.at_ms)
        return AppendResult(AppendStatus.STORED, entry.decided)

    def _bound(self, txn: str) -> StoredTransaction:
        """Omits the waits, which the appending shard already knows because it has the flow open."""
        return replace(self.stored(txn), waits=[])

    def _end_ms(self, at_ms: int) -> int:
        """Return the start of retention: the end time, or now if that was over a minute ago."""
        return max(self.now_ms if at_ms < self.now_ms - 60_000 else at_ms, self.watermark_ms)

    def _state(self, entry: Entry) -> TransactionState:
        if entry.decided is None:
            return TransactionState.PREPARING
        if entry.decided.decision is Decision.COMMIT:
            return TransactionState.COMMITTED if entry.ended else TransactionState.COMMITTING
        return TransactionState.ABORTED if entry.ended else TransactionState.ABORTING
