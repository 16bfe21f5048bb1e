"""Counts and cancels the children of a batch, for `Client.batch` and `Client.cancel_batch`."""

import asyncio
from collections.abc import Callable
from typing import Final

from raytx.client.handle import Handle
from raytx.client.series import POLL_S, reading
from raytx.orchestrator.definitions.batch import BatchProgress
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.transaction_log.batches import BatchChildren, find_batch

# A batch is stored just after its parent has committed, so a caller may be too early at first.
TRIES_MAX: Final = 20
CANCELS_AT_ONCE: Final = 1_000


async def batch_progress(place: Place, key: str) -> BatchProgress:
    return (await _children(place, key)).progress()


async def cancel_children(place: Place, key: str, cancel: Callable[[str], Handle]) -> int:
    """Cancel each child by its key, which also keeps an unstarted one from starting."""
    children = await _children(place, key)
    keys = [*(child.key for child in children.open if not child.decided_ms), *children.unstarted]
    count = 0
    for first in range(0, len(keys), CANCELS_AT_ONCE):
        handles = [cancel(key) for key in keys[first : first + CANCELS_AT_ONCE]]
        for handle in handles:
            count += await _is_cancelled(handle)
    return count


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
