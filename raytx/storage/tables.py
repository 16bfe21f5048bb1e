"""The interface (port) through which the log and the services use a storage engine.

A *store* is the data of the log or of one service. One process owns each store, and changes it in
*write transactions*. A write transaction consists of `begin`, any reads, one `write` with all
changes, and `commit`. Any process may read a `StoreSnapshot` of a store.
"""

from __future__ import annotations

import sys
import zlib
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Annotated, Any, Final, NamedTuple, get_type_hints

import msgspec

from raytx.errors import DefiniteError
from raytx.histogram import Histogram
from raytx.storage.restores import Restore
from raytx.wire.ids import partition_of
from raytx.wire.log_messages import Pauses, SpentKey
from raytx.wire.records import (
    WAKE_SIGNALLED,
    Act,
    Begun,
    Decided,
    Parked,
    Resolved,
    StoredTransaction,
)

# The values of one row, in the order of its table's columns.
Columns = tuple[Any, ...]
Rows = list[Columns]
LOG_KIND: Final = "log"
# How `Tables.waiting_for` ends while a call is slow, but has not failed.
NO_ANSWER: Final = "no answer"
LEDGER_COLUMNS: Final = (
    "txn, step, operation, state, fingerprint, request, result, code, message, attempts, "
    "prepared_ms, finished_ms, crc"
)
_ANSWER: Final = "state, result, code, message, attempts, prepared_ms, finished_ms, crc"
LOCK_COLUMNS: Final = "txn, step, execution, position, data, crc"
FLOW_RECORD_COLUMNS: Final = "txn, sequence, kind"
LABEL_COLUMNS: Final = "txn, name, label"
VOTE_COLUMNS: Final = "txn, data"
SPENT_KEY_COLUMNS: Final = "digest, day, code"
CALL_COLUMNS: Final = "txn, step, kind, called_ms, noted_ms"
SLEEPER_COLUMNS: Final = "txn, partition, saga, version, stage, sequence, wake_ms"
_BEGUN: Final = (
    "txn, key, saga, version, business_key, partition, began_ms, deadline_ms, begun_sequence"
)
_RESOLUTION: Final = "txn, step, sequence, awaited"
_OWNER: Final = "partition, shard, epoch, incarnation"
_SHARD: Final = "shard, run, incarnation, takes, last_sequence"
_STEP: Final = "txn, step"
_DECIDED: Final = "state, decided_sequence, decided_ms, attempts"
_ABORTED: Final = f"{_DECIDED}, code, message, service, step"
# The tables that stores of earlier releases lack.
ADDED_TABLES: Final = {
    "resolutions": _RESOLUTION,
    "locks": LOCK_COLUMNS,
    "flow_records": FLOW_RECORD_COLUMNS,
    "sleepers": SLEEPER_COLUMNS,
    "raytx_labels": LABEL_COLUMNS,
    "raytx_votes": VOTE_COLUMNS,
    "raytx_spent_keys": SPENT_KEY_COLUMNS,
    "calls": CALL_COLUMNS,
    "raytx_lost_orders": "mark",
}
ADDED_TO_SERVICES: Final = frozenset({"locks", "calls"})
# The states in which a ledger row may hold something: PREPARED and ASKED.
OPEN_STATES: Final = (0, 5)
# This meta value records that ledger rows were purged or erased, after which the remaining rows no
# longer account for the service's state.
PURGED: Final = "purged"
# This meta value of a service lists the names of its applied state migrations, as JSON.
STATE_MIGRATIONS: Final = "state_migrations"
# The meta value of the log that has the version of raytx that last ran it.
LAST_VERSION: Final = "raytx_version"
# This meta value of the log has one pair for each recent failover or restart: the history that
# began then, and the sequence of the last record before that history.
CUTS: Final = "cuts"
ANY_LENGTH: Final = 1 << 29
# A (wake_ms, txn) that follows the cancelled sleepers, and precedes all others.
BEFORE_SLEEPERS: Final = (WAKE_SIGNALLED, "")
# The `ended_sequence` of a sleeper. This value keeps sleepers out of the index of open
# transactions, so that sleepers do not slow down recovery, drains and reports.
ASLEEP: Final = -1
LOST_MARKS: Final = "SELECT mark FROM raytx_lost_orders"
ALL_ROWS: Final = 1 << 62
_BYTES: Final = {"data", "digest", "fingerprint", "request", "result", "value"}
_TEXTS: Final = {
    *("txn", "key", "saga", "business_key", "code", "message", "service", "step", "operation"),
    *("facet", "stretch", "incarnation", "run", "name", "uuid", "label", "mark"),
}
_SURROGATES: Final = range(0xD800, 0xE000)


