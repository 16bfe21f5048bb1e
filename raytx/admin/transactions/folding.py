"""Lists orders with the children of their subflows under them, instead of beside them."""

from collections import defaultdict
from collections.abc import Iterable
from functools import cache
from typing import Final

from msgspec.structs import replace

from raytx.admin.transactions.descendants import ChildView, children_of_all
from raytx.orchestrator.transaction_log.queries import TransactionQuery, TransactionSummary
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.wire.subflows import PARENT_LABEL

# Many old orders may run subflows at once. Beyond this many, their children get rows of their own.
FOLDED_MAX: Final = 2_000
_PAGE_MIN: Final = 100


def order_of(one: TransactionSummary) -> str:
    """Return the id of the order whose subflow has run this transaction, or ""."""
    return one.labels.get(PARENT_LABEL, "")


def find_orders(log: LogReader, query: TransactionQuery) -> list[TransactionSummary]:
    """Like `LogReader.find`, but without the children whose order matches the query too."""

    @cache
    def is_listed(order: str) -> bool:
        return log.lookup(order, replace(query, after=None)) is not None

    found = list[TransactionSummary]()
    folded = 0
    paging = query
    while True:
        page = log.find(paging)
        for one in page:
            if folded < FOLDED_MAX and order_of(one) and is_listed(order_of(one)):
                folded += 1
            else:
                found.append(one)
        if len(found) >= query.limit or len(page) < paging.limit:
            return found[: query.limit]
        paging = replace(query, after=page[-1].transaction, limit=max(query.limit, _PAGE_MIN))


def subflow_children(
    log: LogReader, orders: Iterable[TransactionSummary]
) -> dict[str, list[ChildView]]:
    """Return the children of those orders that have any, oldest first."""
    by_order = defaultdict[str, list[ChildView]](list)
    parents = log.possible_parents([order.transaction for order in orders])
    for child in children_of_all(log, sorted(parents)):
        if child.role:
            by_order[child.parent].append(child)
    return dict(by_order)
