"""Reads the progress of a batch for `Client.batch`."""

import asyncio
from typing import Final

from raytx.client.series import POLL_S, reading
from raytx.orchestrator.definitions.batch import BatchProgress
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.transaction_log.batches import BatchChildren, find_batch

# A batch is stored just after its parent has committed, so a caller may be too early at first.
TRIES_MAX: Final = 20


async def batch_progress(place: Place, key: str) -> BatchProgress:
    for _ in range(TRIES_MAX - 1):
        try:
            return await asyncio.to_thread(_read, place, key)
        except DefiniteError as error:
            if error.code != ErrorCode.UNKNOWN:
                raise
        await asyncio.sleep(POLL_S)
    return await asyncio.to_thread(_read, place, key)


def _read(place: Place, key: str) -> BatchProgress:
    with reading(place) as log:
        return BatchChildren.read(log, find_batch(log, key)).progress()