class StoreError(OSError):
    """A store failed. A commit's outcome is unknown, so the owner must exit without answering."""


class StoreFullError(StoreError):
    """A store is full; nothing was stored, and the same write may be retried."""


class KeyTakenError(StoreError):
    """A key that the log has assumed to be new is bound already; nothing was stored."""


class StoreRejectedError(StoreError):
    """The server has rejected maintenance work; nothing was stored, and the owner can continue."""


class StoreUnavailableError(StoreError):
    """A store cannot be opened because its server does not answer. Opening can be retried."""


class SupersededError(Exception):
    """This process no longer owns its store, and must exit without answering."""


def service_kind(service: str) -> str:
    return f"service/{service}"


def service_of(kind: str) -> str:
    """Return the name of the service that a store kind belongs to, or "" for the log's kind."""
    return kind.partition("/")[2]


def type_of(column: str) -> str:
    """The SQL type of a column, which is the same in all tables of a store."""
    if column in _TEXTS:
        return "text"
    return "bytea" if column in _BYTES else "bigint"


def lock_row(txn: str, step: str, execution: int, position: int, data: bytes) -> Columns:
    """A row of `LOCK_COLUMNS` with its checksum; both numbers must fit in 63 bits."""
    crc = zlib.crc32(data, zlib.crc32(msgspec.msgpack.encode((txn, step, execution, position))))
    return txn, step, execution, position, data, crc


def is_whole_lock(row: Columns) -> bool:
    """Whether a lock row matches its checksum; damage may have changed the type of any value."""
    txn, step, execution, position, data, _crc = row
    return type(data) is bytes and lock_row(txn, step, execution, position, data) == row


def key_range(prefix: str, after: str | None, *, reverse: bool) -> tuple[str, str | None]:
    """Return a scan's inclusive start and exclusive end; the end is None if it is unbounded."""
    end = None
    if stem := prefix.rstrip(chr(sys.maxunicode)):
        following = ord(stem[-1]) + 1
        end = stem[:-1] + chr(_SURROGATES.stop if following in _SURROGATES else following)
    if after is None:
        return prefix, end
    if reverse:
        return prefix, after if end is None else min(end, after)
    return max(prefix, after + "\0"), end


