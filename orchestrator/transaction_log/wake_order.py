"""Chooses which due sleepers wake first, when there is no room for all of them.

Within a flow, the sleepers whose event has arrived go first. Then come the submitted ones, then the
other flows that have begun, and last the *starts*: delayed transactions that have yet to begin. A
sleeper whose hold others are waiting for goes before all of these, and needs no room.

The index of sleepers is sorted by time alone, so the urgent ones may lie behind a long backlog. A
`_Search` reads through that backlog once, and remembers how far it has come.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from typing import Final

from raytx.orchestrator.transaction_log.wake_queues import Sleeper, WakeQueues
from raytx.storage.log_rows import split_queue
from raytx.storage.tables import LogChanges, LogTables
from raytx.wire.log_messages import DueRequest, DueSleeper
from raytx.wire.records import DEFERRED_STAGE, WAKE_CANCELLED, WAKE_SIGNALLED, Begun

# How many sleepers a search reads at once. Each may have an input of several megabytes.
PAGE_ROWS: Final = 64
# A search continues at the next request after this many pages or bytes, because appends are
# waiting.
PAGES_MAX = 64
BYTES_MAX = 16 * 1024 * 1024
# A search that would have to remember more sleepers begins again instead.
REMEMBERED_MAX: Final = 8_192
# One reply has at most this many sleepers that are due because others wait for their holds.
AWAITED_MAX: Final = 128


class WakeOrder:
    """Answers the shards' requests for undecided and deferred sleepers."""

    def __init__(self, tables: LogTables, queues: WakeQueues) -> None:
        self._tables = tables
        self._queues = queues
        # The searches of each backlog, by flow and partitions, the most urgent first.
        self._searches: dict[tuple[str, frozenset[int]], list[_Search]] = {}

    def due(self, request: DueRequest) -> list[DueSleeper]:
        """Choose the sleepers to wake."""
        queues = self._queues.names_due_at(request.now_ms)
        self._searches = {key: kept for key, kept in self._searches.items() if key[0] in queues}
        awaited = self._awaited(request)
        ranked: list[tuple[tuple[int, int], Sleeper, str]] = []
        for queue in queues:
            if (limit := _limit(request, queue)) <= 0:
                continue
            flow, outlet = split_queue(queue)
            oldest = self._queues.due(request.partitions, queue, request.now_ms, limit)
            if outlet:
                # The flows of an outlet alternate, and a varying one goes first.
                lot = zlib.crc32(f"{request.now_ms}{queue}{oldest[:1]}".encode())
                ranked += [((rank, lot), row, outlet) for rank, row in enumerate(oldest)]
            else:
                ranks = self._ranks(request, flow, oldest, limit)
                ranked += [((rank, 0), row, flow) for row, rank in ranks.items()]
        chosen = {row.transaction: DueSleeper(row.transaction, row.stage) for row in awaited}
        for _, row, name in sorted(ranked):
            chosen.setdefault(row.transaction, DueSleeper(row.transaction, row.stage, name))
        return list(chosen.values())

    def update(self, changes: LogChanges) -> None:
        for searches in self._searches.values():
            for search in searches:
                search.update(changes)

    def _awaited(self, request: DueRequest) -> list[Sleeper]:
        """Return the due sleepers whose holds others need. Cancelled ones wake anyway."""
        if not request.awaited:
            return []
        found = (Sleeper(*row) for _, *row in self._tables.sleepers(request.awaited))
        due = (
            row
            for row in found
            if WAKE_CANCELLED < row.wake_ms <= request.now_ms
            and row.stage != DEFERRED_STAGE
            and row.transaction not in self._queues.held
        )
        return sorted(due)[:AWAITED_MAX]

    def _ranks(
        self, request: DueRequest, flow: str, oldest: list[Sleeper], limit: int
    ) -> dict[Sleeper, int]:
        """Return up to `limit` sleepers of a flow, with rank 0 for the most urgent ones."""
        key = (flow, frozenset(request.partitions))
        starts_max = request.starts.get(flow)
        if starts_max is None or len(oldest) <= min(limit - 1, starts_max):
            self._searches.pop(key, None)
            return dict.fromkeys(oldest, 0)
        if key not in self._searches:
            tests = (_is_submitted, _has_begun)
            self._searches[key] = [
                _Search(self._tables, self._queues, *key, test) for test in tests
            ]
        ranks = {row: 0 for row in oldest if row.wake_ms == WAKE_SIGNALLED}
        for rank, search in enumerate(self._searches[key]):
            rows = [row for row in search.first(request.now_ms, limit) if row not in ranks]
            ranks |= dict.fromkeys(rows[: limit - len(ranks)], rank)
        starts = [row for row in oldest if row not in ranks][: min(starts_max, limit - len(ranks))]
        return ranks | dict.fromkeys(starts, len(self._searches[key]))


