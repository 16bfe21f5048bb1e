"""The port between the rules of log and services and the engine that stores their data.

A *store* is the data of the log, or of one service. One process owns it and writes it in *turns*:
`begin`, reads, one `write` with all changes, `commit`. Any process may read a `Snapshot` of it.
"""

from __future__ import annotations

import sys
import zlib
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from raytx.orchestrator.core.ids import partition_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from raytx.orchestrator.core.counters import Histogram
    from raytx.orchestrator.core.records import (
        Act,
        Decided,
        Parked,
        Pauses,
        Resolved,
        StoredTransaction,
    )
    from raytx.orchestrator.errors import DefiniteError

# The values of one row, in the order of its table's columns
Columns = tuple[Any, ...]
LOG_KIND: Final = "log"
LEDGER_COLUMNS: Final = (
    "txn, step, operation, state, fingerprint, request, result, code, message, attempts, "
    "prepared_ms, finished_ms, crc"
)
LOCK_COLUMNS: Final = "txn, step, execution, position, data, crc"
FLOW_RECORD_COLUMNS: Final = "txn, sequence, kind"
SLEEPER_COLUMNS: Final = "txn, partition, saga, version, stage, sequence, wake_ms"
# The tables that stores of earlier releases lack
ADDED_TABLES: Final = {
    "resolutions": "txn, step, sequence, awaited",
    "locks": LOCK_COLUMNS,
    "flow_records": FLOW_RECORD_COLUMNS,
    "sleepers": SLEEPER_COLUMNS,
}
# The states of a ledger row for which something may be held: PREPARED and ASKED
OPEN_STATES: Final = (0, 5)
# The meta value that says that ledger rows were purged: the others do not add up to the state
PURGED: Final = "purged"
# The log's meta value with (history, last record before it) for the last failovers and restarts
CUTS: Final = "cuts"
ANY_LENGTH: Final = 1 << 29
# The `ended_sequence` of a sleeper. It keeps sleepers out of the index of open transactions, so
# recovery, drains and reports take no longer with many of them.
ASLEEP: Final = -1
ALL_ROWS: Final = 1 << 62
_BYTES: Final = {"data", "digest", "fingerprint", "request", "result", "value"}
_TEXTS: Final = {
    *("txn", "key", "saga", "business_key", "code", "message", "service", "step", "operation"),
    *("facet", "stretch", "incarnation", "run", "name", "uuid"),
}
_SURROGATES: Final = range(0xD800, 0xE000)


class StoreError(OSError):
    """A store failed. The outcome of a commit is unknown: its owner must end without answering."""


class StoreFullError(StoreError):
    """A store has no room; nothing was stored, and the same may be tried again."""


class StoreUnavailableError(StoreError):
    """A store cannot be opened, since its server does not answer; try again."""


class SupersededError(Exception):
    """This process no longer owns its store: it must end without answering."""


def service_kind(service: str) -> str:
    """The kind of a service's store, which is checked when it is opened."""
    return f"service/{service}"


def service_of(kind: str) -> str:
    """The service whose store has this kind; "" for the log."""
    return kind.partition("/")[2]


def type_of(column: str) -> str:
    """The SQL type of a column, which is the same in all tables of a store."""
    return "text" if column in _TEXTS else "bytea" if column in _BYTES else "bigint"


def lock_row(txn: str, step: str, execution: int, position: int, data: bytes) -> Columns:
    """A row of `LOCK_COLUMNS` with its checksum; both numbers must fit in 63 bits."""
    crc = zlib.crc32(data, zlib.crc32(msgspec.msgpack.encode((txn, step, execution, position))))
    return txn, step, execution, position, data, crc


def is_whole_lock(row: Columns) -> bool:
    """Whether a lock row matches its checksum; damage may have changed the type of any value."""
    return type(row[4]) is bytes and lock_row(*row[:5]) == row


def key_range(prefix: str, after: str | None) -> tuple[str, str | None]:
    """The inclusive start and the exclusive end of a scan; None if it has no end."""
    start = prefix if after is None else max(prefix, after + "\0")
    stem = prefix.rstrip(chr(sys.maxunicode))
    if not stem:
        return start, None
    following = ord(stem[-1]) + 1
    return start, stem[:-1] + chr(_SURROGATES.stop if following in _SURROGATES else following)


