"""Decide what becomes of each appended record, and write the rows of a whole batch at once.

The log's rules are here:

- A record under a stale epoch is not stored (fenced).
- A key is bound once.
- The first decision wins.
- Later records of a batch see the earlier ones.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raytx.orchestrator.core.ids import epoch_of, partition_of
from raytx.orchestrator.core.messages import ActKind
from raytx.orchestrator.core.records import (
    Act,
    AppendRequest,
    AppendResult,
    AppendStatus,
    Begun,
    CancelledKey,
    Decided,
    Decision,
    Ended,
    Parked,
    Record,
    Resolved,
    State,
    StoredTransaction,
)
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.storage.log_rows import (
    as_decided,
    digest_of_key,
    encode_record,
    load_stored,
)
from raytx.orchestrator.transaction_log.operator_acts import INSERT_ACT, act_row, is_stored
from raytx.orchestrator.transaction_log.time_index import (
    ABORTED,
    COMMITTED,
    TimeIndex,
    code_term,
    saga_term,
    service_term,
)

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable, Mapping

STORED = AppendResult(AppendStatus.STORED)
FENCED = AppendResult(AppendStatus.FENCED)
UNKNOWN = AppendResult(AppendStatus.UNKNOWN)
FULL = AppendResult(AppendStatus.FULL)
REFUSED = AppendResult(AppendStatus.REFUSED)

_INSERT_RECORD = "INSERT INTO records VALUES (?, ?, ?)"
_INSERT_TRANSACTION = (
    "INSERT INTO transactions (txn, key, saga, version, business_key, partition, began_ms, "
    "deadline_ms, begun_sequence) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)"
)
# A commit changes no indexed column, so that only the table is written.
_COMMIT = (
    "UPDATE transactions SET state = ?, decided_sequence = ?, decided_ms = ?, attempts = ? "
    "WHERE txn = ?"
)
_ABORT = (
    "UPDATE transactions SET state = ?, decided_sequence = ?, decided_ms = ?, attempts = ?, "
    "code = ?, message = ?, service = ?, step = ? WHERE txn = ?"
)
_END = "UPDATE transactions SET state = ?, ended_sequence = ?, ended_ms = ? WHERE txn = ?"
_PARK = "UPDATE transactions SET parked = ? WHERE txn = ?"
_INSERT_KEY = "INSERT INTO keys VALUES (?, ?)"
_INSERT_PARKING = "INSERT INTO parkings VALUES (?, ?)"
_INSERT_RESOLUTION = "INSERT INTO resolutions VALUES (?, ?, ?, ?)"
_DELETE_RESOLUTION = "DELETE FROM resolutions WHERE txn = ? AND step = ?"

# How far a shard's clock may be behind the log's.
LAG_MS_MAX = 60_000


class Owner(NamedTuple):
    """The owner of a partition: a shard's incarnation, and the epoch of its ownership."""

    shard: int
    epoch: int
    incarnation: str


class OpenTransaction:
    """What the log keeps in memory of a transaction that has not ended.

    Attributes:
        partition: of the transaction.
        last_sequence: of its newest record.
        decided: the decision, once there is one.
        parked: by step, the record that says why it is parked.
        resolved: by step that an operator resolved: whether its ledger has yet to agree.
        recoveries: how often it was taken over in a row without a new record.
        taken_sequence: the log's last record when it was taken over last.
    """

    __slots__ = (
        "decided",
        "last_sequence",
        "parked",
        "partition",
        "recoveries",
        "resolved",
        "taken_sequence",
    )

    def __init__(self, partition: int, last_sequence: int) -> None:
        self.partition = partition
        self.last_sequence = last_sequence
        self.decided: Decided | None = None
        self.parked: dict[str, Parked] = {}
        self.resolved: dict[str, bool] | None = None
        self.recoveries = 0
        self.taken_sequence = 0

    @property
    def unsettled(self) -> bool:
        """Whether a ledger has yet to agree with an operator's resolution."""
        return self.resolved is not None and any(self.resolved.values())


