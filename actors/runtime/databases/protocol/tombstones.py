"""The rows that make it final that a flow has not committed in a database with `commits_last`.

A *tombstone* is a row of `raytx_receipts` that has the unique `txn` of the flow's receipt, so only
one of the two can exist. It forbids all executions up to a number, which only rises. The seal of a
later execution replaces it.

| Column | Contents |
|---|---|
| `identity` | `(tombstone) ID`, which no search for an order finds. |
| `txn` | The transaction's id. |
| `execution` | The negative of the last execution that it forbids. |
| `number` | 0, because it proves no commit. |

An execution that repeats a lost run replaces the receipt of that run, which leaves no room for a
tombstone. It is forbidden by moving that receipt's time, because its seal replaces only the very
row that it has read.

These names and values are stored, and must never change.
"""

from typing import Final

from raytx.actors.runtime.databases.protocol.jobs import ExecutionId, Receipt
from raytx.wire.ids import epoch_of
from raytx.wire.messages import first_execution

TOMBSTONE_TAG: Final = "(tombstone) "
# A shift of 1 ms could vanish when PostgreSQL's microseconds are rounded.
SHIFT_MS: Final = 2


def tombstone_for(up_to: ExecutionId) -> Receipt:
    identity = TOMBSTONE_TAG + up_to.transaction
    return Receipt(identity, up_to.transaction, -up_to.execution, number=0, steps=b"")


def is_tombstone(row: Receipt) -> bool:
    return row.identity.startswith(TOMBSTONE_TAG)


def after_fence(row: Receipt | None, up_to: ExecutionId) -> Receipt:
    """Return the row that a `jobs.FenceOff` leaves in place of the transaction's present one."""
    if row is None or (is_tombstone(row) and -row.execution < up_to.execution):
        return tombstone_for(up_to)
    if 0 < row.execution < up_to.execution:
        return row._replace(sealed_ms=row.sealed_ms + SHIFT_MS)
    return row


def must_match_time(old: Receipt, new: Receipt) -> bool:
    """Whether a `jobs.FenceOff` would have moved the time of the receipt that a seal replaces."""
    return old.transaction == new.transaction and old.execution > 0 and old.sealed_ms > 0


def may_meet_tombstone(new: Receipt) -> bool:
    """Whether a receipt belongs to an execution that is not its transaction's first."""
    return new.execution > 1 and new.execution > first_execution(epoch_of(new.transaction))


def replaceable_by(new: Receipt, table: str = "") -> str:
    """Return the SQL condition for the tombstones that give way to a receipt."""
    return f"{table}execution BETWEEN {1 - new.execution:d} AND -1"
