"""Checks that each batch starts its `then` exactly once, after its children, with true counts."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence

from raytx.definitions.batch import Batch
from raytx.definitions.definition import decode_plain
from raytx.errors import ErrorCode
from raytx.wire.batches import BATCH_SERVICE
from raytx.wire.messages import Parent
from raytx.wire.records import (
    Begun,
    CancelledKey,
    Decided,
    Decision,
    Record,
    Sent,
    StoredTransaction,
    TransactionState,
)
from raytx.wire.sends import StartStep, decode_send


def wrong_batches(
    records: Sequence[Record], history: Mapping[str, StoredTransaction]
) -> Iterator[str]:
    """Recount each batch from the whole log, as it was when the batch committed."""
    batches: dict[str, Batch] = {}
    # For each key, the batch that has started it, and the outcome of each of its attempts.
    starters: dict[str, str] = {}
    attempts: defaultdict[str, list[str]] = defaultdict(list)
    codes: dict[str, str] = {}
    for record in records:
        if isinstance(record, Begun):
            attempts[record.key].append(record.transaction)
            if isinstance(record.origin, Parent) and record.origin.step == BATCH_SERVICE:
                starters[record.key] = record.origin.transaction
            if record.is_batch:
                batches[record.transaction] = Batch.decode(record.input)
        elif isinstance(record, CancelledKey):
            attempts[record.key].append(record.transaction)
            codes[record.transaction] = ErrorCode.CANCELLED
        elif isinstance(record, Decided):
            codes[record.transaction] = record.code
            if record.transaction in batches and record.decision is Decision.COMMIT:
                batch = batches[record.transaction]
                possible = [
                    _possible(attempts[key], codes, starters.get(key) == record.transaction)
                    for key in batch.keys
                ]
                yield from _wrong_counts(record, batch, possible)
    yield from _wrong_reports(records, history, batches)


def _wrong_reports(
    records: Sequence[Record],
    history: Mapping[str, StoredTransaction],
    batches: Mapping[str, Batch],
) -> Iterator[str]:
    reports = Counter(record.transaction for record in records if isinstance(record, Sent))
    for txn, batch in batches.items():
        stored = history.get(txn)
        is_done = stored and stored.state is TransactionState.COMMITTED and not stored.resolved
        if is_done and reports[txn] != bool(batch.then):
            yield f"the batch {txn} has started its `then` {reports[txn]} times"


def _possible(attempts: list[str], codes: Mapping[str, str], is_child: bool) -> set[str]:
    """The batch may have seen any attempt of a key, and may have found another's key in use."""
    decided = {codes[attempt] for attempt in attempts if attempt in codes}
    return decided if is_child or not attempts else {*decided, ErrorCode.KEY_USED}


def _wrong_counts(decided: Decided, batch: Batch, possible: list[set[str]]) -> Iterator[str]:
    subject = f"the batch {decided.transaction}"
    if early := [key for key, codes in zip(batch.keys, possible, strict=True) if not codes]:
        yield f"{subject} has ended before its child {early[0]!r}"
        return
    for step in decided.flow.performs if decided.flow else ():
        start = decode_send(step.request)
        assert isinstance(start, StartStep)
        given = decode_plain(start.input)
        counts = {"": given.get("committed", 0), **given.get("aborted", {})}
        is_true = sum(counts.values()) == len(possible) and all(
            possible.count({code}) <= counts.get(code, 0) <= sum(code in one for one in possible)
            for code in set(counts).union(*possible)
        )
        if not is_true:
            yield f"{subject} reports {counts}, which its children's outcomes do not give"
