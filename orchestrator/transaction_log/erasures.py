"""The log's durable record of erasures, used from the log's writer.

One write transaction erases the log's content and stores a FORGET action for each transaction.
These actions are also the list of work that remains for the ledgers. The meta values below record
how much of that work is done, so that a restarted log continues it.

A transaction with late rollbacks gets a FORGET_LATER action instead, and is erased after them.
"""

from collections.abc import Collection
from typing import Final, NamedTuple, cast

from msgspec.structs import replace

from raytx.orchestrator.transaction_log.append import act_row
from raytx.orchestrator.transaction_log.needed_transactions import Needed
from raytx.orchestrator.transaction_log.postponed_erasures import POSTPONED, PostponedErasures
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

    @property
    def postponed(self) -> PostponedErasures:
        return PostponedErasures.decode(self.tables.meta(POSTPONED))

    def store(
        self,
        request: ForgetRequest,
        unsettled: Collection[str],
        needed: Needed,
        last_act: int,
        now_ms: int,
    ) -> tuple[list[ForgetStatus], int]:
        """Erase transactions in the log; return their statuses and the last action's number."""
        sql = self.tables.sql
        ids = request.transactions
        done = set(_forgotten(sql.rows_in("SELECT number, data FROM acts WHERE txn IN", ids)))
        postponed = self.postponed
        statuses = self._statuses(ids, unsettled, needed)
        statements: Rewrites = {}
        acts = []
        for txn, status in statuses.items():
            if status is not ForgetStatus.STORED or txn in done:
                continue
            act = Act(txn, ActKind.FORGET, request.who, request.reason, request.at_ms)
            was_postponed = txn in postponed.transactions
            if (rewrites := log_rewrites(sql, txn)) is None:
                statuses[txn] = ForgetStatus.DAMAGED
            elif txn in needed.transactions:
                statuses[txn] = ForgetStatus.POSTPONED
                if not was_postponed:
                    acts.append(replace(act, kind=ActKind.FORGET_LATER))
            else:
                done.add(txn)
                acts.append(replace(act, at_ms=now_ms) if was_postponed else act)
                _extend(statements, rewrites)
        _extend(statements, batch_rewrites(sql, done))
        statements[_ADD_ACT] = [
            act_row(number, act, now_ms) for number, act in enumerate(acts, last_act + 1)
        ]
        meta = self._next_erasure(request, last_act)
        waiting = [txn for txn in statuses if statuses[txn] is ForgetStatus.POSTPONED]
        if waiting or postponed.transactions:
            meta[POSTPONED] = postponed.after(request, waiting).encode()
        self.tables.rewrite(statements, meta)
        return [statuses[txn] for txn in ids], last_act + len(acts)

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

    def _statuses(
        self, ids: list[str], unsettled: Collection[str], needed: Needed
    ) -> dict[str, ForgetStatus]:
        """Judge transactions by their state. STORED means that the state allows an erasure."""
        sql = self.tables.sql
        query = "SELECT txn, ended_sequence FROM transactions WHERE txn IN"
        ended: dict[str, int] = dict(sql.rows_in(query, ids))
        statuses = {
            txn: _status_of(ended.get(txn), needed.last_record, is_unsettled=txn in unsettled)
            for txn in ids
        }
        return statuses | dict.fromkeys(with_open_parent(sql, ids), ForgetStatus.PARENT_OPEN)

    def _next_erasure(self, request: ForgetRequest, last_act: int) -> dict[str, int | bytes]:
        meta: dict[str, int | bytes] = {STORED: self.stored + 1}
        if request.compacts:
            meta[COMPACTING] = meta[STORED]
        if self.finished == self.stored:
            meta[ERASED_TO] = last_act
        return meta


def _extend(statements: Rewrites, more: Rewrites) -> None:
    for statement, rows in more.items():
        statements.setdefault(statement, []).extend(rows)


def _status_of(ended_sequence: int | None, last_record: int, *, is_unsettled: bool) -> ForgetStatus:
    if ended_sequence is None:
        return ForgetStatus.UNKNOWN
    # A transaction that has ended since the request arrived may have unknown late rollbacks.
    if not 0 < ended_sequence <= last_record:
        return ForgetStatus.OPEN
    return ForgetStatus.UNSETTLED if is_unsettled else ForgetStatus.STORED


def _forgotten(rows: list[tuple[int, bytes]]) -> list[str]:
    acts = (stored_act(*row).act for row in rows)
    return [act.transaction for act in acts if act.kind is ActKind.FORGET]