class _Search:
    """Finds the sleepers of a flow whose timers have expired, and that pass a test."""

    def __init__(
        self,
        tables: LogTables,
        queues: WakeQueues,
        flow: str,
        partitions: frozenset[int],
        test: Callable[[Begun, int], bool],
    ) -> None:
        self._tables = tables
        self._flow = flow
        self._partitions = partitions
        self._test = test
        self._queues = queues
        self._begin()

    def first(self, now_ms: int, limit: int) -> list[Sleeper]:
        size = 0
        for _ in range(PAGES_MAX):
            if size >= BYTES_MAX:
                break
            page = self._next_page(now_ms, limit)
            if not page:
                break
            size += self._examine(page)
        return sorted(row for row in self._found.values() if row.wake_ms <= now_ms)[:limit]

    def update(self, changes: LogChanges) -> None:
        """Follow the changes to the part of the index that has been read."""
        for (txn,) in changes.woken:
            self._forget(txn)
        for txn, partition, flow, _, stage, _, wake_ms in changes.slept:
            is_passed = wake_ms > WAKE_SIGNALLED and (wake_ms, txn) <= self._read_until
            if is_passed and flow == self._flow and partition in self._partitions:
                self._missed[txn] = Sleeper(wake_ms, txn, stage)
        # These sleepers are cancelled, their event has arrived, or their rollbacks were checked.
        has_lost_one = False
        for wake_ms, txn in changes.due:
            self._forget(txn)
            has_lost_one |= wake_ms > WAKE_SIGNALLED and (wake_ms, txn) <= self._read_until
        if has_lost_one or len(self._found) + len(self._missed) > REMEMBERED_MAX:
            self._begin()

    def _begin(self) -> None:
        # Up to this (wake_ms, txn), every sleeper that passes the test is in one of the two dicts.
        self._read_until = WAKE_SIGNALLED + 1, ""
        self._found: dict[str, Sleeper] = {}
        self._missed: dict[str, Sleeper] = {}

    def _forget(self, transaction: str) -> None:
        self._found.pop(transaction, None)
        self._missed.pop(transaction, None)

    def _next_page(self, now_ms: int, limit: int) -> list[Sleeper]:
        if self._missed:
            return [self._missed.popitem()[1] for _ in range(min(len(self._missed), PAGE_ROWS))]
        if len(self._found) >= limit:
            return []
        page = self._queues.due(self._partitions, self._flow, now_ms, PAGE_ROWS, self._read_until)
        if page:
            self._read_until = page[-1].position
        return page

    def _examine(self, page: Sequence[Sleeper]) -> int:
        """Keep the sleepers that pass the test, and return how many bytes of input were read."""
        rows = {row.transaction: row for row in page}
        records = self._tables.begun_records(list(rows))
        for begun in records:
            row = rows[begun.transaction]
            if self._test(begun, row.stage):
                self._found[row.transaction] = row
        return sum(len(begun.input) for begun in records)


def _limit(request: DueRequest, queue: str) -> int:
    flow, outlet = split_queue(queue)
    return request.limits.get(outlet or flow, request.limit)


def _is_submitted(begun: Begun, _stage: int) -> bool:
    return not begun.has_no_caller


def _has_begun(begun: Begun, stage: int) -> bool:
    return stage > 0 or not begun.start_ms