class Tables(ABC):
    """A store, open for its owner; use it from one thread at a time.

    Every method may raise `StoreError` and `SupersededError`. The `uuid` never changes, `epoch`
    rises at every opening, and `restarts` counts the earlier openings in this run. If `is_remote`
    is true, each call is a round trip to the server, and blocks while the server is unavailable.
    """

    name: str
    uuid: str
    epoch: int
    restarts: int
    commit_ms: Histogram
    is_remote = False

    @abstractmethod
    def begin(self) -> None:
        """Start a write transaction."""

    @abstractmethod
    def commit(self, *, sync: bool = True) -> None:
        """Commit atomically, if this process still owns the store.

        With `sync`, this commit and all earlier ones are durable. Without it, the engine may skip
        the sync. Readers see such a commit at once, but a crash may lose the latest unsynced
        commits. An owner that outlives such a loss gets `SupersededError` from its next call.
        """

    @abstractmethod
    def sync(self) -> None:
        """Like `confirm`, and make all commits durable. Call this between write transactions."""

    @property
    @abstractmethod
    def is_synced(self) -> bool:
        """Whether all of this owner's commits are known to be durable."""

    @abstractmethod
    def rollback(self) -> None:
        """Discard the write transaction, if one is open."""

    @abstractmethod
    def meta(self, name: str, default: Any = None) -> Any:
        """A named value of the store."""

    @abstractmethod
    def damaged(self, reason: str) -> DefiniteError:
        """Build the E_STORE_REFUSED error for damaged content, including the remedy."""

    @abstractmethod
    def close(self) -> None:
        """Discard an open write transaction, and release the store."""

    def confirm(self) -> None:
        """Check that this process still owns the store, before a reply that needs no commit."""

    def has_room(self, now_ms: int) -> bool:  # noqa: ARG002 - for engines that reserve space
        """Whether new work may begin; `now_ms` may come from any clock."""
        return True

    def make_room(self, error: StoreFullError) -> bool:  # noqa: ARG002 - as above
        """Release reserved space; return whether work on open transactions can be retried."""
        return False

    @property
    def sequence(self) -> int:
        """The number of synced commits, which is used to detect an outdated copy of the store.

        It is 0 if the store cannot be replaced separately from the deployment's other stores.
        """
        return 0

    @property
    def size_bytes(self) -> int:
        """The size of the store in bytes; may be read from any thread."""
        return 0

    @property
    def waiting_for(self) -> str:
        """Why the current call is waiting for the server, or ""; may be read from any thread."""
        return ""


class Write(NamedTuple):
    """How a list of changes is written; each SQL engine turns this into its own statement.

    `verb` is "insert", "add" (insert unless the row exists), "upsert", "update" or "delete".
    `columns` names the values of each row, and `key` names the columns that identify a stored row.
    """

    verb: str
    table: str
    columns: str
    key: str = ""

    @property
    def changed(self) -> list[str]:
        return [column for column in self.columns.split(", ") if column not in self.key.split(", ")]


def writes_of(changes: type[ServiceChanges | LogChanges]) -> dict[str, Write]:
    """The `Write` of each list, in the order in which the lists are written."""
    hints = get_type_hints(changes, include_extras=True)
    return {name: hint.__metadata__[0] for name, hint in hints.items()}


def _update(table: str, changed: str, key: str = "txn") -> Write:
    return Write("update", table, f"{changed}, {key}", key)


def _delete(table: str, key: str) -> Write:
    return Write("delete", table, key, key)


class ServiceChanges(msgspec.Struct):
    """The rows of one write transaction of a service; no key appears twice in a list."""

    new: Annotated[Rows, Write("insert", "ledger", LEDGER_COLUMNS)] = []
    replaced: Annotated[Rows, Write("upsert", "ledger", LEDGER_COLUMNS, _STEP)] = []
    finished: Annotated[Rows, _update("ledger", "state, attempts, finished_ms, crc", _STEP)] = []
    values: Annotated[Rows, Write("upsert", "state", "key, value, crc", "key")] = []
    deleted: Annotated[Rows, _delete("state", "key")] = []
    epochs: Annotated[Rows, Write("upsert", "epochs", "partition, epoch", "partition")] = []
    meta: Annotated[Rows, Write("upsert", "meta", "name, value", "name")] = []
    unlocked: Annotated[Rows, _delete("locks", _STEP)] = []
    # Rows built by `lock_row`.
    locked: Annotated[Rows, Write("upsert", "locks", LOCK_COLUMNS, _STEP)] = []
    finished_calls: Annotated[Rows, _delete("calls", _STEP)] = []
    calls: Annotated[Rows, Write("upsert", "calls", CALL_COLUMNS, _STEP)] = []
    # Like `replaced`, for rows that keep their operation and their request, which may be long.
    answered: Annotated[Rows, _update("ledger", _ANSWER, _STEP)] = []


