"""Ends a series: no descendant of a transaction runs that transaction's flow again.

The log first marks the descendants; see `transaction_log.cancelled_series`. Only then are the
series' open transactions cancelled, so one that commits in between starts no successor.
"""

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import batched, islice
from typing import Final

import msgspec

from raytx.client.handle import Handle, Outcome
from raytx.errors import DefiniteError, ErrorCode, unreachable_error
from raytx.orchestrator.transaction_log.cancelled_series import VISITED_MAX, is_child
from raytx.orchestrator.transaction_log.logged_batch import LoggedBatch, is_readable_batch
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.transaction_log.watermark import LAG_MS_MAX
from raytx.rpc.transport import ActorPort, call_until_answered
from raytx.storage.place import Place
from raytx.storage.sqlite.forks import FORK_GATE
from raytx.storage.tables import StoreError
from raytx.wire.batches import BATCH_FLOW
from raytx.wire.ids import began_ms_of, oldest_id
from raytx.wire.log_messages import SeriesCancel, SeriesPart
from raytx.wire.messages import ActKind
from raytx.wire.records import Act, StoredTransaction, encode

POLL_S: Final = 0.05
SUCCESSOR_CANCELLED: Final = "the series ends with this transaction, whose successor is cancelled"
_MAY_CONTINUE: Final = "series may continue: name a more recent transaction of the series"
_CHILDREN_AT_ONCE: Final = 1_000


class SeriesWalk:
    """Takes a cancel through all descendants of `first`, one `SeriesCancel` at a time.

    Attributes:
        has_open: whether any of them, or `first`, had yet to end.
    """

    def __init__(
        self, first: str, flow: str, who: str, reason: str = "", *, is_dry_run: bool = False
    ) -> None:
        at_ms = time.time_ns() // 1_000_000
        self._act = Act("", ActKind.CANCEL_SERIES, who, reason, at_ms, flow=flow)
        self._is_dry_run = is_dry_run
        self._first = first
        self._waiting = {first: None}
        self._visited: set[str] = set()
        self._committed = {first}
        self._uncommitted: set[str] = set()
        self._expired_flows: set[str] = set()
        self.has_open = False

    def request(self) -> bytes | None:
        """Return the next request for the log, or None at the end of the walk."""
        ids = list(islice(self._waiting, VISITED_MAX))
        return encode(SeriesCancel(self._act, ids, self._is_dry_run)) if ids else None

    def advance(self, answer: bytes, log: LogReader) -> None:
        """Take the log's answer. `log` must be a snapshot from after that answer."""
        part = msgspec.msgpack.decode(answer, type=SeriesPart)
        self._visited.update(part.visited)
        self._committed.update(part.committed)
        self._uncommitted.update(part.uncommitted)
        self._expired_flows.update(part.expired_flows)
        self.has_open = self.has_open or bool(part.open)
        for txn in part.visited:
            self._waiting.pop(txn, None)
        found = [*part.unvisited, *log.children(part.visited), *_batch_children(log, part.visited)]
        self._waiting |= {txn: None for txn in found if txn not in self._visited}

    def ends(self) -> list[str]:
        """Return the transactions to cancel, oldest first, or else the series' latest commit."""
        return sorted(self._uncommitted) or [max(self._committed)]

    def doubt(self) -> DefiniteError | None:
        """Return an error if the series may have passed through a descendant that has expired."""
        may_have_passed = bool(self._expired_flows) and not self._uncommitted
        if self._act.flow not in self._expired_flows and not may_have_passed:
            return None
        message = f"a descendant of {self._first} has expired, so its {_MAY_CONTINUE}"
        return DefiniteError(ErrorCode.UNKNOWN, message)


async def cancel_series(
    place: Place, key: str, transaction: str, cancel: Callable[[str], Handle], log: ActorPort | None
) -> Outcome:
    """End the series of a transaction, and return the outcome of its latest transaction."""
    assert log is not None
    first = (await asyncio.to_thread(_stored, place, key, transaction)).begun
    walk = SeriesWalk(first.transaction, first.flow, who="a client")
    while request := walk.request():
        answer = await call_until_answered(partial(log.call, request))
        await asyncio.to_thread(advance, walk, answer, place)
    handles = [cancel(member) for member in walk.ends()]
    outcomes = [await _outcome_or_refusal(handle) for handle in handles]
    if doubt := walk.doubt():
        raise doubt
    for outcome in outcomes:
        if isinstance(outcome, DefiniteError):
            raise outcome
    return await handles[-1]


def advance(walk: SeriesWalk, answer: bytes, place: Place) -> None:
    with reading(place) as log:
        walk.advance(answer, log)


async def _outcome_or_refusal(handle: Handle) -> Outcome | DefiniteError:
    try:
        return await handle
    except DefiniteError as error:
        if error.code == ErrorCode.TOO_LATE:
            return DefiniteError(error.code, f"{SUCCESSOR_CANCELLED}: {error.message}")
        return error


def _batch_children(log: LogReader, transactions: Sequence[str]) -> Iterator[str]:
    batches = (txn for txn, one in log.summaries(transactions).items() if one.flow == BATCH_FLOW)
    for stored in filter(None, map(log.stored, batches)):
        if is_readable_batch(stored):
            yield from _children_by_key(log, stored)
        else:
            yield from _children_by_time(log, stored)


def _children_by_key(log: LogReader, batch: StoredTransaction) -> Iterator[str]:
    for keys in batched(LoggedBatch.of(batch).own_keys, _CHILDREN_AT_ONCE, strict=False):
        for child in log.begun(list(log.bound_to(keys).values())):
            if child.redrive_of or is_child(child, batch.begun):
                yield child.transaction


def _children_by_time(log: LogReader, erased: StoredTransaction) -> Iterator[str]:
    """An erased batch has lost its keys, so read all transactions that began while it was open."""
    first = oldest_id(erased.begun.began_ms - LAG_MS_MAX)
    for child in log.all_begun(_CHILDREN_AT_ONCE, after=first):
        if began_ms_of(child.transaction) > erased.ended_ms + LAG_MS_MAX:
            return
        if is_child(child, erased.begun):
            yield child.transaction


def is_open_with_pivot(place: Place, transaction: str) -> bool:
    with reading(place) as log:
        stored = log.stored(transaction)
    if stored is None or stored.flow is None or stored.decided is not None:
        return False
    return any(stage.pivot for stage in stored.flow.stages)


@contextmanager
def reading(place: Place) -> Iterator[LogReader]:
    try:
        with FORK_GATE, closing(LogReader(place.read_log())) as log:
            yield log
    except StoreError as error:
        raise unreachable_error(f"the transaction log cannot be read: {error}") from error


def _stored(place: Place, key: str, transaction: str) -> StoredTransaction:
    with reading(place) as log:
        stored = log.by_key(key) if key else log.stored(transaction)
        spent = log.spent(key) if key and stored is None else None
        if key and stored is None and spent is None:
            log.refuse_batch_key(key, "key")
    if spent is not None:
        raise DefiniteError(ErrorCode.KEY_SPENT, f"{spent.describe()}. Its {_MAY_CONTINUE}")
    # A key that was cancelled in advance has no flow.
    if stored is None or not stored.begun.flow:
        message = f"{key or transaction} is unknown or has expired, so its {_MAY_CONTINUE}"
        raise DefiniteError(ErrorCode.UNKNOWN, message)
    return stored