class Batch:
    """Applies append requests in order, and collects their rows for `flush`.

    Args:
        connection: of the log, within a write transaction.
        open_transactions: by id; changed in place.
        unsettled: transactions that have ended while a ledger has yet to agree with an operator's
            resolution, by id; changed in place.
        owners: of the partitions.
        bound: key to transaction id, for every key of the batch that the log knows.
        index: of transactions by saga, outcome, code and service.
        last_record: sequence of the newest record in the log.
        now_ms: Unix ms.

    Attributes:
        last_record: sequence of the newest record, with those of the batch.
        oldest_begun: the lowest transaction id that the batch has begun.
    """

    def __init__(
        self,
        connection: sqlite3.Connection,
        open_transactions: dict[str, OpenTransaction],
        owners: dict[int, Owner],
        *,
        unsettled: dict[str, OpenTransaction],
        bound: dict[str, str],
        index: TimeIndex,
        last_record: int,
        now_ms: int,
    ) -> None:
        self._connection = connection
        self._open, self._unsettled = open_transactions, unsettled
        self._owners, self._bound = owners, bound
        self._index = index
        self.last_record = last_record
        self.oldest_begun: str | None = None
        self._now_ms = now_ms
        self._admitting = True
        # Decisions of transactions that ended in this batch.
        self._ended: dict[str, Decided] = {}
        self._rows: dict[str, list[tuple[Any, ...]]] = {
            sql: []
            for sql in (
                _INSERT_RECORD,
                _INSERT_TRANSACTION,
                _INSERT_KEY,
                _COMMIT,
                _ABORT,
                _PARK,
                _END,
                _INSERT_PARKING,
                _INSERT_RESOLUTION,
                _DELETE_RESOLUTION,
            )
        }

    def apply(self, request: AppendRequest, *, admitting: bool = True) -> list[AppendResult]:
        """Apply one request; returns a result for each record. Without `admitting`, none begins."""
        self._admitting = admitting
        owners, incarnation = self._owners, request.incarnation
        results = []
        for epoch, record in [(item.epoch, item.record) for item in request.records]:
            owner = owners.get(partition_of(record.transaction))
            if owner is None or owner.epoch != epoch or owner.incarnation != incarnation:
                results.append(FENCED)
            else:
                results.append(_HANDLERS[type(record)](self, record))
        return results

    def flush(self) -> None:
        """Write the collected rows inside the caller's transaction."""
        for sql, rows in self._rows.items():
            if rows:
                self._connection.executemany(sql, rows)
                rows.clear()
        self._index.flush(self._connection)

    def _begun(self, record: Begun) -> AppendResult:
        """Begin a transaction, unless its key is bound to another one."""
        bound = self._bound.get(record.key)
        if bound == record.transaction:
            return STORED
        if bound is not None:
            return self._bound_elsewhere(bound, record.fingerprint)
        if not self._begins_now(record.transaction):
            return FENCED
        if not self._admitting:
            return FULL
        self._store_begun(record)
        return STORED

    def _cancel_key(self, record: CancelledKey) -> AppendResult:
        """Bind a free key to an aborted transaction: a later submit under it gets that outcome."""
        bound = self._bound.get(record.key)
        if bound is not None and bound != record.transaction:
            return AppendResult(AppendStatus.BOUND, stored=self._load(bound))
        if bound is None:
            if not self._begins_now(record.transaction):
                return FENCED
            if not self._admitting:
                return FULL
            at_ms = record.at_ms
            self._store_begun(
                Begun(record.transaction, record.key, b"", "", 0, b"", at_ms, at_ms, 0)
            )
            self._decided(
                Decided(
                    record.transaction,
                    Decision.ABORT,
                    at_ms,
                    ErrorCode.CANCELLED,
                    "cancelled before it was submitted",
                )
            )
            self._end(Ended(record.transaction, at_ms))
        return AppendResult(AppendStatus.STORED, decided=self._ended_decision(record.transaction))

    def _decided(self, record: Decided) -> AppendResult:
        """Store the first decision; the reply to any other one has the stored decision."""
        transaction = self._open.get(record.transaction)
        if transaction is None:
            stored = self._ended_decision(record.transaction)
            return UNKNOWN if stored is None else AppendResult(AppendStatus.STORED, decided=stored)
        if transaction.decided is None:
            self._store_decided(transaction, record)
        return AppendResult(AppendStatus.STORED, decided=transaction.decided)

    def _end(self, record: Ended) -> AppendResult:
        """End a decided transaction."""
        transaction = self._open.get(record.transaction)
        if transaction is None:
            return UNKNOWN if self._ended_decision(record.transaction) is None else STORED
        # An undecided transaction cannot have ended: the sender means another one.
        if transaction.decided is None:
            return UNKNOWN
        if transaction.parked:
            self._rows[_PARK].append((0, record.transaction))
        committed = transaction.decided.decision is Decision.COMMIT
        state = State.COMMITTED if committed else State.ABORTED
        self._rows[_END].append(
            (
                state.value,
                self._store(record),
                ended_at_ms(record, self._now_ms),
                record.transaction,
            )
        )
        self._ended[record.transaction] = transaction.decided
        del self._open[record.transaction]
        if transaction.unsettled:
            self._unsettled[record.transaction] = transaction
        return STORED

    def _park(self, record: Parked) -> AppendResult:
        """Park a step, or release it where the record has no code."""
        transaction = self._open.get(record.transaction)
        unsettled = transaction or self._unsettled.get(record.transaction)
        if (
            unsettled is not None
            and unsettled.resolved is not None
            and record.step in unsettled.resolved
        ):
            return self._resolved_step(unsettled, record)
        if transaction is None:
            return UNKNOWN if self._ended_decision(record.transaction) is None else STORED
        current = transaction.parked.get(record.step)
        if record.code == (current.code if current else ""):
            # A shard reports it again at every slow retry: storing each would grow the log forever.
            return STORED
        transaction.parked.pop(record.step, None)
        if record.code:
            transaction.parked[record.step] = record
        self._store_parking(transaction, record)
        self._rows[_PARK].append((len(transaction.parked), record.transaction))
        return STORED

    def _resolve(self, record: Resolved) -> AppendResult:
        """Store an operator's resolution of a parked step, if the stored decision requires it."""
        transaction = self._open.get(record.transaction)
        known = transaction or self._unsettled.get(record.transaction)
        if known is None:
            return UNKNOWN if self._ended_decision(record.transaction) is None else REFUSED
        if known.resolved is not None and record.step in known.resolved:
            # The first resolution counts.
            return STORED
        required = (
            transaction is not None
            and transaction.decided is not None
            and (transaction.decided.decision is record.decision)
        )
        if (
            transaction is None
            or not required
            or not record.step
            or record.step not in transaction.parked
        ):
            return REFUSED
        del transaction.parked[record.step]
        transaction.resolved = {**(transaction.resolved or {}), record.step: record.awaited}
        sequence = self._store_parking(transaction, record)
        self._rows[_PARK].append((len(transaction.parked), record.transaction))
        self._rows[_INSERT_RESOLUTION].append(
            (record.transaction, record.step, sequence, record.awaited)
        )
        self._store_act(
            Act(
                record.transaction,
                ActKind.RESOLVE,
                record.who,
                record.reason,
                record.at_ms,
                record.step,
            )
        )
        return STORED

    def _resolved_step(self, transaction: OpenTransaction, record: Parked) -> AppendResult:
        """A resolved step is never parked again; an empty code reports that its ledger agrees."""
        assert transaction.resolved is not None
        if record.code:
            return STORED
        del transaction.resolved[record.step]
        self._store_parking(transaction, record)
        self._rows[_DELETE_RESOLUTION].append((record.transaction, record.step))
        if not transaction.unsettled:
            self._unsettled.pop(record.transaction, None)
        return STORED

    def _act(self, record: Act) -> AppendResult:
        """Store an operator action once, however often its append is repeated."""
        transaction = self._open.get(record.transaction) or self._unsettled.get(record.transaction)
        if transaction is None:
            return UNKNOWN if self._ended_decision(record.transaction) is None else REFUSED
        self.flush()
        if not is_stored(self._connection, record):
            self._store_parking(transaction, record)
            self._store_act(record)
        return STORED

    def _store_parking(self, transaction: OpenTransaction, record: Parked | Resolved | Act) -> int:
        sequence = transaction.last_sequence = self._store(record)
        self._rows[_INSERT_PARKING].append((record.transaction, sequence))
        return sequence

    def _store_act(self, act: Act) -> None:
        # Written at once: the next action's number follows from it. Actions are rare.
        self.flush()
        self._connection.execute(INSERT_ACT, act_row(self._connection, act, self._now_ms))

    def _store(self, record: Record) -> int:
        self.last_record += 1
        number, crc, data = encode_record(self.last_record, self._now_ms, record)
        # As bytearrays, for which Python's sqlite3 does not look for an adapter first
        self._rows[_INSERT_RECORD].append((number, crc, bytearray(data)))
        return self.last_record

    def _store_begun(self, record: Begun) -> None:
        txn, partition = record.transaction, partition_of(record.transaction)
        sequence = self._store(record)
        if self.oldest_begun is None or txn < self.oldest_begun:
            self.oldest_begun = txn
        self._bound[record.key] = txn
        self._open[txn] = OpenTransaction(partition, sequence)
        self._index.add(saga_term(record.saga), txn)
        self._rows[_INSERT_KEY].append((bytearray(digest_of_key(record.key)), sequence))
        self._rows[_INSERT_TRANSACTION].append(
            (
                txn,
                record.key,
                record.saga,
                record.version,
                record.business_key,
                partition,
                record.began_ms,
                record.deadline_ms,
                sequence,
            )
        )

    def _store_decided(self, transaction: OpenTransaction, record: Decided) -> None:
        sequence = transaction.last_sequence = self._store(record)
        transaction.decided = record
        if record.decision is Decision.COMMIT:
            self._rows[_COMMIT].append(
                (
                    State.COMMITTING.value,
                    sequence,
                    record.at_ms,
                    record.attempts,
                    record.transaction,
                )
            )
            self._index.add(COMMITTED, record.transaction)
        else:
            self._rows[_ABORT].append(
                (
                    State.ABORTING.value,
                    sequence,
                    record.at_ms,
                    record.attempts,
                    record.code,
                    record.message,
                    record.service,
                    record.step,
                    record.transaction,
                )
            )
            for term in (ABORTED, code_term(record.code), service_term(record.service)):
                self._index.add(term, record.transaction)

    def _begins_now(self, transaction: str) -> bool:
        """Whether the id is of its partition's present epoch; that of a late Begun is not."""
        return epoch_of(transaction) == self._owners[partition_of(transaction)].epoch

    def _bound_elsewhere(self, bound: str, fingerprint: bytes) -> AppendResult:
        stored = self._load(bound)
        fits = (
            not fingerprint
            or not stored.begun.fingerprint
            or fingerprint == stored.begun.fingerprint
        )
        return AppendResult(AppendStatus.BOUND if fits else AppendStatus.CONFLICT, stored=stored)

    def _ended_decision(self, transaction: str) -> Decided | None:
        if transaction in self._ended:
            return self._ended[transaction]
        row = self._connection.execute(
            "SELECT r.data FROM transactions t JOIN records r ON r.sequence = t.decided_sequence "
            "WHERE t.txn = ?",
            (transaction,),
        ).fetchone()
        return None if row is None else as_decided(row[0])

    def _load(self, transaction: str) -> StoredTransaction:
        self.flush()
        (stored,) = load_stored(self._connection, [transaction])
        return stored


# Plain functions, since a table of bound methods would form a reference cycle: the batch, with all
# its rows, would stay in memory until the garbage collector runs.
_HANDLERS: Final[Mapping[type, Callable[[Batch, Any], AppendResult]]] = {
    Begun: Batch._begun,  # noqa: SLF001
    Decided: Batch._decided,  # noqa: SLF001
    Ended: Batch._end,  # noqa: SLF001
    Parked: Batch._park,  # noqa: SLF001
    CancelledKey: Batch._cancel_key,  # noqa: SLF001
    Resolved: Batch._resolve,  # noqa: SLF001
    Act: Batch._act,  # noqa: SLF001
}


def ended_at_ms(record: Ended, now_ms: int) -> int:
    """When a transaction ended, Unix ms: by its shard's clock, unless that is far behind.

    The retention period begins then and is counted by the log's clock. With a time that lies too
    far back, a key would be forgotten as soon as its transaction has ended.
    """
    return record.at_ms if record.at_ms >= now_ms - LAG_MS_MAX else now_ms
