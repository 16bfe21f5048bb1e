"""Finds the transactions that one has started or run as subflows, and theirs in turn.

The log links only parents to children, so the search goes breadth first, within fixed limits.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, zip_longest
from operator import attrgetter
from typing import Final

import msgspec
from msgspec.structs import replace

from raytx.admin.number_text import plural
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.values.redaction import as_written
from raytx.wire.batches import BATCH_FLOW

# The search reads no further children once it has found this many, or has read this many chunks
# of parents. Each generation of a chain takes a chunk.
FOUND_MAX: Final = 5_000
CHUNKS_MAX: Final = 200
_CHUNK_PARENTS_MAX: Final = 10
LISTED_MAX: Final = 100
_INDENT_MAX: Final = 4


class ChildView(msgspec.Struct, frozen=True):
    """A transaction that a step has started or will start, or that it has run as a subflow."""

    step: str
    key: str
    saga: str
    transaction: str
    # A transaction's state, or SLEEPING, NOT_STARTED, or EXPIRED after the retention period.
    state: str
    code: str = ""
    parked: bool = False
    # "do" or "undo" for the child of a subflow.
    role: str = ""
    parent: str = ""
    # 1 for a child, 2 for a grandchild, and so on.
    generation: int = 1
    # Whether this is a failed try of a subflow, which a later try has replaced.
    retried: bool = False

    @property
    def is_stored(self) -> bool:
        return self.state not in {"NOT_STARTED", "EXPIRED"}

    @property
    def is_open(self) -> bool:
        return self.is_stored and self.state not in {"COMMITTED", "ABORTED"}

    @property
    def is_aborted(self) -> bool:
        return self.state == "ABORTED" and not self.retried

    @property
    def title(self) -> str:
        return f"{self.role} of step {self.step}" if self.role else self.key

    @property
    def status(self) -> str:
        words = self.state, "parked" if self.parked else "", self.code
        return " ".join(filter(None, words))


class Descendants(msgspec.Struct, frozen=True):
    """Counts of the descendants that were read. The `open` ones include the `parked` ones."""

    count: int = 0
    open: int = 0
    parked: int = 0
    aborted: int = 0
    # At most `LISTED_MAX`, chosen by how much attention they need. Children follow their parent.
    listed: list[ChildView] = []
    # If the search has reached a limit: the first descendant whose children were not read.
    continues_at: str = ""

    @property
    def is_settled(self) -> bool:
        return not (self.open or self.aborted or self.continues_at)

    @property
    def has_batch(self) -> bool:
        return any(one.saga == BATCH_FLOW for one in self.listed)

    def describe(self) -> str:
        counts = f"{self.open:,} open, {self.parked:,} parked, {self.aborted:,} aborted"
        first = "the first " if self.continues_at else ""
        if self.has_batch:
            counts += "; a batch counts as one, whatever its children do"
        return f"{first}{plural(self.count, 'descendant')}: {counts}"

    def rows(self) -> Iterator[tuple[ChildView, int]]:
        """Yield each listed one with its indentation, which is 0 unless it is under its parent."""
        indents: dict[str, int] = {}
        for one in self.listed:
            indent = indents.get(one.parent, -1) + 1
            indents[one.transaction] = indent
            yield one, min(indent, _INDENT_MAX)


def children_of(log: LogReader, parent: str) -> list[ChildView]:
    return children_of_all(log, [parent])


def children_of_all(log: LogReader, parents: Sequence[str]) -> list[ChildView]:
    return [_detailed(log, child) for child in _children(log, parents)]


def descendants_of(log: LogReader, root: str, children: Sequence[ChildView]) -> Descendants:
    """Continue from the `children_of` a root. One that several steps have joined counts once."""
    found = list[ChildView]()
    generations = {root: 0}
    unread = deque[str]()

    def add(chunk: Iterable[ChildView]) -> None:
        new = []
        for child in chunk:
            if child.transaction not in generations:
                generation = generations[child.parent] + 1
                found.append(replace(child, generation=generation))
                if child.transaction:
                    generations[child.transaction] = generation
                    new.append(child.transaction)
        unread.extend(sorted(log.possible_parents(new)))

    add(children)
    for _ in range(CHUNKS_MAX):
        if not unread or len(found) >= FOUND_MAX:
            break
        add(_children(log, [unread.popleft() for _ in range(min(len(unread), _CHUNK_PARENTS_MAX))]))
    return Descendants(
        count=len(found),
        open=sum(one.is_open for one in found),
        parked=sum(one.parked for one in found),
        aborted=sum(one.is_aborted for one in found),
        listed=[one if one.parent == root else _detailed(log, one) for one in _listed(root, found)],
        continues_at=unread[0] if unread else "",
    )


def _children(log: LogReader, parents: Sequence[str]) -> Iterator[ChildView]:
    links = log.child_links(parents)
    summaries = log.summaries([link.transaction for link in links])
    for link in links:
        if child := summaries.get(link.transaction):
            state = "SLEEPING" if child.sleeping and not child.decided_ms else child.state.upper()
            yield ChildView(**link._asdict(), state=state, code=child.code, parked=child.parked)
        else:
            yield ChildView(
                **link._asdict(), state="EXPIRED" if link.transaction else "NOT_STARTED"
            )


def _detailed(log: LogReader, child: ChildView) -> ChildView:
    """Redact the key, and read why the child is parked. Counting needs neither."""
    found = log.lookup(child.transaction) if child.parked else None
    code = found.parked_steps[0].code if found and found.parked_steps else child.code
    return replace(child, key=child.key if child.role else as_written(child.key), code=code)


def _listed(root: str, found: Sequence[ChildView]) -> Iterator[ChildView]:
    """Choose from the parked, open and aborted ones in turn, so that no kind hides another."""
    kinds = (filter(attrgetter(kind), found) for kind in ("parked", "is_open", "is_aborted"))
    urgent = [*dict.fromkeys(filter(None, chain(*zip_longest(*kinds), found)))]
    chosen = set(urgent[:LISTED_MAX])
    by_parent = defaultdict[str, list[ChildView]](list)
    for one in reversed(found):
        by_parent[one.parent].append(one)
    stack = by_parent[root]
    while stack:
        one = stack.pop()
        stack += by_parent.get(one.transaction, ())
        if one in chosen:
            yield one
