"""Finds the batches that an operator means, and those that keep a copy of an input."""

from collections.abc import Sequence

from raytx.orchestrator.transaction_log.batches import find_batch
from raytx.orchestrator.transaction_log.logged_batch import is_readable_batch
from raytx.orchestrator.transaction_log.queries import TransactionSummary
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.wire.batches import BATCH_FLOW
from raytx.wire.messages import Parent
from raytx.wire.records import StoredTransaction


def named_batch(log: LogReader, text: str) -> StoredTransaction:
    """Return a batch by the key of `Tx.start_all`, or by the id or key of its own transaction."""
    found = log.load([], log.named(text))
    if len(found) == 1 and is_readable_batch(found[0]):
        return found[0]
    return find_batch(log, text)


def linked_batches(
    log: LogReader, transactions: Sequence[str]
) -> list[tuple[str, TransactionSummary]]:
    """Pair each transaction with the batches that it has started, or is a child or `then` of."""
    pairs = [
        (begun.transaction, begun.origin.transaction)
        for begun in log.begun(transactions)
        if isinstance(begun.origin, Parent)
    ]
    links = log.child_links(sorted(log.possible_parents(transactions)))
    pairs += [(link.parent, link.transaction) for link in links if link.saga == BATCH_FLOW]
    linked = log.summaries(sorted({other for _, other in pairs}))
    attempts = {
        txn: log.summaries([*log.attempts(txn)]).values()
        for txn, summary in linked.items()
        if summary.flow == BATCH_FLOW
    }
    return [(txn, batch) for txn, other in pairs for batch in attempts.get(other, ())]