class ServiceTables(Tables):
    """The ledger, the state, the lock rows and the epochs of one service."""

    # The maximum length of a state key, in characters.
    key_length_max = ANY_LENGTH

    @property
    def is_purging(self) -> bool:
        """Whether further calls of `purge` may delete more rows at the same watermark."""
        return False

    @abstractmethod
    def write(self, changes: ServiceChanges) -> None:
        """Add the changes to the write transaction. Call this once, after the reads."""

    @abstractmethod
    def replace_state(
        self,
        rows: Callable[[], Iterator[Columns]],
        meta: tuple[str, str],
        locks: Sequence[Columns] = (),
    ) -> None:
        """Replace the whole state and set a meta value, in a write transaction of their own.

        `rows` streams (key, value, crc) in key order, and may be called more than once. `locks`
        replaces existing lock rows in the same transaction.
        """

    @abstractmethod
    def ledger_rows(self, transactions: Sequence[str]) -> list[Columns]:
        """All ledger rows of these transactions, as `LEDGER_COLUMNS`."""

    @abstractmethod
    def values(self, keys: Sequence[str]) -> list[Columns]:
        """Return (key, value, crc) for each of the given keys that exists in the state."""

    @abstractmethod
    def keys_from(self, start: str, limit: int) -> list[str]:
        """Return the first keys of the state, in order, starting at `start`."""

    @abstractmethod
    def scan(self, prefix: str, after: str | None, limit: int, *, reverse: bool) -> list[Columns]:
        """(key, value, crc) of the first keys that have the prefix and follow `after`.

        Keys are ordered by code point, like Python's strings, or in the reverse of that order. The
        cost is proportional to the number of rows returned.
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
    def call_rows(self) -> list[Columns]:
        """All rows of `CALL_COLUMNS`, in any order."""

    @abstractmethod
    def newest_transaction(self) -> str:
        """The highest id in the ledger; "" if it is empty."""

    @abstractmethod
    def epochs(self) -> dict[int, int]:
        """Return the highest epoch seen for each partition."""

    @abstractmethod
    def purge(self, watermark_ms: int, exempt: Collection[str]) -> bool:
        """Delete some ledger rows that began before the watermark and are not open or exempt.

        Call this at the start of every write transaction. The rows stay until the write transaction
        is durable. Returns whether the purge needs a commit.
        """


class LogChanges(msgspec.Struct):
    """The rows of one write transaction of the log, in order; no key appears twice in a list."""

    records: Annotated[Rows, Write("insert", "records", "sequence, crc, data, txn")] = []
    begun: Annotated[Rows, Write("insert", "transactions", _BEGUN)] = []
    # The keys that move to a new attempt.
    unbound: Annotated[Rows, _delete("keys", "digest")] = []
    keys: Annotated[Rows, Write("insert", "keys", "digest, begun_sequence, txn")] = []
    labels: Annotated[Rows, Write("insert", "raytx_labels", LABEL_COLUMNS)] = []
    # A commit changes no indexed column, so only the table itself has to be written.
    committed: Annotated[Rows, _update("transactions", _DECIDED)] = []
    aborted: Annotated[Rows, _update("transactions", _ABORTED)] = []
    # Rows built by `vote_row`.
    voted: Annotated[Rows, Write("insert", "raytx_votes", VOTE_COLUMNS)] = []
    acknowledged: Annotated[Rows, _delete("raytx_votes", "txn")] = []
    # The number of parked steps.
    parked: Annotated[Rows, _update("transactions", "parked")] = []
    flow_records: Annotated[Rows, Write("insert", "flow_records", FLOW_RECORD_COLUMNS)] = []
    woken: Annotated[Rows, _delete("sleepers", "txn")] = []
    slept: Annotated[Rows, Write("insert", "sleepers", SLEEPER_COLUMNS)] = []
    due: Annotated[Rows, _update("sleepers", "wake_ms")] = []
    # The new states of the flows in `woken` and `slept`. `ended_sequence` is 0 or `ASLEEP`.
    flow_states: Annotated[Rows, _update("transactions", "ended_sequence, deadline_ms")] = []
    ended: Annotated[Rows, _update("transactions", "state, ended_sequence, ended_ms")] = []
    recovered: Annotated[Rows, _update("transactions", "recoveries, taken_sequence")] = []
    # Index entries for Parked, Resolved and Act records.
    parkings: Annotated[Rows, Write("insert", "parkings", "txn, sequence")] = []
    resolutions: Annotated[Rows, Write("upsert", "resolutions", _RESOLUTION, _STEP)] = []
    # The resolutions whose steps the service's ledger has now finished too.
    settled: Annotated[Rows, _delete("resolutions", _STEP)] = []
    acts: Annotated[Rows, Write("insert", "acts", "number, txn, at_ms, crc, data")] = []
    # New rows of the time index; see `TimeIndex`.
    facets: Annotated[Rows, Write("add", "facets", "facet, stretch")] = []
    paused: Annotated[Rows, Write("insert", "pauses", "saga, service, data")] = []
    resumed: Annotated[Rows, _delete("pauses", "saga, service")] = []
    owners: Annotated[Rows, Write("upsert", "partitions", _OWNER, "partition")] = []
    shards: Annotated[Rows, Write("upsert", "shards", _SHARD, "shard")] = []
    lost_orders: Annotated[Rows, Write("add", "raytx_lost_orders", "mark")] = []
    stores: Annotated[Rows, Write("upsert", "stores", "name, uuid, sequence", "name")] = []
    meta: Annotated[Rows, Write("upsert", "meta", "name, value", "name")] = []


class Owner(NamedTuple):
    """The owner of a partition: a shard's incarnation, and the epoch of its ownership."""

    shard: int
    epoch: int
    incarnation: str


