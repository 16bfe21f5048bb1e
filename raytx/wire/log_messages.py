"""The requests to the transaction log, and its replies."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final, NamedTuple

import msgspec

from raytx.wire.ids import epoch_of
from raytx.wire.messages import Wire
from raytx.wire.receipt_names import LostPeriod
from raytx.wire.records import Act, Begun, Decided, Record, StoredTransaction

# The meta value of the log with a list of `Decider`s. It exists only in formats 26 and 27.
DECIDERS: Final = "deciders"


class AppendStatus(IntEnum):
    # The record is now durable, or already was. The reply to a Decided has the stored decision,
    # which may differ from the proposed one.
    STORED = 0
    # The key is bound to the transaction in `stored`, which has the same fingerprint.
    BOUND = 1
    # The key is bound to a transaction with a different fingerprint, or the event was already
    # stored with a different body.
    CONFLICT = 2
    # The epoch is stale; nothing was stored.
    FENCED = 3
    # The transaction was never begun; nothing was stored.
    UNKNOWN = 4
    # The disk is full and the record would begin something new; nothing was stored.
    FULL = 5
    # The log's state does not allow this operator action, stage, wake or event; nothing was stored.
    REFUSED = 6
    # The event would take its flow beyond the limits on events; nothing was stored.
    TOO_LARGE = 7
    # The wait for this event has timed out, but the flow may wait for the event again. Nothing was
    # stored.
    BETWEEN_WAITS = 8
    # The parent's step or the schedule's tick has already taken effect; nothing was stored.
    ALREADY_SENT = 9
    # The key belonged to a transaction that has expired, as `spent` says; nothing was stored.
    SPENT = 10
    # The key is listed as that of a lost order, and the loss is closed; nothing was stored.
    LOST = 11
    # The sleeper was due only for a check of its rollbacks. It sleeps on, and is in `stored`.
    ASLEEP = 12


# This is no `Wire`, because a reply lists it beside stored transactions, and must tell them apart.
@dataclass(frozen=True, slots=True)
class SpentKey:
    """What the log remembers of a key whose transaction has expired."""

    key: str
    # The day (UTC) on which the transaction began, such as 2026-03-04.
    day: str
    # The code of its abort, or "" if it committed.
    code: str

    def describe(self) -> str:
        outcome = f"ABORTED with {self.code}" if self.code else "COMMITTED"
        return (
            f"key {self.key!r} was used on {self.day} by a transaction that ended as {outcome}, "
            "and has since expired; a key is never used twice"
        )


class AppendResult(Wire, frozen=True):
    status: AppendStatus
    decided: Decided | None = None
    stored: StoredTransaction | None = None
    # For a redrive, late cancel or late event, the attempt that has replaced the transaction.
    redriven_as: str = ""
    # Why a redrive was refused.
    obstacle: str = ""
    # The record of a subflow's child or of a cancelled start, as the log has completed it.
    begun: Begun | None = None
    spent: SpentKey | None = None


class EpochRecord(Wire, frozen=True):
    epoch: int
    record: Record


class AppendRequest(Wire, frozen=True):
    """A group of records to store.

    The log drops the whole group if it has already processed the same or a higher sequence from the
    same incarnation.
    """

    schema: int
    shard: int
    incarnation: str
    sequence: int
    records: list[EpochRecord]


class Pause(Wire, frozen=True):
    # The paused flow. Exactly one of `flow` and `service` is non-empty.
    flow: str
    service: str
    who: str
    reason: str
    at_ms: int


class Pin(Wire, frozen=True):
    """An operator's choice of the version that a flow's new transactions run."""

    flow: str
    version: int
    who: str
    reason: str
    at_ms: int


class Pauses(Wire, frozen=True):
    """Everything that is paused or pinned; the version rises with every change."""

    version: int = 0
    paused: list[Pause] = []  # noqa: RUF012
    pins: list[Pin] = []  # noqa: RUF012
    # The times of the losses of commits that operators have closed.
    closed_losses: list[int] = []  # noqa: RUF012
    # See `SALES_RESUMED_MS`.
    sales_resumed_ms: int = 0


NOTHING_PAUSED = Pauses()


class AppendReply(Wire, frozen=True):
    """The results of an append, in order; records beyond the last result were not processed."""

    schema: int
    results: list[AppendResult]
    watermark_ms: int = 0
    exempt: list[str] = []  # noqa: RUF012
    # True if the sequence was stale, so that the records were not processed.
    dropped: bool = False
    # The version of `Pauses`.
    pauses: int = 0
    # The log's sequence after this append: see `Position`.
    stamp: int = 0


class RedoRequest(Wire, frozen=True):
    """A serializable service's announcement that it has opened its store under a new epoch."""

    service: str
    epoch: int
    # The reply has the commits whose decisions follow this sequence.
    after: int = 0


