"""Presents a batch as one thing: its counts, and the children that need a look."""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from raytx.orchestrator.transaction_log.batches import BatchChildren
from raytx.orchestrator.transaction_log.logged_batch import is_readable_batch
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.values.redaction import redact
from raytx.wire.batches import BATCH_FLOW, batch_key
from raytx.wire.messages import Parent
from raytx.wire.records import StoredTransaction

# How many keys of parked children, of other open ones and of aborted ones are listed.
KEYS_SHOWN_MAX: Final = 10


class Sample(NamedTuple):
    """The first keys of a batch's parked, open or aborted children, and the number of those."""

    kind: str
    keys: list[str]
    total: int

    @property
    def more(self) -> int:
        return self.total - len(self.keys)


class BatchView(msgspec.Struct, frozen=True):
    """A batch. `transaction` is its own id, and `open` includes `parked` and `unstarted`."""

    transaction: str
    key: str
    flow: str
    then: str
    total: int
    open: int
    parked: int
    unstarted: int
    committed: int
    aborted: dict[str, int]
    parked_keys: list[str]
    open_keys: list[str]
    aborted_keys: list[str]
    is_cancelled: bool

    @property
    def ended(self) -> int:
        return self.total - self.open

    def describe(self) -> str:
        among = {"parked": self.parked, "not started": self.unstarted}
        aborted = f"{self.ended - self.committed:,} aborted{_details(self.aborted)}"
        return f"{self.open:,} open{_details(among)}, {self.committed:,} committed, {aborted}"

    def describe_end(self) -> str:
        if self.is_cancelled:
            return "the batch was cancelled, and starts nothing more"
        return f"then {self.then}" if self.then else ""

    def samples(self) -> list[Sample]:
        running = self.open - self.parked - self.unstarted
        kinds = [
            Sample("parked", self.parked_keys, self.parked),
            Sample("open", self.open_keys, running),
            Sample("aborted", self.aborted_keys, self.ended - self.committed),
        ]
        return [sample for sample in kinds if sample.keys]


def batches_of(log: LogReader, stored: StoredTransaction) -> list[BatchView]:
    """Return the batch that a transaction is, or the one that it ends and those that it starts."""
    if stored.begun.is_batch:
        found = [stored]
    else:
        links = log.child_links([stored.begun.transaction]) if stored.flow else ()
        found = log.load([], [link.transaction for link in links if link.saga == BATCH_FLOW])
        found += _ended_by(log, stored)
    return [_view(BatchChildren.read(log, one)) for one in found if is_readable_batch(one)]


def _ended_by(log: LogReader, stored: StoredTransaction) -> list[StoredTransaction]:
    origin = stored.begun.origin
    parent = log.lookup(origin.transaction) if isinstance(origin, Parent) else None
    is_then = parent is not None and parent.key == batch_key(stored.begun.key)
    return log.load([], [parent.transaction]) if parent and is_then else []


def _view(state: BatchChildren) -> BatchView:
    batch = state.logged.batch
    progress = state.progress()
    return BatchView(
        transaction=state.logged.stored.begun.transaction,
        key=redact(batch.key),
        flow=batch.flow,
        then=batch.then,
        total=progress.total,
        open=progress.open,
        parked=progress.parked,
        unstarted=len(state.unstarted),
        committed=progress.committed,
        aborted=progress.aborted,
        parked_keys=_shown([child.key for child in state.open if child.parked]),
        open_keys=_shown([child.key for child in state.open if not child.parked]),
        aborted_keys=_shown(progress.aborted_keys),
        is_cancelled=state.logged.is_cancelled,
    )


def _shown(keys: list[str]) -> list[str]:
    return [redact(key) for key in keys[:KEYS_SHOWN_MAX]]


def _details(counts: dict[str, int]) -> str:
    text = ", ".join(f"{count:,} {name}" for name, count in counts.items() if count)
    return f" ({text})" if text else ""