class Tables(ABC):
    """A store, open for its owner; used from one thread at a time.

    Every method may raise `StoreError` and `SupersededError`.

    Attributes:
        name: where the store is, for messages.
        uuid: of the store; it never changes.
        epoch: of this owner; it rises at every opening.
        restarts: earlier openings in this run.
        commit_ms: how long commits took.
        is_remote: whether each call is a round trip to a server, which it waits for if need be.
    """

    name: str
    uuid: str
    epoch: int
    restarts: int
    commit_ms: Histogram
    is_remote = False

    @abstractmethod
    def begin(self) -> None:
        """Start a turn."""

    @abstractmethod
    def commit(self) -> None:
        """Make the turn durable, all of it or nothing, if this process still owns the store."""

    @abstractmethod
    def rollback(self) -> None:
        """Drop the turn, if one is open."""

    @abstractmethod
    def meta(self, name: str, default: Any = None) -> Any:
        """A named value of the store."""

    @abstractmethod
    def damaged(self, reason: str) -> DefiniteError:
        """E_STORE_REFUSED for damaged content, with what to do about it."""

    @abstractmethod
    def close(self) -> None:
        """Drop an open turn, and give the store up."""

    def confirm(self) -> None:  # noqa: B027 - a local owner learns of its successor in `begin`
        """Check that this process still owns the store, before it answers without a commit."""

    def has_room(self, now_ms: int) -> bool:  # noqa: ARG002 - for engines that reserve space
        """Whether new work may begin; `now_ms` is of any clock."""
        return True

    def make_room(self, error: StoreFullError) -> bool:  # noqa: ARG002 - as above
        """Release reserved space; returns whether a turn that begins nothing new may be tried."""
        return False

    @property
    def sequence(self) -> int:
        """The number of commits, where an older copy may replace this store alone; else 0."""
        return 0

    @property
    def size_bytes(self) -> int:
        """How much room the store takes; may be read from any thread."""
        return 0

    @property
    def waiting_for(self) -> str:
        """Why the present call waits for its server, else ""; may be read from any thread."""
        return ""


class ServiceChanges(msgspec.Struct):
    """What one turn of a service writes; no key stands twice in it.

    Attributes:
        new: ledger rows, as `LEDGER_COLUMNS`.
        replaced: ledger rows that take the place of stored ones.
        finished: (state, attempts, finished_ms, crc, txn, step) of stored ledger rows.
        values: (key, value, crc) of the state.
        deleted: (key,) of the state.
        epochs: (partition, epoch).
        meta: (name, value).
        unlocked: (txn, step) of lock rows to delete, if they exist.
        locked: from `lock_row`; each replaces its step's row, after the deletions.
    """

    new: list[Columns] = []
    replaced: list[Columns] = []
    finished: list[Columns] = []
    values: list[Columns] = []
    deleted: list[Columns] = []
    epochs: list[Columns] = []
    meta: list[Columns] = []
    unlocked: list[Columns] = []
    locked: list[Columns] = []


class ServiceTables(Tables):
    """The ledger, the state and the epochs of one service.

    Attributes:
        key_length_max: how many characters a key of the state may have.
    """

    key_length_max = ANY_LENGTH

    @abstractmethod
    def write(self, changes: ServiceChanges) -> None:
        """Add the changes to the turn, once, after its reads."""

    @abstractmethod
    def ledger_rows(self, transactions: Sequence[str]) -> list[Columns]:
        """All ledger rows of these transactions, as `LEDGER_COLUMNS`."""

    @abstractmethod
    def values(self, keys: Sequence[str]) -> list[Columns]:
        """(key, value, crc) of those keys that the state has."""

    @abstractmethod
    def keys_from(self, start: str, limit: int) -> list[str]:
        """The first keys of the state from `start` on, in order."""

    @abstractmethod
    def scan(self, prefix: str, after: str | None, limit: int) -> list[Columns]:
        """(key, value, crc) of the first keys that have the prefix and are above `after`.

        Keys are ordered by code point, like Python's strings. The cost follows the rows returned.
        """

    @abstractmethod
    def open_keys(
        self, after: tuple[str, str] = ("", ""), limit: int = ALL_ROWS
    ) -> list[tuple[str, str]]:
        """(txn, step) of the first ledger rows in `OPEN_STATES` above `after`, oldest first."""

    @abstractmethod
    def lock_rows(self, transactions: Sequence[str] | None = None) -> list[Columns]:
        """All lock rows, or those of some transactions, ordered by transaction and step."""

    @abstractmethod
    def newest_transaction(self) -> str:
        """The highest id in the ledger; "" if it is empty."""

    @abstractmethod
    def epochs(self) -> dict[int, int]:
        """The highest epoch seen of each partition."""

    @abstractmethod
    def purge(self, watermark_ms: int, exempt: Collection[str]) -> bool:
        """Delete some ledger rows that began before the watermark and are not open or exempt.

        It is called at the beginning of every turn; the rows stay until that turn is durable.

        Returns:
            Whether the turn has to be committed for it.
        """


