"""Finds what keeps a scheduled run open, for a schedule's `overlap`.

The *parts* of a run are its own transaction, the children of its subflows, the batches that these
start, and each batch's `then`. A batch that is cancelled ends before its children, which then
become parts too. Any other transaction that a part starts is no part.

A part ends only after its starts have taken effect, so there is no moment between two parts. The
scheduler stores the open parts, because they may outlast the retention of those that led to them.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from functools import partial
from itertools import batched
from typing import Final

from msgspec.structs import replace

from raytx.orchestrator.shard.batch_steps import LOOKUPS_AT_ONCE
from raytx.orchestrator.transaction_log.cancelled_series import starts_of
from raytx.orchestrator.transaction_log.logged_batch import (
    LoggedBatch,
    is_readable_batch,
    outcome_of_child,
)
from raytx.rpc.transport import RemoteLog, call_until_answered
from raytx.wire.messages import SubflowCall
from raytx.wire.records import StoredTransaction
from raytx.wire.subflows import child_key

# No more children of a cancelled batch are stored as parts. The batch stands for the others.
CHILDREN_MAX: Final = 100


class OpenRuns:
    """Reads the parts of runs from the log."""

    def __init__(self, log: RemoteLog) -> None:
        self._log = log

    async def open_parts(self, run: str, known: Sequence[str]) -> tuple[str, ...]:
        """Return a run's open parts, given those that were open earlier."""
        found: set[str] = set()
        waiting = list(known)
        while waiting:
            loaded = await call_until_answered(partial(self._log.load_unless_asleep, waiting))
            waiting = []
            for part in loaded:
                if isinstance(part, str):
                    found.add(part)
                elif not part.ended_ms:
                    found.add(part.begun.transaction)
                elif part.begun.is_batch:
                    waiting += [then for _, then in starts_of(part)]
                    found.update(await self._left_behind(part))
                elif part.begun.transaction == run or part.begun.called_by:
                    waiting += [batch for start, batch in starts_of(part) if start.is_batch]
                    waiting += await self._subflows_of(part)
        return tuple(sorted(found))

    async def awaited(self, parts: Sequence[str], before: str) -> StoredTransaction | None:
        """Return an open part, or an open child in place of a batch.

        `before` is the last answer's id. It is kept while it is open, because a batch may be large.
        """
        for stored in await self._load([], [before] if before else [], is_brief=True):
            if not stored.begun.is_batch and outcome_of_child(stored) is None:
                return stored
        for stored in await self._load([], parts[:1]):
            if is_readable_batch(stored):
                async for children in self._open_children(stored):
                    return max(children, key=lambda child: bool(child.parked))
            return stored
        return None

    async def _left_behind(self, batch: StoredTransaction) -> list[str]:
        found: list[str] = []
        if is_readable_batch(batch) and batch.decided and batch.decided.code:
            async for children in self._open_children(batch):
                found += [child.begun.transaction for child in children]
                if len(found) > CHILDREN_MAX:
                    return [batch.begun.transaction, *found[:CHILDREN_MAX]]
        return found

    async def _open_children(
        self, batch: StoredTransaction
    ) -> AsyncIterator[list[StoredTransaction]]:
        logged = LoggedBatch.of(batch)
        keys = [logged.batch.keys[one] for one in logged.uncounted if one in logged.submitted]
        for chunk in batched(keys, LOOKUPS_AT_ONCE, strict=False):
            children = await self._load(chunk, [], is_brief=True)
            if still_open := [child for child in children if outcome_of_child(child) is None]:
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
