"""The `JobRunner` of a service with workers, which runs each transaction in one of them.

Surveys, interrupts, receipt checks, queries and repeated commits stay in the service's process. To
the core, a lost worker looks like a lost connection: the sweeper ends its sessions and finds its
votes.

A transaction goes to the worker with the fewest open ones, and all of its steps run there. A worker
that cannot reach the database gets no work. If a worker is lost after a seal, the service's process
finishes the vote, and the `on_commit` callbacks run when the worker is back, unless its process has
died.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple

from msgspec.msgpack import encode

from raytx.actors.runtime.databases.lanes.job_runner import Database, LanesReport
from raytx.actors.runtime.databases.lanes.worker_messages import (
    PENDING,
    PING_S,
    REFUSED,
    REPORTS,
    SILENT_S,
    Assignment,
    Generation,
    Ping,
    WorkerReport,
    decode_result,
    lost,
    why_unreachable,
)
from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.room import Allowance, LaneUse
from raytx.errors import IndefiniteError
from raytx.rpc.transport import ActorPort
from raytx.telemetry.event_log import log_event

RECONNECT_S: Final = 0.2
Done = Callable[[Any], None]
Spawn = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]


class PoolOwner(NamedTuple):
    """The service's process. `store` is its `service_identity`."""

    store: str
    epoch: int
    process: str
    connections_max: int


@dataclass(eq=False)
class _Link:
    """One generation of one worker. Once it is lost, it gets no more jobs."""

    name: str
    port: ActorPort
    generation: Generation
    is_up: bool = False
    is_lost: bool = False
    problem: str = ""
    report: WorkerReport = field(default_factory=WorkerReport)
    restarts: int = 0
    open: int = 0
    # An estimate of the worker's connections, which each of its reports corrects.
    connected: int = 0
    # Whether a login has failed there since the latest report, or fails according to it.
    is_refused: bool = False

    @property
    def needs_refused_login(self) -> bool:
        return self.is_refused and self.open >= self.connected


@dataclass(eq=False, slots=True)
class _Placed:
    """A transaction in a worker. `is_awaited` says that the first job has no result yet."""

    link: _Link
    lane: int
    ticket: int
    queue: deque[tuple[jobs.TransactionJob, Done]] = field(default_factory=deque)
    is_awaited: bool = False
    has_begun: bool = False


