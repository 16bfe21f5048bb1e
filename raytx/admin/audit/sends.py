"""The audit's rules for `Tx.start` and `Tx.signal`, which involve only the log.

A committed flow has exactly one child for each start, and any other flow has none. The two ends of
a link are purged separately, so either may be missing once it is older than the watermark.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice

from raytx.wire.batches import BATCH_SERVICE
from raytx.wire.erasure import ERASED
from raytx.wire.messages import Parent
from raytx.wire.records import Decision, LoggedStep, Sent, StoredTransaction, TransactionState
from raytx.wire.sends import StartStep, decode_send
from raytx.wire.step_names import StepKind

FindTransaction = Callable[[str], StoredTransaction | None]
_LINKS_AT_ONCE = 128


class LinkedTransactions:
    """Loads the other ends of some transactions' links, in chunks of limited size."""

    def __init__(
        self,
        load: Callable[[list[str]], list[StoredTransaction]],
        transactions: Iterable[StoredTransaction],
    ) -> None:
        self._load = load
        self._upcoming = chain.from_iterable(map(_linked_ids, transactions))
        self._loaded: dict[str, StoredTransaction | None] = {}

    def find(self, transaction: str) -> StoredTransaction | None:
        if transaction not in self._loaded:
            self._loaded = dict.fromkeys([transaction, *islice(self._upcoming, _LINKS_AT_ONCE)])
            self._loaded |= {
                stored.begun.transaction: stored for stored in self._load([*self._loaded])
            }
        return self._loaded[transaction]


def sends_of(stored: StoredTransaction) -> dict[str, LoggedStep]:
    """Return the starts and signals of a flow that has committed, by step name."""
    decided = stored.decided
    if decided is None or decided.decision is not Decision.COMMIT or decided.flow is None:
        return {}
    return {step.name: step for step in decided.flow.performs if step.kind is StepKind.SEND}


def broken_links(stored: StoredTransaction, find: FindTransaction, oldest: str) -> Iterator[str]:
    """Describe what is wrong with a transaction's links. Ids below `oldest` may be purged."""
    sends = sends_of(stored)
    records = stored.flow
    sent = {send.step: send for send in records.sent} if records else {}
    if stored.state is TransactionState.COMMITTED:
        for name in sorted(
            sends.keys() - sent.keys() - {resolution.step for resolution in stored.resolved}
        ):
            yield f"it has ended, but its step {name!r} never took effect"
    for name, record in sent.items():
        if name not in sends:
            yield f"its step {name!r} took effect, but no commit includes that step"
        elif problem := _wrong_target(record, sends[name], find(record.target), oldest):
            yield f"its step {name!r} reached {record.target}, which {problem}"
    for origin in _parents(stored):
        if problem := _wrong_parent(origin, stored.begun.transaction, find, oldest):
            yield f"it was reached by step {origin.step!r} of {origin.transaction}, which {problem}"


def _parents(stored: StoredTransaction) -> list[Parent]:
    events = stored.flow.events if stored.flow else ()
    origins = [stored.begun.origin, *(event.origin for event in events)]
    return [origin for origin in origins if isinstance(origin, Parent)]


def _linked_ids(stored: StoredTransaction) -> Iterator[str]:
    if stored.flow:
        yield from (sent.target for sent in stored.flow.sent)
    yield from (origin.transaction for origin in _parents(stored))


def _wrong_target(
    sent: Sent, step: LoggedStep, target: StoredTransaction | None, oldest: str
) -> str:
    if target is None:
        return "" if sent.target < oldest else "is not in the log"
    send = decode_send(step.request)
    if target.begun.key != send.key:
        return "has another key"
    if isinstance(send, StartStep):
        # A key that was cancelled before its start has no flow.
        return "" if target.begun.flow in (send.flow, "") else "belongs to another flow"
    # An erasure of either transaction removes the event's item there.
    has_event = target.flow is not None and any(
        event.event == send.event and (event.item == send.item or ERASED in (event.body, send.body))
        for event in target.flow.events
    )
    return "" if has_event else "lacks the event"


def _wrong_parent(origin: Parent, transaction: str, find: FindTransaction, oldest: str) -> str:
    parent = find(origin.transaction)
    if parent is None:
        return "" if origin.transaction < oldest else "is not in the log"
    if origin.step == BATCH_SERVICE:
        return "" if parent.begun.is_batch else "is no batch"
    if parent.flow is None or parent.decided is None or parent.decided.decision is Decision.ABORT:
        return "has not committed"
    targets = [sent.target for sent in parent.flow.sent if sent.step == origin.step]
    return (
        "" if targets == [transaction] else f"records {' and '.join(targets) or 'no'} as its target"
    )