class Redo(Wire, frozen=True):
    """The carried votes of one commit at one service, which may not have been applied."""

    sequence: int
    rows: list[bytes]


class RedoReply(Wire, frozen=True):
    """The commits to redo, and the log's retention, which keeps their ledger rows.

    A commit may be exempt from a watermark that other shards still send without that exemption. If
    the service then purged the commit's rows, its next start would redo the commit again.
    """

    votes: list[Redo]
    watermark_ms: int
    exempt: list[str]
    # See `DEPLOYMENT_ID`.
    deployment: str = ""


class DueRequest(Wire, frozen=True):
    """A shard asks which sleepers of its partitions are due."""

    partitions: list[int]
    # The current time, in Unix ms by the wall clock.
    now_ms: int
    # The maximum number of undecided sleepers per flow. Decided sleepers do not count.
    limit: int
    # Overrides `limit` for individual flows, and for the outlets of deferred transactions.
    limits: dict[str, int] = {}  # noqa: RUF012
    # The flows that may have a backlog, whose sleepers are chosen by urgency instead of by time.
    # Each has a limit for its delayed transactions that have yet to begin; see `wake_order`.
    starts: dict[str, int] = {}  # noqa: RUF012
    # The flows whose holds others are waiting for. No limit applies to those that are due.
    awaited: tuple[str, ...] = ()


class DueSleeper(Wire, frozen=True):
    transaction: str
    stage: int
    # Empty for a cancelled or awaited sleeper, which has no limit. For a deferred one, its outlet.
    flow: str = ""


class LoadRequest(Wire, frozen=True):
    """A shard's request for transactions by key or id; the reply has those that exist.

    It also has a `SpentKey` for each key whose transaction has expired.
    """

    keys: list[str]
    transactions: list[str]
    # If true, the reply has only the id of each undecided sleeper. After a start, services ask
    # about the holds of all sleepers, and reading their records would slow down new transactions.
    sleepers_by_id: bool = False
    # If true, the reply omits the stages, wakes and events of flows, which can be numerous.
    is_brief: bool = False


class TakeRequest(Wire, frozen=True):
    """A shard's request to take its partitions and load their open transactions."""

    schema: int
    shard: int
    incarnation: str
    partitions: list[int]
    pid: int
    # The id of the run, which changes at every `raytx up`. Restarts are counted per run.
    deployment_run: str
    # The id of the last transaction in the previous reply, if that reply had `has_more` set.
    after: str = ""
    # The `Schedule.rule` of each of the app's schedules, by name.
    schedules: dict[str, str] = {}  # noqa: RUF012
    # Each flow that has a service with `commits_last`, and that service.
    deciders: tuple[tuple[str, str], ...] = ()


class ScheduleState(Wire, frozen=True):
    """What the log stores about a schedule. Times are in Unix ms."""

    name: str
    rule: str
    # Every tick up to this time has been started or skipped.
    through_ms: int
    # The last tick that was started, and its transaction.
    tick_ms: int = 0
    transaction: str = ""
    # "COMMITTED", the code of the abort, or "" while the transaction is undecided.
    outcome: str = ""
    # An operator has confirmed that the ticks up to this time are really due.
    confirmed_ms: int = 0
    # What last kept that tick open for `overlap` (see `open_runs`); None until that is known.
    open_parts: tuple[str, ...] | None = None

    @property
    def known_parts(self) -> tuple[str, ...]:
        """The transactions from which to look for the parts that are open now."""
        if self.open_parts is not None:
            return self.open_parts
        return (self.transaction,) if self.transaction else ()


class SkipCause(IntEnum):
    """Why a schedule has dropped ticks. Earlier releases stored no cause."""

    UNKNOWN = 0
    OPERATOR = 1
    NEW_RULE = 2
    MISSED = 3
    PAUSED = 4
    # The previous tick was still open, and the schedule skips such ticks.
    OVERLAP = 5
    # The ticks waited for the previous one until the `missed` policy dropped them.
    QUEUED = 6


class ScheduleMove(Wire, frozen=True):
    """A request to advance a schedule's state. A request with only a name just reads the state."""

    name: str
    through_ms: int = 0
    # The transaction of the tick at `through_ms`; empty if ticks are skipped.
    transaction: str = ""
    confirmed_ms: int = 0
    # Set if an operator makes the request.
    act: Act | None = None
    # Whether a schedule that is ahead of the log's clock first returns to the present.
    rewinds: bool = False
    cause: SkipCause = SkipCause.UNKNOWN
    # The new `ScheduleState.open_parts`. They apply only if the state still has these
    # `known_parts`, because a tick or a redrive may have changed those.
    known_parts: tuple[str, ...] = ()
    open_parts: tuple[str, ...] = ()