class WorkerPool:
    """Spreads transactions over the workers. While none is usable, all but suspects run `local`."""

    def __init__(
        self,
        local: Database,
        ports: Mapping[str, ActorPort],
        owner: PoolOwner,
        spawn: Spawn,
        stretched: Callable[[float], float],
        *,
        faults: Callable[[], bytes] = bytes,
    ) -> None:
        self._faults = faults
        self._local = local
        self._owner = owner
        self._spawn = spawn
        self._stretched = stretched
        self._loop = asyncio.get_running_loop()
        self._numbers = count(1)
        self._links = {name: _Link(name, port, self._generation()) for name, port in ports.items()}
        self._placed: dict[int, _Placed] = {}
        self._allowance = Allowance(owner.connections_max)
        self._is_closed = False
        for name in ports:
            spawn(self._watch(name))

    @property
    def name(self) -> str:
        return self._local.name

    def run(self, lane: int, job: jobs.Job, done: Done) -> None:
        if isinstance(job, jobs.Begin) and (usable := self._usable()):
            # A tie goes to the first worker, so that none exceeds its share of the connections.
            link = min(usable, key=lambda link: (link.needs_refused_login, link.open))
            link.open += 1
            self._placed[lane] = _Placed(link, lane, job.ticket)
        elif isinstance(job, jobs.Begin) and job.is_suspect:
            why = "no worker is usable, and a step that may have killed one runs nowhere else"
            self._loop.call_soon(done, lost(why))
            return
        if (placed := self._placed.get(lane)) is None:
            self._local.run(lane, job, done)
            return
        assert isinstance(job, jobs.TransactionJob)
        placed.queue.append((job, done))
        if len(placed.queue) == 1:
            self._send(placed)

    def report(self) -> LanesReport:
        """See `JobRunner.report`. The workers' parts are as old as their last pings."""
        found = self._local.report()
        for link in self._links.values():
            found["warnings"] += link.report.warnings
            if link.problem:
                found["warnings"].append(f"{link.name} gets no work: {link.problem}")
            if link.is_up:
                found["callbacks"] += link.report.callbacks
                found["committed"] += link.report.committed
        found["warnings"] = list(dict.fromkeys(found["warnings"]))
        return found

    def use(self) -> LaneUse:
        local = self._local.use()
        links = [link for link in self._links.values() if link.is_up]
        refusals = (local.refusal, *(link.report.use.refusal for link in self._usable()))
        return LaneUse(
            connected=local.connected + sum(link.connected for link in links),
            shortages=local.shortages,
            refusal=next(filter(None, refusals), ""),
        )

    def fit(self, allowance: Allowance) -> None:
        before = self._allowance
        self._allowance = allowance
        self._local.fit(allowance)
        if (allowance.lanes, allowance.is_pooled) != (before.lanes, before.is_pooled):
            self._ping_all()

    async def refresh(self) -> bool:
        """Bring the report up to date. Return False if a worker has been too slow to answer."""
        pings = self._ping_all()
        if not pings:
            return True
        _, unanswered = await asyncio.wait(pings, timeout=PING_S)
        return not unanswered

    def close(self) -> None:
        self._is_closed = True
        self._local.close()

    def _usable(self) -> list[_Link]:
        return [link for link in self._links.values() if link.is_up and not link.problem]

    def _send(self, placed: _Placed) -> None:
        job, _ = placed.queue[0]
        if placed.link.is_up:
            placed.is_awaited = True
            self._spawn(self._assign(placed, next(self._numbers), job))
        elif isinstance(job, jobs.Finish):
            self._local.run(jobs.FINISH_LANE, job, partial(self._deliver, placed))
        else:
            self._settle(placed, lost(f"{placed.link.name} does not answer"))

    async def _assign(self, placed: _Placed, number: int, job: jobs.TransactionJob) -> None:
        """Send a job once, and poll the worker until it has the result."""
        link = placed.link
        assignment = partial(Assignment, link.generation, placed.lane, placed.ticket, number)
        answer = await self._call(link, assignment(job, self._local.deferrables))
        while answer == PENDING:
            answer = await self._call(link, assignment(None, ()))
        if answer != REFUSED:
            result = decode_result(job, answer)
            self._settle(placed, result)
            self._learn_from(placed, job, result)

    def _learn_from(self, placed: _Placed, job: jobs.TransactionJob, result: object) -> None:
        link = placed.link
        # A worker that fails at once looks idle, so it would get every new transaction.
        if isinstance(result, jobs.Failure):
            link.problem = why_unreachable(result) or link.problem
            link.is_refused |= result.cause in jobs.NO_CONNECTION
        elif isinstance(job, jobs.Begin):
            placed.has_begun = True
            # The other transactions may still be logging in, and may find no room.
            begun = sum(one.has_begun for one in self._placed.values() if one.link is link)
            link.connected = max(link.connected, begun)
        elif isinstance(job, jobs.Finish) and not link.report.use.refusal:
            link.connected = min(link.connected, max(self._share(link), link.open - 1))

    def _settle(self, placed: _Placed, result: object) -> None:
        placed.is_awaited = False
        self._loop.call_soon(self._deliver, placed, result)

    def _deliver(self, placed: _Placed, result: object) -> None:
        if self._is_closed:
            return
        job, done = placed.queue.popleft()
        if isinstance(job, jobs.Finish):
            placed.link.open -= 1
            del self._placed[placed.lane]
        elif placed.queue:
            self._send(placed)
        done(result)

    async def _call(self, link: _Link, message: Ping | Assignment) -> bytes:
        """Return a worker's answer, or `REFUSED` if the link is lost by then."""
        answer = REFUSED
        if not link.is_lost:
            with suppress(IndefiniteError):
                answer = await link.port.call(encode(message))
        if answer == REFUSED:
            self._lose(link)
        return REFUSED if link.is_lost else answer

    def _lose(self, link: _Link) -> None:
        failure = lost(f"{link.name} does not answer")._replace(cause=jobs.FailureCause.WORKER_LOST)
        if link.is_up:
            log_event("worker_lost", level="WARNING", service=link.name, message=failure.message)
        link.is_up = False
        link.is_lost = True
        link.problem = "it does not answer its service"
        for placed in self._placed.values():
            if placed.link is link and placed.is_awaited:
                self._settle(placed, failure)

    async def _watch(self, name: str) -> None:
        while True:
            link = self._links[name]
            await self._ping(link)
            await asyncio.sleep(PING_S if link.is_up else RECONNECT_S)
            if link.is_lost:
                new = self._links[name] = _Link(name, link.port, self._generation())
                new.problem = link.problem
                new.report = link.report
                new.restarts = link.restarts

    def _generation(self) -> Generation:
        return Generation(self._owner.epoch, next(self._numbers), self._owner.process)

    def _ping_all(self) -> list[asyncio.Task[None]]:
        return [self._spawn(self._ping(link)) for link in self._links.values() if link.is_up]

    async def _ping(self, link: _Link) -> None:
        ping = Ping(
            link.generation,
            self._owner.store,
            self._share(link),
            self._local.use().shortages,
            link.restarts,
            self._allowance.is_pooled,
            self._faults(),
        )
        # Do not cancel a slow ping, because the transport reconnects only when a call times out.
        silence = self._loop.call_later(self._stretched(SILENT_S), self._lose_if_up, link)
        try:
            answer = await self._call(link, ping)
        finally:
            silence.cancel()
        if answer == REFUSED:
            return
        report = REPORTS.decode(answer)
        before = self._usable()
        if link.report.process not in ("", report.process):
            link.restarts += 1
        link.problem = report.problem
        link.is_up = True
        link.report = report
        link.connected = report.use.connected
        link.is_refused = bool(report.use.refusal)
        if usable := self._usable():
            self._local.spare(0)
        if len(usable) > len(before):
            # Tell each worker its new share of the connections.
            self._ping_all()

    def _lose_if_up(self, link: _Link) -> None:
        """Give up on a silent worker, unless it may still be importing the app."""
        if link.is_up:
            self._lose(link)

    def _share(self, link: _Link) -> int:
        if link not in (usable := self._usable()):
            return 0
        # While logins fail, the workers keep whatever connections they have.
        lanes = self._owner.connections_max if self.use().refusal else self._allowance.lanes
        return len(range(usable.index(link), max(lanes, 1), len(usable)))
