"""Reads the operator actions page by page, with one entry for an action on many transactions.

The log has one record for each transaction, and no record of the command or click behind it.
Records therefore form a group if they say the same, and were stored shortly after one another.
"""

from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field
from itertools import islice, takewhile
from typing import Final, NamedTuple

from raytx.orchestrator.core.policy.redrive_rules import UNLISTED
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.log_rows import StoredAct
from raytx.wire.messages import ActKind
from raytx.wire.records import Act

GAP_MS_MAX: Final = 10_000
EXAMPLES_MAX: Final = 3
# A page reads no more records than this, so a larger group continues on the next page.
READ_MAX: Final = 200_000
# This is above the number of every action.
NEWEST: Final = 1 << 62
_READ_AT_ONCE: Final = 1_000


@dataclass
class ActGroup:
    """Equal actions on different transactions, or a single action.

    Attributes:
        oldest: the record with which the group begins.
        newest: the record with which it ends.
        transactions: the ids of its transactions, newest first, apart from `batches`.
        batches: the batches whose unstarted children it has cancelled.
    """

    oldest: StoredAct
    newest: StoredAct
    transactions: dict[str, None] = field(default_factory=dict)
    batches: list[str] = field(default_factory=list)

    @property
    def is_single(self) -> bool:
        return self.oldest is self.newest

    @property
    def examples(self) -> list[str]:
        return list(islice(self.transactions, EXAMPLES_MAX))

    @property
    def has_more(self) -> bool:
        return len(self.transactions) > EXAMPLES_MAX

    def accepts(self, older: StoredAct) -> bool:
        """Whether an equal record belongs here. A second one for a transaction is a repeat."""
        txn = older.act.transaction
        is_new = bool(txn) and txn not in self.transactions and txn not in self.batches
        return is_new and self.oldest.stored_ms - older.stored_ms <= GAP_MS_MAX

    def add(self, older: StoredAct) -> None:
        self.oldest = older
        if older.act.kind is ActKind.CANCEL_CHILDREN:
            self.batches.append(older.act.transaction)
        elif older.act.transaction:
            self.transactions[older.act.transaction] = None


class ActPage(NamedTuple):
    """Groups, newest first. `before` is the argument for the next page, or 0 after the last."""

    groups: list[ActGroup]
    before: int


def grouped_acts(
    log: LogReader, limit: int, before: int = NEWEST, *, read_max: float = READ_MAX
) -> ActPage:
    """Return up to `limit` groups of the actions whose numbers are below `before`."""
    groups = list[ActGroup]()
    latest = dict[Hashable, ActGroup]()
    for count, stored in enumerate(_records(log, before)):
        if count >= read_max:
            return ActPage(groups, stored.number + 1)
        if stored.act.kind in UNLISTED:
            continue
        content = _content_of(stored.act)
        group = latest.get(content)
        if group is None or not group.accepts(stored):
            if len(groups) == limit:
                return ActPage(groups, stored.number + 1)
            group = ActGroup(stored, stored)
            groups.append(group)
            latest[content] = group
        group.add(stored)
    return ActPage(groups, 0)


def members_of(log: LogReader, oldest: int, limit: int, before: int) -> ActPage:
    """Return the `transactions` of the group that begins at `oldest`, each as a group of one."""
    first = log.acts_before(oldest + 1, 1)
    if not first or first[0].number != oldest:
        return ActPage([], 0)
    content = _content_of(first[0].act)
    records = takewhile(lambda stored: stored.number >= oldest, _records(log, before))
    groups = list[ActGroup]()
    for count, stored in enumerate(records):
        act = stored.act
        is_member = _content_of(act) == content and act.kind is not ActKind.CANCEL_CHILDREN
        if count >= READ_MAX or (is_member and len(groups) == limit):
            return ActPage(groups, stored.number + 1)
        if is_member and act.kind not in UNLISTED:
            groups.append(ActGroup(stored, stored, {act.transaction: None}))
    return ActPage(groups, 0)


def _records(log: LogReader, before: int) -> Iterator[StoredAct]:
    while page := log.acts_before(before, _READ_AT_ONCE):
        yield from page
        before = page[-1].number


def _content_of(act: Act) -> Hashable:
    """Return all that a list shows of an action, except for its time and its transaction."""
    kind = ActKind.CANCEL if act.kind is ActKind.CANCEL_CHILDREN else act.kind
    target = bool(act.transaction), act.flow, act.step
    return kind, act.who, act.reason, target, act.served, act.attempt
