"""The log's durable record of erasures, used from the log's writer.

One write transaction erases the log's content and stores a FORGET action for each transaction.
These actions are also the list of work that remains for the ledgers. The meta values below record
how much of that work is done, so that a restarted log continues it.
"""

from collections.abc import Collection
from typing import Final, NamedTuple, cast

from raytx.orchestrator.transaction_log.append import act_row
from raytx.storage.erasure import ErasableTables, Rewrites, batch_rewrites, log_rewrites
from raytx.storage.log_rows import stored_act, with_open_parent
from raytx.storage.tables import LogTables
from raytx.wire.erasure import ForgetRequest, ForgetStatus
from raytx.wire.messages import ActKind
from raytx.wire.records import Act

# The numbers of the last erasure that was stored, that asked for compaction, and that finished.
STORED = "erasure"
COMPACTING = "compacting_erasure"
FINISHED = "finished_erasure"
# The ledgers have been erased for all actions up to this number.
ERASED_TO: Final = "erased_to"
# The maximum number of transactions per write transaction, which limits how long appends wait.
TRANSACTIONS_MAX: Final = 64
_ADD_ACT: Final = "INSERT INTO acts (number, txn, at_ms, crc, data) VALUES (?, ?, ?, ?, ?)"


class Remaining(NamedTuple):
    """The next part of the remaining work.

    `transactions` belong to the actions up to `last_act`. If that is 0, no action remains, and only
    the compaction, if `compacts` is true, is missing from the erasure with this `number`.
    """

    number: int
    compacts: bool
    last_act: int
    transactions: list[str]


class Erasures:
    def __init__(self, tables: LogTables) -> None:
        self.tables = cast("ErasableTables", tables)

    @property
    def stored(self) -> int:
        return int(self.tables.meta(STORED, 0))

    @property
    def finished(self) -> int:
        return int(self.tables.meta(FINISHED, 0))

    def store(
        self, request: ForgetRequest, unsettled: Collection[str], last_act: int, now_ms: int
    ) -> tuple[list[ForgetStatus], int]:
        """Erase transactions in the log; return their statuses and the last action's number."""
        sql = self.tables.sql
        ids = request.transactions
        query = "SELECT txn, ended_sequence FROM transactions WHERE txn IN"
        ended: dict[str, int] = dict(sql.rows_in(query, ids))
        acts = sql.rows_in("SELECT number, data FROM acts WHERE txn IN", ids)
        done = set(_forgotten(acts))
        needed = with_open_parent(sql, ids)
        meta = {STORED: self.stored + 1}
        if request.compacts:
            meta[COMPACTING] = meta[STORED]
        if self.finished == self.stored:
            meta[ERASED_TO] = last_act
        statuses: list[ForgetStatus] = []
        statements: Rewrites = {_ADD_ACT: []}
        for txn in ids:
            status = _status_of(ended.get(txn), is_unsettled=txn in unsettled)
            status = ForgetStatus.PARENT_OPEN if txn in needed else status
            if status is ForgetStatus.STORED and txn not in done:
                if (rewrites := log_rewrites(sql, txn)) is None:
                    status = ForgetStatus.DAMAGED
                else:
                    done.add(txn)
                    last_act += 1
                    act = Act(txn, ActKind.FORGET, request.who, request.reason, request.at_ms)
                    statements[_ADD_ACT].append(act_row(last_act, act, now_ms))
                    for statement, rows in rewrites.items():
                        statements.setdefault(statement, []).extend(rows)
            statuses.append(status)
        for statement, rows in batch_rewrites(sql, done).items():
            statements.setdefault(statement, []).extend(rows)
        self.tables.rewrite(statements, meta)
        return statuses, last_act

    def remaining(self) -> Remaining:
        rows = self.tables.sql.rows(
            "SELECT number, data FROM acts WHERE number > ? ORDER BY number LIMIT ?",
            (self.tables.meta(ERASED_TO, 0), TRANSACTIONS_MAX),
        )
        compacts = self.tables.meta(COMPACTING, 0) > self.finished
        return Remaining(self.stored, compacts, rows[-1][0] if rows else 0, _forgotten(rows))

    def complete(self, part: Remaining) -> None:
        meta = {ERASED_TO: part.last_act} if part.last_act else {FINISHED: part.number}
        self.tables.rewrite({}, meta)


def _status_of(ended_sequence: int | None, *, is_unsettled: bool) -> ForgetStatus:
    if ended_sequence is None:
        return ForgetStatus.UNKNOWN
    if ended_sequence <= 0:
        return ForgetStatus.OPEN
    return ForgetStatus.UNSETTLED if is_unsettled else ForgetStatus.STORED


def _forgotten(rows: list[tuple[int, bytes]]) -> list[str]:
    acts = (stored_act(*row).act for row in rows)
    return [act.transaction for act in acts if act.kind is ActKind.FORGET]
