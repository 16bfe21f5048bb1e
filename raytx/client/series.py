"""Follows a series of transactions, each of which starts the next one of the same flow."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Final

from raytx.client.handle import Handle, Outcome
from raytx.definitions.batch import Batch
from raytx.errors import DefiniteError, ErrorCode, invalid_input, unreachable_error
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.place import Place
from raytx.storage.sqlite.forks import FORK_GATE
from raytx.storage.tables import StoreError
from raytx.wire.erasure import ERASED
from raytx.wire.records import StoredTransaction, TransactionState
from raytx.wire.sends import StartStep, decode_send
from raytx.wire.step_names import StepKind

POLL_S: Final = 0.05
_MAY_CONTINUE: Final = "series may continue: name a more recent transaction of the series"


SUCCESSOR_CANCELLED: Final = "the series ends with this transaction, whose successor is cancelled"


async def cancel_series(
    place: Place,
    key: str,
    transaction: str,
    cancel: Callable[[str], Handle],
    cancel_successors: Callable[[str], Awaitable[str]],
) -> Outcome:
    """Cancel a transaction or, if it has committed, its successors; return the last outcome."""
    first = await asyncio.to_thread(_stored, place, key, transaction)
    series = [first.begun.transaction]
    outcomes = []
    # The list grows during the loop.
    for member in series:
        try:
            outcome = await _cancel_member(place, member, cancel, cancel_successors)
            outcomes.append(outcome)
        except DefiniteError as error:
            if error.code != ErrorCode.REDRIVEN:
                raise
            series.append(await asyncio.to_thread(newest_attempt, place, member))
            continue
        if outcome.committed:
            while (found := await asyncio.to_thread(successors, place, member)) is None:  # noqa: ASYNC110 - another process writes the log
                await asyncio.sleep(POLL_S)
            series += [successor for successor in found if successor not in series]
    return outcomes[-1]


async def _cancel_member(
    place: Place,
    member: str,
    cancel: Callable[[str], Handle],
    cancel_successors: Callable[[str], Awaitable[str]],
) -> Outcome:
    """Cancel the successors of a flow that a pivot protects first, since it may last for days."""
    has_pivot = partial(asyncio.to_thread, is_open_with_pivot, place, member)
    outcome = None if await has_pivot() else await _unless_too_late(cancel(member))
    if outcome is not None:
        return outcome
    accepted_by = await _unless_too_late(cancel_successors(member)) if await has_pivot() else None
    try:
        return await cancel(member)
    except DefiniteError as error:
        if error.code == ErrorCode.TOO_LATE and accepted_by:
            raise DefiniteError(error.code, f"{SUCCESSOR_CANCELLED}: {error.message}") from None
        raise


async def _unless_too_late[T](request: Awaitable[T]) -> T | None:
    try:
        return await request
    except DefiniteError as error:
        if error.code != ErrorCode.TOO_LATE:
            raise
    return None


def is_open_with_pivot(place: Place, transaction: str) -> bool:
    with reading(place) as log:
        stored = log.stored(transaction)
    if stored is None or stored.flow is None or stored.decided is not None:
        return False
    return any(stage.pivot for stage in stored.flow.stages)


def successors(place: Place, transaction: str) -> list[str] | None:
    """Return the ids of a committed transaction's successors, or None until all are stored.

    Cancelling a successor's key in advance would park the step that starts it.

    Raises:
        DefiniteError: E_INVALID_INPUT if the only successor is the `then` of a batch.
    """
    stored = _stored(place, "", transaction)
    if stored.decided is None:
        return None
    targets = {sent.step: sent.target for sent in stored.flow.sent} if stored.flow else {}
    # These starts have not taken effect, and never will by themselves.
    given_up = {step.step for step in stored.parked if step.code == ErrorCode.KEY_ABORTED}
    given_up |= {step.step for step in stored.resolved}
    if not stored.decided.flow:
        return []
    found = []
    batches = []
    for step in stored.decided.flow.performs:
        send = decode_send(step.request) if step.kind is StepKind.SEND else None
        if not isinstance(send, StartStep):
            continue
        if send.is_batch and send.input != ERASED:
            batches.append(send)
        if send.flow != stored.begun.flow:
            continue
        if step.name in targets:
            found.append(newest_attempt(place, targets[step.name]))
        elif stored.state is TransactionState.COMMITTING and step.name not in given_up:
            return None
    if not found:
        _refuse_then(stored.begun.flow, batches)
    return found


def _refuse_then(flow: str, batches: list[StartStep]) -> None:
    """A cancel of the batch would drop its `then`, but also the children that have yet to start."""
    for start in batches:
        if (batch := Batch.decode(start.input)).then == flow:
            raise invalid_input(
                f"its series continues as the `then` of the batch {batch.key!r}, so nothing was "
                f"cancelled: cancel {start.key!r} if that batch is open, or else cancel the series "
                f"from {batch.key!r}"
            )


def newest_attempt(place: Place, transaction: str) -> str:
    with reading(place) as log:
        return log.newest(transaction)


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