class ShardProgress(NamedTuple):
    """The newest incarnation of a shard, and the highest append sequence processed from it.

    `takes` counts the incarnations that have taken partitions in this run.
    """

    run: str
    incarnation: str
    takes: int
    last_sequence: int


class OpenTransaction(msgspec.Struct, eq=False):
    """The log's in-memory state of a transaction that has not ended.

    `parked` and `resolved` hold records by step. A resolution stays until the service's ledger
    agrees with it. `recoveries` counts consecutive takeovers without a new record, and
    `taken_sequence` is the log's last record at the latest takeover. `stages` and `has_slept`
    describe a flow, and `sent` names its starts and signals that have taken effect.
    `cancelled_series` is that of the `StoredTransaction`, or None until the log has read it.
    """

    partition: int
    last_sequence: int
    decided: Decided | None = None
    parked: dict[str, Parked] = {}
    resolved: dict[str, Resolved] | None = None
    recoveries: int = 0
    taken_sequence: int = 0
    stages: int = 0
    has_slept: bool = False
    sent: set[str] | None = None
    cancelled_series: tuple[str, ...] | None = None

    @classmethod
    def of(cls, stored: StoredTransaction, last_sequence: int) -> OpenTransaction:
        found = cls(partition_of(stored.begun.transaction), last_sequence)
        found.decided = stored.decided
        found.recoveries = stored.recoveries
        found.cancelled_series = stored.cancelled_series
        found.parked = {parked.step: parked for parked in stored.parked}
        found.resolved = {resolution.step: resolution for resolution in stored.resolved} or None
        if stored.flow is not None:
            found.stages = len(stored.flow.stages)
            found.has_slept = bool(stored.flow.wakes)
            found.sent = {sent.step for sent in stored.flow.sent} or None
        elif stored.woken_ms:
            found.stages = 1
            found.has_slept = True
        found.stages += len(stored.replacements)
        return found

    @property
    def unsettled(self) -> bool:
        """Whether a ledger has yet to agree with an operator's resolution."""
        return self.resolved is not None and any(
            resolution.awaited for resolution in self.resolved.values()
        )


