"""The transaction log's database as its one writer uses it: append, take, pause and purge.

Every call is one SQLite transaction. What the log needs of open transactions is kept in memory too:
it is read when the log is opened, and again after a failed transaction.
"""

from __future__ import annotations

import contextlib
import sqlite3
from itertools import takewhile
from typing import TYPE_CHECKING, Any, TypeVar

from raytx.orchestrator.core.counters import Histogram
from raytx.orchestrator.core.ids import began_ms_of, oldest_id
from raytx.orchestrator.core.messages import SCHEMA_VERSION, ActKind
from raytx.orchestrator.core.records import (
    NOTHING_PAUSED,
    Act,
    AppendReply,
    AppendRequest,
    Begun,
    CancelledKey,
    Pauses,
    TakeReply,
    TakeRequest,
)
from raytx.orchestrator.storage.log_rows import (
    LOG_KIND,
    LOG_MIGRATIONS,
    LOG_SCHEMA,
    as_decided,
    bound_to,
    decode_record,
    digest_of_key,
    is_whole,
    load_parked,
    load_stored,
    select_in,
)
from raytx.orchestrator.storage.processes import boot_ms
from raytx.orchestrator.storage.sqlite.database import (
    OwnedDatabase,
    create_database,
    refuse_damaged,
    refused,
)
from raytx.orchestrator.storage.sqlite.disk import REAL_FILES
from raytx.orchestrator.storage.sqlite.disk_full import RESERVED_BYTES
from raytx.orchestrator.transaction_log.append import Batch, OpenTransaction, Owner
from raytx.orchestrator.transaction_log.operator_acts import (
    KEPT_MS,
    change_pause,
    forget_acts,
    load_pauses,
)
from raytx.orchestrator.transaction_log.time_index import TimeIndex

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from raytx.orchestrator.storage.sqlite.disk import Files

T = TypeVar("T")

WATERMARK_EVERY_MS = 1_000
# After time spent down, the watermark catches up: it rises at most 1/8 faster than real time.
CATCH_UP = 8
# So many of the newest records are checked when the log is opened.
TAIL_RECORDS = 10_000
_NUMBERS = ("base_sequence", "last_record", "watermark_ms")
_COLUMNS = (
    "SELECT t.txn, t.partition, t.begun_sequence, t.decided_sequence, d.data, t.parked, "
    "t.recoveries, t.taken_sequence FROM"
)
# The index is named, since SQLite prefers to read all transactions, which are in order, to sorting
# the few open ones.
_OPEN = (
    f"{_COLUMNS} transactions t INDEXED BY transactions_open "
    "LEFT JOIN records d ON d.sequence = t.decided_sequence "
    "WHERE t.ended_sequence = 0 ORDER BY t.txn"
)
_UNSETTLED = (
    f"{_COLUMNS} transactions t LEFT JOIN records d ON d.sequence = t.decided_sequence "  # noqa: S608 - constants
    "WHERE t.txn IN (SELECT txn FROM resolutions WHERE awaited > 0) AND t.ended_sequence > 0"
)
_NEWEST_PARKINGS = (
    "SELECT t.txn, MAX(p.sequence) FROM transactions t INDEXED BY transactions_open "
    "CROSS JOIN parkings p ON p.txn = t.txn WHERE t.ended_sequence = 0 GROUP BY t.txn"
)


def create_log(path: Path, files: Files = REAL_FILES) -> str:
    """Create the transaction log's database, or find the existing one; returns its uuid.

    See `create_database`.
    """
    return create_database(path, LOG_SCHEMA, LOG_KIND, files, LOG_MIGRATIONS)


class StaleMemoryError(Exception):
    """Memory may hold what is not durable: this process must end without answering any caller."""


