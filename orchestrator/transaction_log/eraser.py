"""Completes stored erasures: erases the ledgers, and then compacts or analyzes every database.

The log's actor runs this work, so that an erasure finishes even if the operator's process exits.
Every step can be repeated, and is repeated until it succeeds.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from functools import partial
from typing import Final, cast

from raytx.errors import RaytxError
from raytx.orchestrator.transaction_log.erasures import Remaining
from raytx.orchestrator.transaction_log.group_commit import LogWriter
from raytx.orchestrator.transaction_log.needed_transactions import Needed, services_at
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.rpc.transport import MakePort, service_actor
from raytx.storage.erasure import ErasableTables, erase_ledger_rows
from raytx.storage.place import Place
from raytx.storage.tables import StoreError
from raytx.telemetry.event_log import log_event
from raytx.wire.erasure import EraseRequest, ErasureProgress, ForgetStatus
from raytx.wire.records import encode

RETRY_S_MIN: Final = 0.1
# An attempt to compact can delay transactions, so a lasting obstacle must not be tried often.
RETRY_S_MAX: Final = 10.0
# Votes normally leave the log within a fraction of a second, which is no obstacle.
VOTES_CHECKS: Final = 20
# How often the services' stores are read while an erasure waits for late rollbacks.
POSTPONED_EVERY_S = 5.0
_LOG: Final = "the transaction log"


class Eraser:
    """Works through the stored erasures on the log's event loop; `progress` reports how far."""

    def __init__(
        self,
        writer: LogWriter,
        place: Place,
        run: str,
        make_port: MakePort,
        finished: int,
        *,
        read_needed: Callable[[], Awaitable[Needed]],
        wall_ms: Callable[[], int],
    ) -> None:
        self._writer = writer
        self._place = place
        self._run = run
        self._make_port = make_port
        self._read_needed = read_needed
        self._wall_ms = wall_ms
        self._wanted = asyncio.Event()
        self.progress = ErasureProgress(finished)

    def wake(self) -> None:
        self._wanted.set()

    async def run(self) -> None:
        while True:
            self._wanted.clear()
            part, is_waiting = await self._in_log(_work_in)
            if part.number > self.progress.finished:
                await self._complete(part)
            elif is_waiting:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._wanted.wait(), POSTPONED_EVERY_S)
                await self._repeat("erasing", _LOG, self._store_postponed)
            else:
                await self._wanted.wait()

    async def _store_postponed(self) -> str:
        """Erase the transactions in the log whose late rollbacks are over; return the obstacle."""
        # A request that arrives during the reading may concern a transaction that it has missed.
        known = await self._writer.call(lambda store: store.erasures.postponed.transactions)
        needed = await self._read_needed()
        free = known.difference(needed.transactions)
        obstacle = None
        while obstacle is None:
            obstacle = await self._writer.call(partial(self._store_ready_part, free, needed))
        return obstacle

    def _store_ready_part(self, free: set[str], needed: Needed, store: LogStore) -> str | None:
        """Do one write transaction of that work, and return None if more may remain."""
        request = store.erasures.postponed.ready(free)
        if request is None:
            return ""
        reply = store.forget(request, needed, self._wall_ms())
        for txn, status in zip(request.transactions, reply.statuses, strict=False):
            if status is not ForgetStatus.STORED:
                message = "the postponed erasure has failed: run `raytx forget` again"
                log_event("erasure_blocked", level="WARNING", transaction=txn, message=message)
        return reply.rejection or None

    async def _complete(self, part: Remaining) -> None:
        if not part.last_act:
            await self._await_votes()
        if part.transactions:
            deciders = await self._in_log(lambda store: store.deciders)
            services = tuple(decider.service for decider in deciders)
            request = EraseRequest(part.transactions, deciders=services)
            await self._at_all_services("erasing", request)
        elif part.compacts and not part.last_act:
            await (self._analyze() if self._place.is_shared else self._compact(part.number))
        await self._in_log(lambda store: store.erasures.complete(part))
        if not part.last_act:
            self.progress = ErasureProgress(part.number)
            log_event("erased", message=f"erasure {part.number} is complete")

    async def _await_votes(self) -> None:
        """Wait until the carried votes so far are gone, since they can contain anybody's data."""
        last = await self._in_log(lambda store: store.last_record)

        async def attempt() -> str:
            for _ in range(VOTES_CHECKS):
                votes = await self._writer.call(lambda store: store.votes())
                older = [vote for vote in votes if vote.sequence <= last]
                if not older:
                    return ""
                await asyncio.sleep(RETRY_S_MIN)
            return f"a service has not acknowledged the commit of {older[0].transaction} yet"

        await self._repeat("erasing", _LOG, attempt)

    async def _compact(self, number: int) -> None:
        retention = await self._in_log(lambda store: store.retention)
        await self._at_all_services("compacting", EraseRequest([], number, *retention))
        compact = partial(self._writer.call, lambda store: store.erasures.tables.compact(number))
        await self._repeat("compacting", _LOG, compact)

    async def _analyze(self) -> None:
        async def attempt() -> str:
            await asyncio.to_thread(self._place.renew_statistics)
            return ""

        await self._repeat("analyzing", "the tables", attempt)

    async def _at_all_services(self, action: str, request: EraseRequest) -> None:
        services: dict[str, bool] = {}

        async def list_services() -> str:
            services.update(await asyncio.to_thread(self._services))
            return ""

        await self._repeat(action, "the deployment", list_services)
        for name, is_deployed in services.items():
            attempt = partial(self._ask, name, request, is_deployed=is_deployed)
            await self._repeat(action, f"service {name!r}", attempt)

    def _services(self) -> Mapping[str, bool]:
        return services_at(self._place)

    async def _ask(self, service: str, request: EraseRequest, *, is_deployed: bool) -> str:
        if not is_deployed:
            return await asyncio.to_thread(self._erase_removed, service, request)
        answer = await self._make_port(service_actor(service), "erase").call(encode(request))
        return answer.decode()

    def _erase_removed(self, service: str, request: EraseRequest) -> str:
        """Erase the store of a service that the app no longer has, as that store's owner."""
        with closing(self._place.open_service(service, self._run)) as opened:
            tables = cast("ErasableTables", opened)
            if request.compaction:
                return tables.compact(request.compaction)
            return erase_ledger_rows(tables, request.transactions, can_finish=False)

    async def _in_log[T](self, job: Callable[[LogStore], T]) -> T:
        results: list[T] = []

        async def attempt() -> str:
            results.append(await self._writer.call(job))
            return ""

        await self._repeat("erasing", _LOG, attempt)
        return results[0]

    async def _repeat(self, action: str, where: str, attempt: Callable[[], Awaitable[str]]) -> None:
        """Repeat an attempt until it reports no obstacle."""
        self.progress = ErasureProgress(self.progress.finished, f"{action} {where}")
        pause_s = RETRY_S_MIN
        while True:
            try:
                obstacle = await attempt()
            except (RaytxError, StoreError) as error:
                obstacle = str(error)
            if not obstacle:
                return
            blocked = ErasureProgress(
                self.progress.finished, f"{where}: {obstacle}", is_blocked=True
            )
            if blocked != self.progress:
                log_event("erasure_blocked", level="WARNING", message=blocked.detail)
            self.progress = blocked
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, RETRY_S_MAX)


def _work_in(store: LogStore) -> tuple[Remaining, bool]:
    """Return the next part of the work, and whether an erasure waits for late rollbacks."""
    return store.erasures.remaining(), bool(store.erasures.postponed.transactions)
