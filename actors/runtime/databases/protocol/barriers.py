"""The rows by which a service's own database runs each handler of a direct step exactly once.

A step's *barrier* is a row of `raytx_receipts`. Each call of the step commits together with a new
barrier, which replaces the one that the call has read. Of two calls that have read the same
barrier, or none, only one can therefore commit.

| Column | Contents |
|---|---|
| `identity` | `ORDER:step:DIGEST`. It begins like the order's receipt, and survives a restore. |
| `txn` | `step:ID:DIGEST` while the step is `APPLIED`, and `ID:step:DIGEST` afterwards. |
| `execution` | The `Stage`. |
| `steps` | A `BarrierContents`. It never has the request. |

The purge looks only at rows whose `txn` begins with an id, so an open step keeps its barrier for as
long as its flow sleeps. These names and values are stored, and must never change.
"""

from collections.abc import Iterable
from enum import IntEnum
from typing import Final, NamedTuple, Self

import msgspec

from raytx.actors.runtime.databases.protocol.jobs import Answer, Receipt, Run, Seal
from raytx.wire.messages import Command, Kind
from raytx.wire.receipt_names import BARRIER_TAG, CommittedVote, OrderName

# The `txn` of each applied step begins with this text.
OPEN_PREFIX: Final = f"{BARRIER_TAG}:"
# The bounds of the `txn` of finished steps and of applied ones. Both kinds sort by their owners.
TXN_RANGES: Final = (("", "g"), (OPEN_PREFIX, f"{OPEN_PREFIX}g"))
# `is_barrier` as an SQL condition.
BARRIER_ROWS: Final = f"execution < 0 AND POSITION(':{BARRIER_TAG}:' IN identity) > 0"


class Stage(IntEnum):
    APPLIED = -1
    REFUSED = -2
    COMMITTED = -3
    # The order has aborted, and the step was undone or had never been applied.
    UNDONE = -4
    # The order has aborted, and the step's changes have stayed.
    KEPT = -5


class BarrierContents(NamedTuple):
    """`fingerprint` is that of the step's operation and request, and `answer` the prepare's."""

    key: str
    step: str
    fingerprint: bytes
    answer: Answer


_STANDING: Final = (Stage.APPLIED, Stage.COMMITTED)
_CONTENTS: Final = msgspec.msgpack.Decoder(BarrierContents)


class Barrier(NamedTuple):
    """`owner` is the transaction that has last written the row."""

    identity: str
    owner: str
    stage: Stage
    contents: BarrierContents

    @classmethod
    def of(cls, row: Receipt) -> Self:
        return cls(row.identity, owner_of(row), Stage(row.execution), _CONTENTS.decode(row.steps))

    @property
    def has_changes(self) -> bool:
        """Whether the step's changes are in the database."""
        return self.stage in (*_STANDING, Stage.KEPT)

    def answered(self, answer: Answer) -> Self:
        """Add a prepare's answer. A refusal is stored too, or a retry could get another one."""
        stage = Stage.REFUSED if answer.code else Stage.APPLIED
        return self._replace(stage=stage, contents=self.contents._replace(answer=answer))

    def row(self, number: int) -> Receipt:
        digest = self.identity.rpartition(":")[2]
        txn = f"{self.owner}:{BARRIER_TAG}:{digest}"
        if self.stage is Stage.APPLIED:
            txn = f"{OPEN_PREFIX}{self.owner}:{digest}"
        steps = msgspec.msgpack.encode(self.contents)
        return Receipt(self.identity, txn, int(self.stage), number, steps)


def prepared_result(run: Run) -> bytes:
    """Return the result that the job of a commit or rollback passes to its handler."""
    assert run.seal is not None
    return Barrier.of(run.seal.receipt).contents.answer.result


def seal_after(run: Run, answer: Answer) -> Seal | None:
    """Return the commit that ends a direct step's job, unless its handler must have no effect."""
    if run.seal is None:
        return None
    if run.command.kind is not Kind.PREPARE:
        return None if answer.code else run.seal
    blank = run.seal.receipt
    return Seal(
        Barrier.of(blank).answered(answer).row(blank.number), run.seal.replaces, commits=True
    )


def is_barrier(row: Receipt) -> bool:
    return f":{BARRIER_TAG}:" in row.identity and row.execution < 0


def owner_of(row: Receipt) -> str:
    """Return the id of the transaction that has written a receipt or a barrier."""
    return row.transaction.removeprefix(OPEN_PREFIX).partition(":")[0]


def evidence_in(row: Receipt | None, check: Command) -> CommittedVote | None:
    """Answer a receipt check with the `most_relevant` row.

    A check that names a barrier asks whether the step's changes are gone, or its order has aborted.
    """
    if barrier := OrderName.decode(check.sql.order).barrier:
        stands = row and row.identity == barrier and row.execution in _STANDING
        return None if stands else CommittedVote(check.transaction, 0)
    if row is None:
        return None
    return CommittedVote(owner_of(row), 0 if is_barrier(row) else row.execution, row.sealed_ms)


def relevant_rows(barrier: str) -> str:
    """Return the SQL condition for `most_relevant`, given SQL for the wanted barrier's identity."""
    return f"(execution >= 0 OR execution = {Stage.COMMITTED:d} OR identity = {barrier})"


def best_row(barrier: str) -> str:
    """Return the SQL clauses that keep only the `most_relevant` of the `relevant_rows`.

    Without them, each call of a direct step would fetch the barriers of all committed steps.
    """
    return f"ORDER BY identity = {barrier} DESC, ({BARRIER_ROWS}), number DESC LIMIT 1"


def most_relevant(rows: Iterable[Receipt], order: OrderName) -> Receipt | None:
    """Choose among an order's rows: the step's own barrier, or else the best proof of a commit."""

    def rank(row: Receipt) -> tuple[bool, bool, int]:
        return row.identity == order.barrier, not is_barrier(row), row.number

    def is_relevant(row: Receipt) -> bool:
        is_proof = not is_barrier(row) or row.execution == Stage.COMMITTED
        return is_proof or row.identity == order.barrier

    return max(filter(is_relevant, rows), key=rank, default=None)
