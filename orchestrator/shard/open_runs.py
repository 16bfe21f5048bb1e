"""Finds what keeps a scheduled run open, for a schedule's `overlap`.

The *parts* of a run are its own transaction, the children of its subflows, the batches that these
start, and each batch's `then`. A batch ends before its children if it is cancelled, or if they are
deferred. Those children then become parts too. Any other transaction that a part starts is no part.
The log adds each attempt that a redrive of one of the schedule's runs begins.

A part ends only after its starts have taken effect, so there is no moment between two parts. The
scheduler stores the open parts, because they may outlast the retention of those that led to them.

A batch can leave many children behind, and one of them is enough to keep the run open. They are
therefore stored after the other parts, and read only until an open part is found. The newest come
first, because they tend to end last, so that the stored list seldom changes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from functools import partial
from itertools import batched

from msgspec.structs import replace

from raytx.application.cron import schedule_of_key
from raytx.orchestrator.shard.batch_steps import LOOKUPS_AT_ONCE
from raytx.orchestrator.transaction_log.cancelled_series import starts_of
from raytx.orchestrator.transaction_log.logged_batch import LoggedBatch, is_readable_batch
from raytx.rpc.transport import RemoteLog, call_until_answered
from raytx.wire.messages import SubflowCall
from raytx.wire.records import StoredTransaction
from raytx.wire.subflows import child_key


class OpenRuns:
    """Reads the parts of one schedule's runs from the log."""

    def __init__(self, log: RemoteLog, schedule: str) -> None:
        self._log = log
        self._schedule = schedule

    async def open_parts(self, known: tuple[str, ...]) -> tuple[str, ...]:
        """Update a run's parts. Unless none is left, the first of them is open."""
        for start in range(0, len(known), LOOKUPS_AT_ONCE):
            end = start + LOOKUPS_AT_ONCE
            if found := await self._follow(known[start:end]):
                return tuple(dict.fromkeys((*found, *known[end:])))
        return ()

    async def awaited(self, parts: Sequence[str], before: str) -> StoredTransaction | None:
        """Return an open part, or an open child in place of a batch.

        `before` is the last answer's id. It is kept while it is open, because a batch may be large.
        """
        for stored in await self._load([], [before] if before else [], is_brief=True):
            if not stored.begun.is_batch and not stored.ended_ms:
                return stored
        for stored in await self._load([], parts[:1]):
            if is_readable_batch(stored):
                async for children in self._open_children(LoggedBatch.of(stored).awaited_keys):
                    return max(children, key=lambda child: bool(child.parked))
            return stored
        return None

    async def _follow(self, known: Sequence[str]) -> list[str]:
        """Return the open ones among these parts, and those that the ended ones have led to."""
        still_open: set[str] = set()
        children: list[str] = []
        waiting = list(known)
        while waiting:
            loaded = await call_until_answered(partial(self._log.load_unless_asleep, waiting))
            waiting = []
            for part in loaded:
                if isinstance(part, str):
                    still_open.add(part)
                elif not part.ended_ms:
                    still_open.add(part.begun.transaction)
                elif part.begun.is_batch:
                    waiting += [then for _, then in starts_of(part)]
                    children += await self._left_behind(part)
                elif schedule_of_key(part.begun.key) == self._schedule or part.begun.called_by:
                    waiting += [batch for start, batch in starts_of(part) if start.is_batch]
                    waiting += await self._subflows_of(part)
        new = sorted(still_open.difference(known))
        kept = [part for part in known if part in still_open]
        return [*new, *kept, *sorted(children, reverse=True)]

    async def _left_behind(self, batch: StoredTransaction) -> list[str]:
        """Look at every child, because a batch counts a deferred one as done."""
        found: list[str] = []
        if is_readable_batch(batch):
            async for children in self._open_children(LoggedBatch.of(batch).own_keys):
                found += [child.begun.transaction for child in children]
        return found

    async def _open_children(self, keys: Sequence[str]) -> AsyncIterator[list[StoredTransaction]]:
        for chunk in batched(keys, LOOKUPS_AT_ONCE, strict=False):
            children = await self._load(chunk, [], is_brief=True)
            if still_open := [child for child in children if not child.ended_ms]:
                yield still_open

    async def _subflows_of(self, parent: StoredTransaction) -> list[str]:
        """Look for the tries of every step, because the log does not say which are subflows."""
        stages = parent.flow.stages if parent.flow else ()
        calls = [
            SubflowCall(parent.begun.transaction, step.name, is_undo, number=1)
            for stage in stages
            for step in stage.steps
            for is_undo in (False, True)
        ]
        found = []
        while tries := await self._load(map(child_key, calls), [], is_brief=True):
            found += [child.begun.transaction for child in tries]
            made = (child.begun.called_by for child in tries)
            calls = [replace(call, number=call.number + 1) for call in made if call]
        return found

    async def _load(
        self, keys: Iterable[str], ids: Iterable[str], *, is_brief: bool = False
    ) -> list[StoredTransaction]:
        keys = list(keys)
        ids = list(ids)
        if not (keys or ids):
            return []
        found = await call_until_answered(partial(self._log.load, keys, ids, is_brief=is_brief))
        return [one for one in found if isinstance(one, StoredTransaction)]