class LogMemory(NamedTuple):
    """The in-memory state of the log's owner.

    `open` has the transactions that have not ended and are not asleep. `unsettled` has the ended
    transactions with a resolution that a ledger does not agree with yet. `stores` has the uuid and
    the number of commits of each service's store.
    """

    open: dict[str, OpenTransaction]
    unsettled: dict[str, OpenTransaction]
    owners: dict[int, Owner]
    shards: dict[int, ShardProgress]
    stores: dict[str, tuple[str, int]]
    pauses: Pauses
    last_act: int


class LookedUp(NamedTuple):
    """The results of `bound_to` and `spent`, and of `stored` and `sizes` if `stored` is set."""

    bound: dict[str, str]
    spent: dict[str, SpentKey]
    stored: list[StoredTransaction] | None
    sizes: Counter[str]


class LogTables(Tables):
    """The records of the transaction log, and the indexes over them."""

    # These fields describe the last failover or restore that may have lost commits. `loss_epoch` is
    # higher than every epoch issued before the loss, and `loss_ms` is when the loss was noticed
    # (Unix ms).
    loss_epoch = 0
    loss_ms = 0
    # The history changes whenever the database may have lost commits. Sequence numbers can be
    # reused after such a change.
    history = ""

    @abstractmethod
    def write(self, changes: LogChanges) -> None:
        """Add the changes to the write transaction. Call this once, after the reads."""

    @abstractmethod
    def recover(self) -> LogMemory:
        """Load the owner's in-memory state; the cost does not grow with the log's history."""

    def drop_cached_records(self) -> None:
        """Forget cached records, after stored records have been rewritten."""

    @abstractmethod
    def bound_to(self, keys: Sequence[str]) -> dict[str, str]:
        """Map the idempotency keys that the log knows to their transactions."""

    @abstractmethod
    def spent(self, keys: Sequence[str]) -> dict[str, SpentKey]:
        """Return those of the keys that have a row in `raytx_spent_keys`."""

    @abstractmethod
    def stored(self, transactions: Sequence[str]) -> list[StoredTransaction]:
        """Return the stored transactions with these ids, in any order."""

    def assume_new(self, keys: Sequence[str]) -> bool:  # noqa: ARG002 - for a remote engine
        """Return True if these keys need no look-up, because the next commit will check them.

        That commit raises `KeyTakenError` if one of them is bound or spent.
        """
        return False

    def look_up(self, keys: Sequence[str], transactions: Sequence[str]) -> LookedUp:  # noqa: ARG002
        """Look up keys. A remote engine also reads the transactions, if all of them are small."""
        return LookedUp(self.bound_to(keys), self.spent(keys), stored=None, sizes=Counter())

    @abstractmethod
    def begun_records(self, transactions: Sequence[str]) -> list[Begun]:
        """Like `stored`, but read only the Begun records."""

    @abstractmethod
    def sizes(self, transactions: Sequence[str]) -> Counter[str]:
        """Estimate the bytes that `stored` returns for each transaction, without reading them."""

    @abstractmethod
    def sleepers(self, transactions: Sequence[str]) -> list[Columns]:
        """Return (flow, wake_ms, txn, stage) for each of these transactions that is asleep."""

    @abstractmethod
    def due(
        self,
        partitions: Collection[int],
        flow: str,
        now_ms: int,
        limit: int,
        after: tuple[int, str] = BEFORE_SLEEPERS,
    ) -> list[Columns]:
        """(wake_ms, txn, stage) of a flow's first sleepers that are due, sorted.

        `after` is the (wake_ms, txn) of the last sleeper to skip; by default, the cancelled
        sleepers are skipped.
        """

    @abstractmethod
    def first_wakes(self) -> dict[str, int]:
        """Return the lowest `wake_ms` of each flow that has sleepers."""

    @abstractmethod
    def oldest_sleeper(self, flow: str, version: int, start: str = "") -> str | None:
        """The lowest id from `start` on among a version's sleepers, without reading the others."""

    @abstractmethod
    def count_sleepers(self) -> dict[tuple[str, int], int]:
        """Count the sleepers by flow and version, which requires reading every sleeper."""

    @abstractmethod
    def lost_marks(self) -> set[str]:
        """The marks of all orders that are listed as lost."""

    @abstractmethod
    def vote_rows(self) -> list[Columns]:
        """All rows of `VOTE_COLUMNS`, in any order."""

    @abstractmethod
    def acts_of(self, transactions: Sequence[str]) -> list[Act]:
        """The operator actions on these transactions."""

    @abstractmethod
    def purge(
        self, watermark_ms: int, acts_before_ms: int, limit: int, exempt: Collection[str]
    ) -> int:
        """Delete some expired data, in a write transaction that changes no transaction.

        A transaction expires if it began and ended before the durable watermark, has no unsettled
        resolution, and is not in `exempt`. Operator actions before `acts_before_ms` expire too,
        except the newest action. The keys of expired transactions become spent keys. Returns 0 if
        nothing was deleted, and `limit` if more expired data may be left.
        """


