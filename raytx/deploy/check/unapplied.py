"""Finds the changes that the log has settled, but that a serializable service has not applied."""

from collections.abc import Iterator
from contextlib import closing
from functools import reduce
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from raytx.actors.runtime.queries.settled_state import unapplied_votes
from raytx.actors.runtime.steps.changes import applied, hold_of, steps_of
from raytx.actors.runtime.steps.ledger import Row, RowState
from raytx.actors.runtime.steps.locks import LockRow, LockSet, Writes
from raytx.actors.runtime.stored_state.store import intact_locks
from raytx.application.app import App
from raytx.deploy.check.obstacles import CHUNK_SIZE, Obstacle
from raytx.storage.log_rows import load_stored
from raytx.storage.place import Place
from raytx.storage.sql_tables import load_lock_rows, load_vote_rows
from raytx.storage.tables import StoreSnapshot
from raytx.storage.vote_rows import StoredVotes, read_votes
from raytx.wire.ids import begin_order
from raytx.wire.records import NO_PART, Decision, Part, TransactionState
from raytx.wire.step_names import BUILT_IN


class PendingChanges(NamedTuple):
    """What a service will have done when it has caught up with the log."""

    writes: Writes
    # The ledger rows of the steps that commit.
    rows: list[Row]
    # The holds that may still commit.
    holds: list[LockRow]


def pending_changes(service: str, store: StoreSnapshot, log: StoreSnapshot) -> PendingChanges:
    locks = intact_locks(load_lock_rows(store))
    holds = {lock.row.transaction: lock for lock in locks if lock.is_hold}
    entries = list(_logged_entries([lock for lock in locks if not lock.is_hold], log))
    commits = [rows for rows, part in entries if part is None]
    writes: Writes = {}
    ledger: list[Row] = []

    def read(key: str) -> bytes | None:
        query = f"SELECT value FROM {store.prefix}state WHERE key = ?"  # noqa: S608 - constants
        return writes[key] if key in writes else store.value(query, (key,))

    for rows, part in entries:
        if part is not None:
            holds[rows[0].row.transaction] = hold_of(rows, part.unsettled, read, now_ms=0)
    for rows in (*commits, *unapplied_votes(service, store, logged_votes(log))):
        holds.pop(rows[0].row.transaction, None)
        writes.update(applied(reduce(LockSet.joined, map(LockSet.of, rows)), read))
        ledger += [
            replace(row, state=RowState.COMMITTED) if row.state is RowState.PREPARED else row
            for row in map(attrgetter("row"), steps_of(rows))
            if row.step_kind not in BUILT_IN
        ]
    query = "SELECT txn, state FROM transactions WHERE txn IN"
    for transaction, state in log.rows_in(query, list(holds)):
        if state in (TransactionState.ABORTING, TransactionState.ABORTED):
            del holds[transaction]
    return PendingChanges(writes, ledger, list(holds.values()))


def logged_votes(log: StoreSnapshot) -> list[StoredVotes]:
    """Return the carried votes in a log of any release, in the order of their decisions."""
    return read_votes(load_vote_rows(log), log.damaged)


def stranded_commits(place: Place, app: App) -> Iterator[Obstacle]:
    """Yield an obstacle for each service that the app leaves unable to redo its commits."""
    with closing(place.read_log_of_any_release()) as log:
        votes = logged_votes(log)
    for name in sorted(
        {carried.service for each in votes for carried in each.entries} - app.serializable
    ):
        with closing(place.read_service(name)) as store:
            entries = unapplied_votes(name, store, votes)
        if ids := [rows[-1].row.transaction for rows in entries]:
            change = "is no longer a SerializableService" if name in app.by_service else "is gone"
            yield Obstacle(
                f"service {name!r} {change}, but has yet to apply the commit of transaction "
                f"{ids[0]}. Run the previous code, pause the service (`raytx pause --service "
                f"{name} --reason upgrade`), and wait until its transactions have ended (`raytx "
                "list --state open`). Then deploy again",
                ids,
            )


def _logged_entries(
    locks: list[LockRow], log: StoreSnapshot
) -> Iterator[tuple[list[LockRow], Part | None]]:
    """Yield the rows of each committed or held execution, with its part if held, in chain order."""
    entries: dict[tuple[str, int], list[LockRow]] = {}
    for lock in sorted(locks, key=attrgetter("position")):
        entries.setdefault((lock.row.transaction, lock.execution), []).append(lock)
    ids = sorted({transaction for transaction, _ in entries}, key=begin_order)
    for start in range(0, len(ids), CHUNK_SIZE):
        chunk = load_stored(log, ids[start : start + CHUNK_SIZE])
        for stored in sorted(chunk, key=lambda txn: begin_order(txn.begun.transaction)):
            decided = stored.decided
            held = stored.flow.held_part if stored.flow else NO_PART
            committed = decided.execution if decided and decided.decision is Decision.COMMIT else 0
            if rows := entries.get((stored.begun.transaction, committed or held.execution)):
                yield rows, None if committed else held
