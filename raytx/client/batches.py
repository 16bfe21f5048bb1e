"""Counts and cancels the children of a batch, for `Client.batch` and `Client.cancel_batch`."""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Final

from raytx.client.handle import Handle
from raytx.client.series import POLL_S, reading
from raytx.definitions.batch import BatchProgress
from raytx.errors import DefiniteError, ErrorCode, RaytxError
from raytx.orchestrator.transaction_log.batches import BatchChildren, find_batch
from raytx.storage.place import Place

# A batch is stored just after its parent has committed, so a caller may be too early at first.
TRIES_MAX: Final = 20
CANCELS_AT_ONCE: Final = 1_000
ANSWER_WAIT_S: Final = 5.0


async def batch_progress(place: Place, key: str) -> BatchProgress:
    return (await _children(place, key)).progress()


async def cancel_children(
    place: Place, key: str, cancel: Callable[[str], Handle], abandon: Callable[[Handle], None]
) -> int:
    """Cancel each child by its key, which also keeps an unstarted one from starting.

    A cancel is held back while a child's call has no answer. That must not delay the other cancels,
    and if the child is parked, only an operator can end the wait.
    """
    children = await _children(place, key)
    keys = [*(child.key for child in children.open if not child.decided_ms), *children.unstarted]
    handles: dict[str, Handle] = {}
    for first in range(0, len(keys), CANCELS_AT_ONCE):
        sent = {child: cancel(child) for child in keys[first : first + CANCELS_AT_ONCE]}
        handles |= sent
        await _wait_briefly(sent.values())
    while unanswered := {child: one for child, one in handles.items() if not one.done()}:
        children = await _children(place, key)
        if unanswered.keys() <= {child.key for child in children.open if child.parked}:
            break
        await _wait_briefly(unanswered.values())
    for handle in unanswered.values():
        abandon(handle)
    return sum([await _is_cancelled(one) for one in handles.values() if one.done()])


async def _wait_briefly(handles: Collection[Handle]) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(ANSWER_WAIT_S):
            for handle in handles:
                with suppress(RaytxError):
                    await handle


async def _is_cancelled(handle: Handle) -> bool:
    try:
        return (await handle).code == ErrorCode.CANCELLED
    except DefiniteError as error:
        if error.code not in (ErrorCode.TOO_LATE, ErrorCode.KEY_SPENT):
            raise
    return False


async def _children(place: Place, key: str) -> BatchChildren:
    for _ in range(TRIES_MAX - 1):
        try:
            return await asyncio.to_thread(_read, place, key)
        except DefiniteError as error:
            if error.code != ErrorCode.UNKNOWN:
                raise
        await asyncio.sleep(POLL_S)
    return await asyncio.to_thread(_read, place, key)


def _read(place: Place, key: str) -> BatchChildren:
    with reading(place) as log:
        return BatchChildren.read(log, find_batch(log, key))