class LogChanges(msgspec.Struct):
    """What one turn of the log writes, in this order; no key stands twice in a list.

    Attributes:
        records: (sequence, crc, data, txn).
        begun: (txn, key, saga, version, business_key, partition, began_ms, deadline_ms, sequence).
        keys: (digest, sequence of the Begun record, txn).
        committed: (state, sequence, decided_ms, attempts, txn).
        aborted: (state, sequence, decided_ms, attempts, code, message, service, step, txn).
        parked: (number of parked steps, txn).
        flow_records: (txn, sequence, kind) of Staged, Woken and Signalled records.
        woken: (txn,) of sleepers that are removed.
        slept: new sleepers, as `SLEEPER_COLUMNS`.
        due: (wake_ms, txn) of sleepers.
        flow_states: (ASLEEP or 0, deadline_ms, txn) of the flows in `woken` and `slept`.
        ended: (state, sequence, ended_ms, txn).
        recovered: (recoveries, taken_sequence, txn).
        parkings: (txn, sequence) of Parked, Resolved and Act records.
        resolutions: (txn, step, sequence, awaited), new or in the place of a stored one.
        settled: (txn, step) of resolutions with which the ledger agrees now.
        acts: (number, txn, at_ms, crc, data).
        facets: (term, bucket) of the time index; it may have them already.
        paused: (saga, service, data).
        resumed: (saga, service).
        owners: (partition, shard, epoch, incarnation).
        shards: (shard, run, incarnation, takes, last_sequence).
        stores: (name, uuid, sequence) of services.
        meta: (name, value).
    """

    records: list[Columns] = []
    begun: list[Columns] = []
    keys: list[Columns] = []
    committed: list[Columns] = []
    aborted: list[Columns] = []
    parked: list[Columns] = []
    flow_records: list[Columns] = []
    woken: list[Columns] = []
    slept: list[Columns] = []
    due: list[Columns] = []
    flow_states: list[Columns] = []
    ended: list[Columns] = []
    recovered: list[Columns] = []
    parkings: list[Columns] = []
    resolutions: list[Columns] = []
    settled: list[Columns] = []
    acts: list[Columns] = []
    facets: list[Columns] = []
    paused: list[Columns] = []
    resumed: list[Columns] = []
    owners: list[Columns] = []
    shards: list[Columns] = []
    stores: list[Columns] = []
    meta: list[Columns] = []


class Owner(NamedTuple):
    """The owner of a partition: a shard's incarnation, and the epoch of its ownership."""

    shard: int
    epoch: int
    incarnation: str


class ShardProgress(NamedTuple):
    """The newest incarnation of a shard.

    Attributes:
        run: of the deployment.
        incarnation: of the shard.
        takes: incarnations that took partitions in this run.
        last_sequence: the highest append processed from this incarnation.
    """

    run: str
    incarnation: str
    takes: int
    last_sequence: int


class OpenTransaction:
    """What the log keeps in memory of a transaction that has not ended.

    Attributes:
        partition: of the transaction.
        last_sequence: of its newest record.
        decided: the decision, once there is one.
        parked: by step, the record that says why it is parked.
        resolved: by step, an operator's resolution with which its ledger has not agreed.
        recoveries: how often it was taken over in a row without a new record.
        taken_sequence: the log's last record when it was taken over last.
        stages: how many a flow has logged.
        has_slept: whether it is a flow that was woken at least once.
    """

    __slots__ = (
        "decided",
        "has_slept",
        "last_sequence",
        "parked",
        "partition",
        "recoveries",
        "resolved",
        "stages",
        "taken_sequence",
    )

    def __init__(self, partition: int, last_sequence: int) -> None:
        self.partition = partition
        self.last_sequence = last_sequence
        self.decided: Decided | None = None
        self.parked: dict[str, Parked] = {}
        self.resolved: dict[str, Resolved] | None = None
        self.recoveries = 0
        self.taken_sequence = self.stages = 0
        self.has_slept = False

    @classmethod
    def of(cls, stored: StoredTransaction, last_sequence: int) -> OpenTransaction:
        found = cls(partition_of(stored.begun.transaction), last_sequence)
        found.decided, found.recoveries = stored.decided, stored.recoveries
        found.parked = {one.step: one for one in stored.parked}
        found.resolved = {one.step: one for one in stored.resolved} or None
        if stored.flow is not None:
            found.stages, found.has_slept = len(stored.flow.stages), bool(stored.flow.wakes)
        return found

    @property
    def unsettled(self) -> bool:
        """Whether a ledger has yet to agree with an operator's resolution."""
        return self.resolved is not None and any(one.awaited for one in self.resolved.values())


