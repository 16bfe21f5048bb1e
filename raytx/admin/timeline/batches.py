"""Presents a batch as one thing: its counts, and the children that need a look."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import batched
from typing import Final

import msgspec

from raytx.orchestrator.transaction_log.batches import BatchChildren
from raytx.orchestrator.transaction_log.logged_batch import LoggedBatch, is_readable_batch
from raytx.orchestrator.transaction_log.queries import TransactionSummary
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.values.redaction import redact
from raytx.wire.batches import BATCH_FLOW, batch_key
from raytx.wire.messages import Parent
from raytx.wire.records import StoredTransaction

# How many keys of parked children, of other open ones and of aborted ones are listed.
KEYS_SHOWN_MAX: Final = 10
WITHOUT_TRANSACTION: Final = "never started, or expired"
_OUTCOMES: Final = {"committed": "committed", "aborted": "aborted again"}
_LOADED_AT_ONCE: Final = 1_000


class Sample(msgspec.Struct, frozen=True):
    """The first keys of the children of one kind, and the number of those children.

    The kind is "parked", "open" or "aborted" for the children that the log has in that state now,
    or `WITHOUT_TRANSACTION` for the aborted ones that no list can show.
    """

    kind: str
    keys: list[str]
    total: int

    @property
    def more(self) -> int:
        return self.total - len(self.keys)


class BatchView(msgspec.Struct, frozen=True):
    """A batch. `transaction` is its own id, and `open` includes `parked` and `unstarted`.

    The counts are the batch's own, which never change once it has seen a child's outcome.
    `redriven` counts those of the `aborted` that have a new attempt, by its present state.
    """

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
    redriven: dict[str, int]
    parked_keys: list[str]
    open_keys: list[str]
    aborted_keys: list[str]
    samples: list[Sample]
    is_cancelled: bool

    @property
    def ended(self) -> int:
        return self.total - self.open

    @property
    def has_parked(self) -> bool:
        return any(sample.kind == "parked" for sample in self.samples)

    @property
    def is_active(self) -> bool:
        """Whether a child, or the new attempt of one, has yet to end."""
        return bool(self.open or self.redriven.get("open"))

    def describe(self) -> str:
        among = {"parked": self.parked, "not started": self.unstarted}
        aborted = f"{self.ended - self.committed:,} aborted{_details(self.aborted)}"
        if count := sum(self.redriven.values()):
            verb = "was" if count == 1 else "were"
            aborted += f", of which {count:,} {verb} redriven{_details(self.redriven)}"
        return f"{self.open:,} open{_details(among)}, {self.committed:,} committed, {aborted}"

    def describe_end(self) -> str:
        if self.is_cancelled:
            return "the batch was cancelled, and starts nothing more"
        return f"then {self.then}" if self.then else ""


def batches_of(log: LogReader, stored: StoredTransaction) -> list[BatchView]:
    """Return the batch that a transaction is, or the one that it ends and those that it starts."""
    if stored.begun.is_batch:
        found = [stored]
    else:
        links = log.child_links([stored.begun.transaction]) if stored.flow else ()
        found = log.load([], [link.transaction for link in links if link.saga == BATCH_FLOW])
        found += _ended_by(log, stored)
    return [_view(log, BatchChildren.read(log, one)) for one in found if is_readable_batch(one)]


def _ended_by(log: LogReader, stored: StoredTransaction) -> list[StoredTransaction]:
    origin = stored.begun.origin
    parent = log.lookup(origin.transaction) if isinstance(origin, Parent) else None
    is_then = parent is not None and parent.key == batch_key(stored.begun.key)
    return log.load([], [parent.transaction]) if parent and is_then else []


def _view(log: LogReader, state: BatchChildren) -> BatchView:
    batch = state.logged.batch
    progress = state.progress()
    aborted = [batch.keys[position] for position, code in sorted(state.outcomes.items()) if code]
    children = _notable_children(log, state, aborted)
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
        redriven=_redriven(log, [children[key] for key in aborted if key in children]),
        parked_keys=_shown([child.key for child in state.open if child.parked]),
        open_keys=_shown([child.key for child in state.open if not child.parked]),
        aborted_keys=_shown(progress.aborted_keys),
        samples=_samples(children, aborted),
        is_cancelled=state.logged.is_cancelled,
    )


def _notable_children(
    log: LogReader, state: BatchChildren, aborted: Sequence[str]
) -> dict[str, TransactionSummary]:
    """Return the children that are open or have ever aborted, by key, in the batch's order."""
    batch = state.logged.batch
    found = {child.key: child for child in state.open}
    # A batch counts a commit even if its after-commit steps still wait in a backlog.
    unsettled = log.committing_keys(batch.flow).intersection(batch.keys).union(aborted)
    found |= _children_with(log, state.logged, unsettled.difference(found))
    return {key: found[key] for key in batch.keys if key in found}


def _children_with(
    log: LogReader, logged: LoggedBatch, wanted: Iterable[str]
) -> dict[str, TransactionSummary]:
    """Return the transactions with these keys that the filter `batch` selects, by key."""
    own = set(logged.own_keys)
    found = {}
    for keys in batched(wanted, _LOADED_AT_ONCE, strict=False):
        bound = log.bound_to(keys)
        summaries = log.summaries(list(bound.values()))
        for key in filter(bound.__contains__, keys):
            child = summaries[bound[key]]
            # A key that was only cancelled has no flow.
            if key in own or not child.flow:
                found[key] = child
    return found


def _redriven(log: LogReader, children: Sequence[TransactionSummary]) -> dict[str, int]:
    by_id = {child.transaction: child for child in children}
    counts = {"committed": 0, "open": 0, "aborted again": 0}
    for ids in batched(by_id, _LOADED_AT_ONCE, strict=False):
        for attempt in (by_id[begun.transaction] for begun in log.begun(ids) if begun.redrive_of):
            counts[_OUTCOMES.get(attempt.state, "open")] += 1
    return {outcome: count for outcome, count in counts.items() if count}


def _samples(children: Mapping[str, TransactionSummary], aborted: Sequence[str]) -> list[Sample]:
    unended = {key: child for key, child in children.items() if child.state not in _OUTCOMES}
    kinds = {
        "parked": [key for key, child in unended.items() if child.parked],
        "open": [key for key, child in unended.items() if not child.parked],
        "aborted": [key for key, child in children.items() if child.state == "aborted"],
        WITHOUT_TRANSACTION: [key for key in aborted if key not in children],
    }
    return [Sample(kind, _shown(keys), len(keys)) for kind, keys in kinds.items() if keys]


def _shown(keys: list[str]) -> list[str]:
    return [redact(key) for key in keys[:KEYS_SHOWN_MAX]]


def _details(counts: dict[str, int]) -> str:
    text = ", ".join(f"{count:,} {name}" for name, count in counts.items() if count)
    return f" ({text})" if text else ""