class Decider(NamedTuple):
    """A service that has decided a flow. No shard with an epoch above `epoch` has used it so."""

    flow: str
    service: str
    epoch: int


_STORED: Final = msgspec.msgpack.Decoder(list[Decider])


def decode_deciders(stored: Any) -> list[Decider]:
    return _STORED.decode(stored) if stored else []


def with_pairs(
    known: Iterable[Decider], pairs: Iterable[tuple[str, str]], epoch: int
) -> list[Decider]:
    """Add the flows and deciders of a shard that takes partitions under at most this epoch."""
    epochs: dict[tuple[str, str], int] = {(one.flow, one.service): one.epoch for one in known}
    for pair in pairs:
        epochs[pair] = max(epochs.get(pair, 0), epoch)
    return [Decider(*pair, highest) for pair, highest in sorted(epochs.items())]


def deciders_of(stored: StoredTransaction, known: Iterable[Decider]) -> list[str]:
    """Name the services whose databases may have a decision that the log lacks."""
    if stored.decided is not None or stored.sleeper is not None:
        return []
    begun = stored.begun
    return [
        one.service
        for one in known
        if one.flow == begun.flow and epoch_of(begun.transaction) <= one.epoch
    ]


class TakeReply(Wire, frozen=True):
    schema: int
    # The epochs, in the order of the requested partitions. If the shard belongs to a different run
    # than the log, the shard takes nothing and the list is empty.
    epochs: list[int]
    open: list[StoredTransaction]
    watermark_ms: int
    # How often this shard has restarted in the current run.
    restarts: int
    exempt: list[str] = []  # noqa: RUF012
    pauses: Pauses = NOTHING_PAUSED
    # The log's sequence and history: see `Position`.
    stamp: int = 0
    history: str = ""
    # True if more transactions are open than one reply can carry.
    has_more: bool = False
    has_sleepers: bool = False
    # See `DEPLOYMENT_ID`.
    deployment: str = ""
    # When the latest loss of commits was noticed, in Unix ms; 0 if it is closed.
    loss_ms: int = 0
    # When the earliest period began whose loss is still open.
    lost_since_ms: int = 0
    # The deciders of this shard and of all earlier ones.
    deciders: tuple[Decider, ...] = ()
    # Higher than every epoch from before the latest loss, even if that loss is closed.
    loss_epoch: int = 0
    # See `LastLoss.holds_sales`.
    holds_sales: bool = False
    # See `Command.notes_since_ms`.
    notes_since_ms: int = 0
    # See `ROLLBACK_NOTES_MS`.
    rollback_notes_ms: int = 0
    # The period of each loss, even a closed one.
    lost_windows: tuple[LostPeriod, ...] = ()


class Undone(msgspec.Struct, frozen=True, array_like=True):
    """The aborts of one flow with one code, or the skipped ticks of one schedule, in one hour."""

    # The flow or the schedule.
    name: str
    # Empty for skipped ticks.
    code: str
    count: int
    # When the log stored the latest one, in Unix ms.
    at_ms: int
    # The id of the latest transaction, or the time of the latest tick that was counted.
    example: str
    # A `SkipCause`, which may be one of a later release.
    cause: int = SkipCause.UNKNOWN
    # For skipped ticks, the transaction of the last tick that had started.
    previous: str = ""


class SeriesCancel(Wire, frozen=True):
    """A request to keep transactions and their descendants from starting `act.flow`."""

    act: Act
    transactions: list[str]
    is_dry_run: bool = False


class SeriesPart(Wire, frozen=True):
    """The ids that the log has found for a `SeriesCancel`; see `cancelled_series`."""

    visited: list[str] = []  # noqa: RUF012
    # The descendants that need a further request.
    unvisited: list[str] = []  # noqa: RUF012
    # The visited transactions of the series' own flow, except attempts that have been redriven.
    committed: list[str] = []  # noqa: RUF012
    uncommitted: list[str] = []  # noqa: RUF012
    # The visited transactions of any flow that have not ended.
    open: list[str] = []  # noqa: RUF012
    # The flows of the children that could not be followed, because they have expired.
    expired_flows: list[str] = []  # noqa: RUF012


class LostOrdersRequest(Wire, frozen=True):
    """An operator's list of lost orders, by their marks or their keys; see `lost_orders`."""

    marks: list[str]
    keys: list[str]