class LogMemory(NamedTuple):
    """What the log's owner keeps in memory.

    Attributes:
        open: transactions that have not ended and do not sleep, by id.
        unsettled: those that have ended while a ledger has yet to agree with a resolution.
        owners: by partition.
        shards: by number.
        stores: uuid and number of commits, by service.
        pauses: what is paused.
        last_act: the number of the newest operator action.
    """

    open: dict[str, OpenTransaction]
    unsettled: dict[str, OpenTransaction]
    owners: dict[int, Owner]
    shards: dict[int, ShardProgress]
    stores: dict[str, tuple[str, int]]
    pauses: Pauses
    last_act: int


class LogTables(Tables):
    """The records of the transaction log, and the indexes over them."""

    # A failover or a restore may have lost the decisions of transactions with a lower epoch
    loss_epoch = 0
    # Changes whenever the database may have lost commits, after which sequences can recur
    history = ""

    @abstractmethod
    def write(self, changes: LogChanges) -> None:
        """Add the changes to the turn, once, after its reads."""

    @abstractmethod
    def recover(self) -> LogMemory:
        """Read what the owner keeps in memory; that takes no longer with a long history.

        Raises:
            DefiniteError: E_STORE_REFUSED, it is damaged.
        """

    @abstractmethod
    def bound_to(self, keys: Sequence[str]) -> dict[str, str]:
        """By idempotency key, the id of its transaction, for the keys that the log knows."""

    @abstractmethod
    def stored(self, transactions: Sequence[str]) -> list[StoredTransaction]:
        """The transactions with these ids that the log knows, in any order."""

    @abstractmethod
    def due(
        self, partitions: Collection[int], first_ms: int, last_ms: int, limit: int
    ) -> list[Columns]:
        """(txn, stage) of the first sleepers with a `wake_ms` in this range, by that and by id."""

    @abstractmethod
    def first_wake_ms(self) -> int | None:
        """The lowest `wake_ms` of all sleepers; None if there are none."""

    @abstractmethod
    def acts_of(self, transactions: Sequence[str]) -> list[Act]:
        """What operators did to these transactions."""

    @abstractmethod
    def purge(self, watermark_ms: int, acts_before_ms: int, limit: int) -> int:
        """Delete some of what has expired, in a turn that changes no transaction.

        Args:
            watermark_ms: durable; a transaction expires if it began and ended before it, and is
                not unsettled.
            acts_before_ms: operator actions before it expire, but for the newest one.
            limit: of transactions that are deleted one by one.

        Returns:
            How much was deleted: 0 for nothing, `limit` if more may be left.
        """


class Sql(ABC):
    """Reads the tables of a store with the SQL that SQLite and PostgreSQL have in common.

    Values stand in it as `?`. Every method may raise `StoreError`.

    Attributes:
        prefix: stands before the name of each table of a service.
    """

    prefix = ""

    @abstractmethod
    def rows(self, query: str, values: Sequence[Any] = ()) -> list[Columns]:
        """All rows of a query."""

    @abstractmethod
    def rows_in(self, query: str, values: Sequence[str] | Sequence[bytes]) -> list[Columns]:
        """All rows of a query that ends in `IN`, for any number of values."""

    def value(self, query: str, values: Sequence[Any] = ()) -> Any:
        """The first column of the first row; None without a row."""
        rows = self.rows(query, values)
        return rows[0][0] if rows else None


class Snapshot(Sql):
    """One moment of a store, with or without an owner.

    Attributes:
        meta: the store's named values, with its "uuid".
    """

    meta: Mapping[str, Any]
    _empty_tables = ""

    @abstractmethod
    def stream(self, query: str, values: Sequence[Any] = ()) -> Iterator[Columns]:
        """The rows of a query; the memory used does not grow with them."""

    @abstractmethod
    def renew(self) -> None:
        """Show the newest commit."""

    @abstractmethod
    def damaged(self, reason: str) -> DefiniteError:
        """E_STORE_REFUSED for damaged content, with what to do about it."""

    @abstractmethod
    def close(self) -> None:
        """Release the snapshot; harmless when repeated."""

    def _note_missing(self, tables: Collection[str]) -> None:
        """Read these tables as empty: a later migration adds them, and readers never migrate."""
        empty = []
        for table in sorted(tables):
            nulls = (f"CAST(NULL AS {type_of(one)})" for one in ADDED_TABLES[table].split(", "))
            select = f"SELECT {', '.join(nulls)} WHERE 0 = 1"
            empty.append(f"{self.prefix}{table} ({ADDED_TABLES[table]}) AS ({select})")
        self._empty_tables = f"WITH {', '.join(empty)} " if empty else ""

    def _with_missing(self, query: str) -> str:
        return self._empty_tables + query if query.lstrip().startswith("SELECT") else query
