"""Finds the descendants of a series that could still start its flow.

A cancel *marks* each of them with a CANCEL_SERIES action. A transaction inherits the marks of its
parent when it begins, and begins as cancelled if its own flow is among them. So nothing depends on
an ancestor that may expire, and a series that nobody cancels costs nothing.

The search and the marks share one write transaction. Every start has therefore either taken effect,
and is followed here, or comes after the mark. The caller adds the children of batches and subflows
once their parent is marked, because a batch can have too many to read while appends wait.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final

from raytx.orchestrator.core.policy.redrive_rules import cancelled_series, successor
from raytx.rpc.bundling import count_that_fits
from raytx.storage.tables import LogTables
from raytx.wire.log_messages import SeriesPart
from raytx.wire.messages import Parent
from raytx.wire.records import Act, Begun, StoredTransaction, TransactionState
from raytx.wire.sends import StartStep, decode_send
from raytx.wire.step_names import StepKind

# One search ends after this many transactions or generations, because appends wait for it.
VISITED_MAX: Final = 250
GENERATIONS_MAX: Final = 32
_BYTES_MAX: Final = 32 * 1024 * 1024
_COMMITS: Final = (TransactionState.COMMITTING, TransactionState.COMMITTED)


class SeriesSearch:
    """Follows starts and redrives from some transactions, for the series of `flow`.

    Attributes:
        part: the answer to the caller.
        unmarked: the transactions that need a mark, by id.
    """

    def __init__(self, tables: LogTables, flow: str, transactions: Sequence[str]) -> None:
        self._tables = tables
        self._flow = flow
        self._waiting = deque(transactions)
        self._seen = set(transactions)
        self.part = SeriesPart()
        self.unmarked: dict[str, StoredTransaction] = {}

    def run(self) -> None:
        for _ in range(GENERATIONS_MAX):
            ids = list(self._waiting)[: VISITED_MAX - len(self.part.visited)]
            if not ids:
                break
            count = count_that_fits(ids, self._tables.sizes(ids).__getitem__, _BYTES_MAX)
            self._visit([self._waiting.popleft() for _ in range(count)])
        self.part.unvisited.extend(self._waiting)

    def _visit(self, ids: list[str]) -> None:
        self.part.visited.extend(ids)
        found = self._tables.stored(ids)
        aborted = [one.begun.transaction for one in found if one.state is TransactionState.ABORTED]
        acts = self._tables.acts_of(aborted) if aborted else []
        for stored in found:
            own = [act for act in acts if act.transaction == stored.begun.transaction]
            if attempt := successor(own):
                self._add(attempt)
            else:
                self._note(stored, own)
        self._follow_starts(found)

    def _note(self, stored: StoredTransaction, acts: list[Act]) -> None:
        txn = stored.begun.transaction
        is_undo = stored.begun.called_by is not None and stored.begun.called_by.is_undo
        if stored.begun.flow == self._flow and not is_undo:
            members = self.part.committed if stored.state in _COMMITS else self.part.uncommitted
            members.append(txn)
        if not stored.ended_ms:
            self.part.open.append(txn)
        # An abort needs a mark too, because it may be redriven.
        is_over = stored.state is TransactionState.COMMITTED
        if not is_over and self._flow not in (*stored.cancelled_series, *cancelled_series(acts)):
            self.unmarked[txn] = stored

    def _follow_starts(self, parents: list[StoredTransaction]) -> None:
        starts = [(parent, *start) for parent in parents for start in starts_of(parent)]
        targets = sorted({target for _, _, target in starts})
        children = {one.transaction: one for one in self._tables.begun_records(targets)}
        for parent, start, target in starts:
            if target not in children:
                self.part.expired_flows.append(start.flow)
            elif start.flow == self._flow or is_child(children[target], parent.begun):
                self._add(target)

    def _add(self, transaction: str) -> None:
        if transaction not in self._seen:
            self._seen.add(transaction)
            self._waiting.append(transaction)


def starts_of(stored: StoredTransaction) -> Iterator[tuple[StartStep, str]]:
    """Yield each start that has taken effect, with the transaction that it has begun or joined."""
    if not (stored.flow and stored.decided and stored.decided.flow):
        return
    targets = {sent.step: sent.target for sent in stored.flow.sent}
    for step in stored.decided.flow.performs:
        if step.kind is StepKind.SEND and step.name in targets:
            send = decode_send(step.request)
            if isinstance(send, StartStep):
                yield send, targets[step.name]


def is_child(begun: Begun, parent: Begun) -> bool:
    """A start can also join the transaction that somebody else has begun under its key."""
    return isinstance(begun.origin, Parent) and begun.origin.transaction == parent.transaction