class LogStore:
    """The transaction log, open for its one writer; use it from one thread.

    Args:
        path: of an existing database.
        run: the deployment's run.
        retention_ms: how long an ended transaction and its key are remembered.
        expected_uuid: refuse a database with another uuid; "" = accept any.
        clock: elapsed real time in ms, from any beginning.
        files: the disk.
        reserved_bytes: see `OwnedDatabase`.

    Raises:
        DefiniteError: E_STORE_REFUSED, naming the file and the reason; also where one of the newest
            records is damaged or missing.
        sqlite3.Error, OSError: the disk is full or fails; open it again.
    """

    def __init__(
        self,
        path: Path,
        run: str,
        retention_ms: int,
        *,
        expected_uuid: str = "",
        clock: Callable[[], int] = boot_ms,
        files: Files = REAL_FILES,
        reserved_bytes: int = RESERVED_BYTES,
    ) -> None:
        self._path, self._run = path, run
        self._retention_ms = retention_ms
        # When the watermark rose last, or the log was opened.
        self._clock, self._risen_ms = clock, clock()
        self._database = OwnedDatabase(
            path,
            LOG_KIND,
            run,
            expected_uuid=expected_uuid,
            files=files,
            reserved_bytes=reserved_bytes,
            migrations=LOG_MIGRATIONS,
        )
        self._last_record = self._watermark_ms = self._watermark_due_ms = 0
        self._owners: dict[int, Owner] = {}
        # By shard: incarnation, and the newest append processed.
        self._sequences: dict[int, tuple[str, int]] = {}
        self._open: dict[str, OpenTransaction] = {}
        # Ended, while a ledger has yet to agree with an operator's resolution.
        self._unsettled: dict[str, OpenTransaction] = {}
        self._pauses = NOTHING_PAUSED
        self._exempt: list[str] = []
        try:
            with refuse_damaged(path):
                check_tail(self._database, path)
                self._load()
        except BaseException:
            self._database.close()
            raise

    @property
    def uuid(self) -> str:
        """The database's uuid."""
        return self._database.uuid

    @property
    def epoch(self) -> int:
        """The database's owner epoch."""
        return self._database.epoch

    @property
    def restarts(self) -> int:
        """Earlier openings in this run."""
        return self._database.restarts

    @property
    def last_record(self) -> int:
        """Sequence of the newest record."""
        return self._last_record

    @property
    def open_count(self) -> int:
        """How many transactions have not ended."""
        return len(self._open)

    @property
    def commit_ms(self) -> Histogram:
        """How long commits took."""
        return self._database.commit_ms

    @property
    def watermark_ms(self) -> int:
        """The retention watermark, durable, Unix ms: services may forget what began before it."""
        return self._watermark_ms

    def parked_codes(self) -> list[list[str]]:
        """The codes of parked steps, a list per open transaction; safe to call from any thread."""
        parked = [
            list(transaction.parked.values())
            for transaction in list(self._open.values())
            if transaction.parked
        ]
        return [[record.code for record in records] for records in parked]

    @property
    def pauses(self) -> Pauses:
        """What is paused; safe to read from any thread."""
        return self._pauses

    def owner(self, partition: int) -> Owner | None:
        """The owner of a partition; safe to call from any thread."""
        return self._owners.get(partition)

    def append(self, requests: Sequence[AppendRequest], now_ms: int) -> list[AppendReply]:
        """Store the records of several requests with one fsync; they are durable on return.

        Args:
            requests: in order of arrival.
            now_ms: Unix ms.

        Returns:
            One reply for each request.

        Raises:
            sqlite3.Error, OSError, StaleMemoryError: of unknown outcome; the process must end
                without answering any caller.
            DefiniteError: E_STORE_REFUSED; another process owns the log, nothing was stored.
        """
        admitting = self._database.has_room(now_ms)
        try:
            return self._append(requests, now_ms, admitting=admitting)
        except sqlite3.OperationalError as error:
            if not self._database.make_room(error):
                raise
            return self._append(requests, now_ms, admitting=False)

    def take(self, request: TakeRequest, now_ms: int) -> TakeReply:
        """Give partitions to a shard's incarnation: raise their epochs and return what is open.

        Nothing changes for a partition that the incarnation owns already. A shard of another run
        than the log's gets nothing: it belongs to an earlier `up`, perhaps with another number of
        shards.

        Raises:
            sqlite3.Error, OSError, StaleMemoryError: of unknown outcome; the process must end
                without answering any caller.
            DefiniteError: E_STORE_REFUSED; another process owns the log, nothing was stored.
        """
        if request.deployment_run != self._run:
            return TakeReply(SCHEMA_VERSION, [], [], self._watermark_ms, 0, self._exempt)
        return self._on_reserved_space(lambda: self._take(request, now_ms))

    def register_store(self, name: str, uuid: str, sequence: int) -> str:
        """Store how many commits a service's database has.

        Returns:
            Why that database must be refused: it is another one, or an older copy; "" = it is
            right.
        """
        row = self._database.connection.execute(
            "SELECT uuid, sequence FROM stores WHERE name = ?", (name,)
        ).fetchone()
        if row is not None and row[0] != uuid:
            return (
                f"the database of service {name!r} is another one ({uuid}) than the log knows "
                f"({row[0]})"
            )
        if row is not None and sequence < row[1]:
            return (
                f"the database of service {name!r} is an older copy: it ends at commit {sequence}, "
                f"it had {row[1]}"
            )
        self._on_reserved_space(lambda: self._save_store(name, uuid, sequence))
        return ""

    def pause(self, act: Act, now_ms: int) -> bool:
        """Pause or resume a saga or a service, durably; returns whether that changed anything.

        Args:
            act: of kind PAUSE or RESUME, naming a saga or a service.
            now_ms: Unix ms.
        """
        return self._on_reserved_space(lambda: self._change_pause(act, now_ms))

    def purge(self, now_ms: int, limit: int) -> int:
        """Delete up to `limit` transactions that ended before the watermark, with their records.

        Returns:
            How many transactions were deleted.
        """
        with self._transaction():
            watermark_ms = self._raise_watermark(now_ms)
            forgotten = self._forget_transactions(limit)
            self._compact(4 * limit)
            forget_acts(self._database.connection, min(watermark_ms, now_ms - KEPT_MS), limit)
        self._publish(watermark_ms)
        return forgotten

    def close(self) -> None:
        """Close the database and release its lock."""
        self._database.close()

    def _append(
        self, requests: Sequence[AppendRequest], now_ms: int, *, admitting: bool
    ) -> list[AppendReply]:
        with self._transaction():
            watermark_ms = self._raise_watermark(now_ms)
            fresh = [self._is_fresh(request) for request in requests]
            bound = self._bound_keys(
                [r for r, wanted in zip(requests, fresh, strict=True) if wanted]
            )
            batch = Batch(
                self._database.connection,
                self._open,
                self._owners,
                unsettled=self._unsettled,
                bound=bound,
                index=self._index,
                last_record=self._last_record,
                now_ms=now_ms,
            )
            results = [
                batch.apply(r, admitting=admitting) if wanted else None
                for r, wanted in zip(requests, fresh, strict=True)
            ]
            batch.flush()
            self._save_sequences(requests)
            self._database.set_meta("last_record", batch.last_record)
        self._last_record = batch.last_record
        self._publish(watermark_ms, batch.oldest_begun)
        return [
            AppendReply(
                SCHEMA_VERSION,
                answers or [],
                self._watermark_ms,
                self._exempt,
                answers is None,
                self._pauses.version,
            )
            for answers in results
        ]

    def _take(self, request: TakeRequest, now_ms: int) -> TakeReply:
        with self._transaction():
            watermark_ms = self._raise_watermark(now_ms)
            restarts = self._count_take(request)
            owners = self._new_owners(request)
            taken = {
                partition
                for partition, owner in owners.items()
                if owner != self._owners.get(partition)
            }
            self._count_recoveries(taken)
            asked = set(request.partitions)
            held = (*self._open.items(), *self._unsettled.items())
            open_ids = [txn for txn, transaction in held if transaction.partition in asked]
            stored = load_stored(self._database.connection, open_ids)
        self._owners.update(owners)
        self._publish(watermark_ms)
        stored.sort(key=lambda transaction: transaction.begun.transaction)
        return TakeReply(
            SCHEMA_VERSION,
            [owners[partition].epoch for partition in request.partitions],
            stored,
            self._watermark_ms,
            restarts,
            self._exempt,
            self._pauses,
        )

    def _on_reserved_space(self, work: Callable[[], T]) -> T:
        """Do what begins no transaction; on a full disk it may use the reserved space."""
        try:
            return work()
        except sqlite3.OperationalError as error:
            if not self._database.make_room(error):
                raise
            return work()

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[None]:
        """One durable write transaction; where it fails, what is kept in memory is read again.

        Raises:
            StaleMemoryError: it failed, and so did the reading.
        """
        self._database.begin()
        try:
            yield
            self._database.commit()
        except BaseException:
            self._reload()
            raise

    def _reload(self) -> None:
        """Replace what is kept in memory, which may hold records of the failed transaction.

        Otherwise the log would answer a repeated append that they are stored.
        """
        try:
            self._database.rollback()
            self._load()
        except Exception as error:
            raise StaleMemoryError(
                f"the log cannot be read again after a failed transaction: {error}"
            ) from error

    def _load(self) -> None:
        """Read what is kept in memory."""
        connection = self._database.connection
        self._last_record = self._database.meta("last_record")
        self._watermark_ms = self._database.meta("watermark_ms")
        self._owners = {
            row[0]: Owner(*row[1:]) for row in connection.execute("SELECT * FROM partitions")
        }
        self._sequences = {
            row[0]: (row[1], row[2])
            for row in connection.execute("SELECT shard, incarnation, last_sequence FROM shards")
        }
        self._open, self._unsettled = load_open(connection)
        self._pauses = load_pauses(connection)
        self._index = TimeIndex()
        self._watermark_due_ms = 0
        self._exempt = self._exempt_below(self._watermark_ms)

    def _change_pause(self, act: Act, now_ms: int) -> bool:
        with self._transaction():
            changed = change_pause(
                self._database.connection, act, paused=act.kind is ActKind.PAUSE, now_ms=now_ms
            )
            pauses = load_pauses(self._database.connection)
        self._pauses = pauses
        return changed

    def _save_store(self, name: str, uuid: str, sequence: int) -> None:
        with self._transaction():
            self._database.connection.execute(
                "INSERT OR REPLACE INTO stores VALUES (?, ?, ?)", (name, uuid, sequence)
            )

    def _is_fresh(self, request: AppendRequest) -> bool:
        """Whether the append is newer than all processed before; an old duplicate must not run."""
        incarnation, last = self._sequences.get(request.shard, ("", 0))
        if incarnation != request.incarnation:
            # Another shard process has taken over: each record is fenced.
            return True
        if request.sequence <= last:
            return False
        self._sequences[request.shard] = (incarnation, request.sequence)
        return True

    def _save_sequences(self, requests: Sequence[AppendRequest]) -> None:
        shards = {request.shard for request in requests} & self._sequences.keys()
        self._database.connection.executemany(
            "UPDATE shards SET last_sequence = ? WHERE shard = ?",
            [(self._sequences[s][1], s) for s in shards],
        )

    def _bound_keys(self, requests: Sequence[AppendRequest]) -> dict[str, str]:
        keys = [
            item.record.key
            for request in requests
            for item in request.records
            if isinstance(item.record, (Begun, CancelledKey))
        ]
        return bound_to(self._database.connection, keys)

    def _count_take(self, request: TakeRequest) -> int:
        """Count the shard's incarnations that took partitions in this run; returns its restarts."""
        row = self._database.connection.execute(
            "SELECT run, incarnation, takes, last_sequence FROM shards WHERE shard = ?",
            (request.shard,),
        ).fetchone()
        run, incarnation, takes, last_sequence = row or ("", "", 0, 0)
        if run != request.deployment_run:
            takes = 0
        if incarnation != request.incarnation or not takes:
            takes, last_sequence = takes + 1, 0
        self._database.connection.execute(
            "INSERT OR REPLACE INTO shards VALUES (?, ?, ?, ?, ?)",
            (request.shard, request.deployment_run, request.incarnation, takes, last_sequence),
        )
        self._sequences[request.shard] = (request.incarnation, last_sequence)
        return int(takes - 1)

    def _new_owners(self, request: TakeRequest) -> dict[int, Owner]:
        """Store the incarnation as the owner, under a higher epoch where it was not the owner."""
        owners = {}
        for partition in request.partitions:
            owner = self._owners.get(partition) or Owner(-1, 0, "")
            if (owner.shard, owner.incarnation) != (request.shard, request.incarnation):
                owner = Owner(request.shard, owner.epoch + 1, request.incarnation)
            owners[partition] = owner
        self._database.connection.executemany(
            "INSERT OR REPLACE INTO partitions VALUES (?, ?, ?, ?)",
            [(p, *owner) for p, owner in owners.items()],
        )
        return owners

    def _count_recoveries(self, taken: set[int]) -> None:
        """Count the recoveries of taken transactions: how many in a row brought no new record."""
        rows = []
        for txn, transaction in self._open.items():
            if transaction.partition in taken:
                progress = transaction.last_sequence > transaction.taken_sequence
                transaction.recoveries = 1 if progress else transaction.recoveries + 1
                transaction.taken_sequence = self._last_record
                rows.append((transaction.recoveries, transaction.taken_sequence, txn))
        self._database.connection.executemany(
            "UPDATE transactions SET recoveries = ?, taken_sequence = ? WHERE txn = ?", rows
        )

    def _raise_watermark(self, now_ms: int) -> int:
        """Raise the watermark once a second; the new one counts once the transaction is durable."""
        if self._watermark_due_ms - WATERMARK_EVERY_MS <= now_ms < self._watermark_due_ms:
            return self._watermark_ms
        self._watermark_due_ms = now_ms + WATERMARK_EVERY_MS
        holding = min(
            (txn for txn, transaction in self._open.items() if not transaction.parked), default=None
        )
        candidate = now_ms - self._retention_ms
        if holding is not None:
            candidate = min(candidate, began_ms_of(holding))
        # A jump of the wall clock must not make the log forget keys. A new log has none.
        if self._watermark_ms:
            elapsed_ms = self._clock() - self._risen_ms
            candidate = min(candidate, self._watermark_ms + elapsed_ms + elapsed_ms // CATCH_UP)
        if candidate <= self._watermark_ms:
            return self._watermark_ms
        self._database.set_meta("watermark_ms", candidate)
        return candidate

    def _publish(self, watermark_ms: int, oldest_begun: str | None = None) -> None:
        """Return this watermark, which is durable now, and its exceptions with every reply."""
        # A shard whose clock is behind has begun a transaction with an id below the watermark.
        late = oldest_begun is not None and oldest_begun < oldest_id(watermark_ms)
        rose = watermark_ms != self._watermark_ms
        if rose:
            self._risen_ms = self._clock()
        if rose or late:
            self._watermark_ms, self._exempt = watermark_ms, self._exempt_below(watermark_ms)
        elif self._exempt:
            self._exempt = [
                txn for txn in self._exempt if txn in self._open or txn in self._unsettled
            ]

    def _exempt_below(self, watermark_ms: int) -> list[str]:
        """The transactions below the watermark that services must not forget."""
        oldest = oldest_id(watermark_ms)
        return sorted(txn for txn in (*self._open, *self._unsettled) if txn < oldest)

    def _forget_transactions(self, limit: int) -> int:
        """Delete ended transactions below the watermark; returns how many.

        Their records are deleted by `_compact`, except for those that it has passed over.
        """
        connection = self._database.connection
        base: int = self._database.meta("base_sequence")
        rows = connection.execute(
            "SELECT txn, key, begun_sequence, decided_sequence, ended_sequence FROM transactions "
            "WHERE txn < ? AND ended_sequence > 0 AND ended_ms < ? "
            "AND txn NOT IN (SELECT txn FROM resolutions WHERE awaited > 0) ORDER BY txn LIMIT ?",
            (oldest_id(self._watermark_ms), self._watermark_ms, limit),
        ).fetchall()
        forgotten = [(txn,) for txn, *_ in rows]
        kept = [
            (sequence,) for _, _, *sequences in rows for sequence in sequences if sequence < base
        ]
        passed = [txn for txn, _, begun_sequence, *_ in rows if begun_sequence < base]
        kept += [
            row
            for row in select_in(connection, "SELECT sequence FROM parkings WHERE txn IN", passed)
            if row[0] < base
        ]
        connection.executemany("DELETE FROM records WHERE sequence = ?", kept)
        connection.executemany("DELETE FROM transactions WHERE txn = ?", forgotten)
        self._index.remove(connection, [txn for txn, *_ in rows])
        connection.executemany("DELETE FROM parkings WHERE txn = ?", forgotten)
        connection.executemany("DELETE FROM resolutions WHERE txn = ?", forgotten)
        connection.executemany(
            "DELETE FROM keys WHERE digest = ?", [(digest_of_key(key),) for _, key, *_ in rows]
        )
        return len(forgotten)

    def _compact(self, limit: int) -> None:
        """Pass over up to `limit` of the oldest records, and delete those of deleted transactions.

        The others (of a transaction that is parked for weeks) remain below the base, and are
        deleted with their transaction. Only the index shows whether one of them is missing.
        """
        connection = self._database.connection
        base: int = self._database.meta("base_sequence")
        rows = connection.execute(
            "SELECT sequence, data FROM records WHERE sequence >= ? ORDER BY sequence LIMIT ?",
            (base, limit),
        ).fetchall()
        of = {sequence: decode_record(data).record.transaction for sequence, data in rows}
        known = {
            row[0]
            for row in select_in(
                connection,
                "SELECT txn FROM transactions WHERE txn IN",
                list(dict.fromkeys(of.values())),
            )
        }
        oldest = oldest_id(self._watermark_ms)
        passed = list(
            takewhile(lambda sequence: of[sequence] < oldest or of[sequence] not in known, of)
        )
        connection.executemany(
            "DELETE FROM records WHERE sequence = ?",
            [(sequence,) for sequence in passed if of[sequence] not in known],
        )
        self._database.set_meta("base_sequence", base + len(passed))


def load_open(
    connection: sqlite3.Connection,
) -> tuple[dict[str, OpenTransaction], dict[str, OpenTransaction]]:
    """Read the transactions that have not ended, and the ended ones that are unsettled, by id.

    Unsettled means that a ledger has yet to agree with an operator's resolution. All other ended
    transactions are not read, however many there are.
    """
    found = {txn: _open(connection, txn, columns) for txn, *columns in connection.execute(_OPEN)}
    unsettled = {
        txn: _open(connection, txn, columns) for txn, *columns in connection.execute(_UNSETTLED)
    }
    for txn, sequence in connection.execute(_NEWEST_PARKINGS):
        found[txn].last_sequence = max(found[txn].last_sequence, sequence)
    for txn, step, awaited in connection.execute("SELECT txn, step, awaited FROM resolutions"):
        known = found.get(txn) or unsettled.get(txn)
        # Otherwise it is a perform of a transaction that has ended.
        if known is not None:
            known.resolved = {**(known.resolved or {}), step: bool(awaited)}
    return found, unsettled


def _open(connection: sqlite3.Connection, txn: str, columns: Sequence[Any]) -> OpenTransaction:
    partition, begun_sequence, decided_sequence, decided, parked, recoveries, taken_sequence = (
        columns
    )
    transaction = OpenTransaction(partition, max(begun_sequence, decided_sequence))
    transaction.decided = None if decided is None else as_decided(decided)
    transaction.parked = load_parked(connection, txn) if parked else {}
    transaction.recoveries, transaction.taken_sequence = recoveries, taken_sequence
    return transaction


def check_tail(database: OwnedDatabase, path: Path) -> None:
    """Check that the newest records are complete and undamaged.

    The older ones are left to `LogReader.verify`, which takes longer.

    Raises:
        DefiniteError: E_STORE_REFUSED, naming the record.
    """
    for name in _NUMBERS:
        if type(database.meta(name)) is not int:
            raise refused(
                path, f"it is damaged: its meta value {name!r} is {database.meta(name)!r}"
            )
    base, last = database.meta("base_sequence"), database.meta("last_record")
    expected = last
    for sequence, crc, data in database.connection.execute(
        "SELECT sequence, crc, data FROM records WHERE sequence >= ? "
        "ORDER BY sequence DESC LIMIT ?",
        (base, TAIL_RECORDS),
    ):
        if sequence != expected:
            raise refused(path, f"record {expected} is missing")
        if not is_whole(sequence, crc, data):
            raise refused(path, f"record {sequence} is damaged")
        expected -= 1
    if last - expected < min(TAIL_RECORDS, last - base + 1):
        raise refused(path, f"record {expected} is missing")
