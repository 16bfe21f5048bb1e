"""A service's part in an erasure, which runs in the store's writer between rounds."""

from functools import partial
from typing import cast

from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.locks import LockTable
from raytx.actors.runtime.stored_state.store import Store
from raytx.storage.erasure import ErasableTables, erase_ledger_rows
from raytx.storage.tables import StoreFullError, StoreRejectedError
from raytx.storage.writer_thread import Writer
from raytx.wire.erasure import EraseRequest


async def erase(
    store: Store, locks: LockTable | None, writer: Writer, request: EraseRequest
) -> str:
    """Carry out the log's request, and return the obstacle, or "" when done."""
    obstacle = None
    while obstacle is None:
        obstacle = await writer.result(partial(_advance, store, locks, request))
    return obstacle


def _advance(store: Store, locks: LockTable | None, request: EraseRequest) -> str | None:
    """Do a short part of the work, and return None if more remains."""
    tables = cast("ErasableTables", store.tables)
    try:
        if not request.compaction:
            # A carried vote is not in the database, but its rollback would store its content.
            if locks and (txn := next(filter(locks.rows_of, request.transactions), None)):
                return f"it has not released the locks of {txn} yet"
            # The log has looked for these, but a prepare may have arrived after the end.
            if late := {txn for txn, _ in store.late_rollbacks}.intersection(request.transactions):
                return f"it has not finished the late rollbacks of {min(late)} yet"
            return erase_ledger_rows(tables, request.transactions)
        # An idle service still has expired rows, which no operator can select any more.
        store.begin()
        if store.retain(Retention(request.watermark_ms, frozenset(request.exempt))):
            store.write({}, {}, {}, {})
            store.commit({}, {})
        else:
            store.rollback()
    except StoreFullError:
        store.rollback()
        return "its disk is full"
    except StoreRejectedError as error:
        return str(error)
    return None if store.tables.is_purging else tables.compact(request.compaction)