class SqlQuery(NamedTuple):
    """The arguments of `Sql.rows`, or with `is_in` those of `Sql.rows_in`."""

    text: str
    values: Sequence[Any] = ()
    is_in: bool = False


class Sql(ABC):
    """Reads the tables of a store with the SQL that SQLite and PostgreSQL have in common.

    `?` is the placeholder for values, and `prefix` precedes the name of each table of a service.
    `ledger_columns` selects the `LEDGER_COLUMNS` of a ledger. Every method may raise `StoreError`.
    """

    prefix = ""
    ledger_columns = LEDGER_COLUMNS

    @abstractmethod
    def rows(self, query: str, values: Sequence[Any] = ()) -> list[Columns]:
        """All rows of a query."""

    @abstractmethod
    def rows_in(self, query: str, values: Sequence[str] | Sequence[bytes]) -> list[Columns]:
        """All rows of a query that ends in `IN`, for any number of values."""

    def together(self, *queries: SqlQuery) -> list[Rows]:
        """Run queries in order, and return the rows of each. A server gets them in one message."""
        return [
            self.rows_in(text, values) if is_in else self.rows(text, values)
            for text, values, is_in in queries
        ]

    def value(self, query: str, values: Sequence[Any] = ()) -> Any:
        """Return the first column of the first row, or None if there are no rows."""
        rows = self.rows(query, values)
        return rows[0][0] if rows else None


class StoreSnapshot(Sql):
    """A consistent view of a store, which can be read whether or not the store has an owner.

    `meta` includes the store's "uuid".
    """

    meta: Mapping[str, Any]
    _empty_tables = ""

    @abstractmethod
    def stream(self, query: str, values: Sequence[Any] = ()) -> Iterator[Columns]:
        """Stream the rows of a query in constant memory."""

    @abstractmethod
    def renew(self) -> None:
        """Move the snapshot to the newest commit."""

    @abstractmethod
    def damaged(self, reason: str) -> DefiniteError:
        """Build the E_STORE_REFUSED error for damaged content, including the remedy."""

    @abstractmethod
    def close(self) -> None:
        """Release the snapshot; calling this again has no effect."""

    def failovers(self) -> list[Restore]:
        """Return the log's losses that its engine records apart from the store's contents."""
        return []

    def _note_missing(self, tables: Collection[str]) -> None:
        """Treat as empty the tables that a later migration adds, because readers never migrate."""
        empty = []
        for table in sorted(tables):
            nulls = (
                f"CAST(NULL AS {type_of(column)})" for column in ADDED_TABLES[table].split(", ")
            )
            select = f"SELECT {', '.join(nulls)} WHERE 0 = 1"
            empty.append(f"{self.prefix}{table} ({ADDED_TABLES[table]}) AS ({select})")
        self._empty_tables = f"WITH {', '.join(empty)} " if empty else ""

    def _with_missing(self, query: str) -> str:
        return self._empty_tables + query if query.lstrip().startswith("SELECT") else query
