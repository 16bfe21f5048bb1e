"""Groups a shard's log lookups. Lookups are queued while the previous load is in flight."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Protocol

from raytx.orchestrator.core.effects import Lookup
from raytx.rpc.transport import call_until_answered
from raytx.wire.log_messages import SpentKey
from raytx.wire.records import StoredTransaction

GROUP_MAX = 1_024
WAITING_MAX = 16_384

Found = tuple[Lookup, StoredTransaction | SpentKey | None]


class LoadPort(Protocol):
    """The part of the log's interface that a loader needs."""

    async def load(
        self, keys: list[str], transactions: list[str], *, is_brief: bool
    ) -> list[StoredTransaction | SpentKey]:
        """Return the stored transactions and spent keys that match these keys or ids.

        Raises:
            IndefiniteError: the log did not answer.
        """


class Loader:
    """Loads the transactions that the core looks up, in groups.

    Every refused submit requires a lookup, so lookups must be very cheap.

    Args:
        port: the log.
        deliver: receives the results of a group of lookups.
        waiting_max: the maximum number of queued lookups; any more are refused.
    """

    def __init__(
        self,
        port: LoadPort,
        deliver: Callable[[Sequence[Found]], None],
        *,
        waiting_max: int = WAITING_MAX,
    ) -> None:
        self._port = port
        self._deliver = deliver
        self._waiting_max = waiting_max
        self._waiting: list[Lookup] = []
        self._running: asyncio.Task[None] | None = None

    def add(self, lookups: Sequence[Lookup]) -> Sequence[Lookup]:
        """Queue lookups, and return the lookups that did not fit into the queue."""
        room = max(0, self._waiting_max - len(self._waiting))
        self._waiting.extend(lookups[:room])
        self._start()
        return lookups[room:]

    def _start(self) -> None:
        if self._running is None and self._waiting:
            self._running = asyncio.get_running_loop().create_task(self._load())
            self._running.add_done_callback(self._stopped)

    def _stopped(self, task: asyncio.Task[None]) -> None:
        self._running = None
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error
        self._start()

    async def _load(self) -> None:
        group = self._waiting[:GROUP_MAX]
        self._waiting = self._waiting[GROUP_MAX:]
        for is_brief in (False, True):
            if lookups := [lookup for lookup in group if lookup.is_brief is is_brief]:
                await self._load_alike(lookups, is_brief=is_brief)

    async def _load_alike(self, group: list[Lookup], *, is_brief: bool) -> None:
        keys = list({lookup.key for lookup in group if not lookup.transaction})
        transactions = list({lookup.transaction for lookup in group if lookup.transaction})
        found = await call_until_answered(
            lambda: self._port.load(keys, transactions, is_brief=is_brief)
        )
        stored = [one for one in found if isinstance(one, StoredTransaction)]
        by_id = {one.begun.transaction: one for one in stored}
        by_key: dict[str, StoredTransaction | SpentKey] = {one.begun.key: one for one in stored}
        by_key.update((one.key, one) for one in found if isinstance(one, SpentKey))
        self._deliver(
            [
                (
                    lookup,
                    by_id.get(lookup.transaction) if lookup.transaction else by_key.get(lookup.key),
                )
                for lookup in group
            ]
        )
