"""The writer of a simulated process, which has neither a thread nor a real clock."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from raytx.orchestrator.storage.writer_thread import Job, Writer
from raytx.testing.simulation.checks.guarantees import Guarantee
from raytx.testing.simulation.clusters.world import World


class Writing(Protocol):
    """A simulated process with a store."""

    serving: bool

    def commit_ms(self) -> int: ...

    def wrote(self) -> None: ...


class SimulatedWriter(Writer):
    """A job takes the time of a commit, or runs inline, before any other event of its process.

    Production chooses by the duration of earlier jobs, so a short job can go either way at any
    time. Here the choice is random.
    """

    def __init__(
        self, name: str, failed: Callable[[BaseException], None], world: World, process: Writing
    ) -> None:
        self._world = world
        self._process = process
        self._queued: deque[Callable[[], Any]] = deque()
        super().__init__(name, failed)

    def run(self, work: Callable[[], Any], done: Callable[[Any], None], **hints: bool) -> None:
        super().run(work, done, **hints)
        self._queued.append(work)

    def _will_be_quick(self, job: Job) -> bool:
        options = self._world.options
        if not options.inline or (job.syncs and options.slow_disk_ms):
            return False
        return self._world.rng.between("inline", 1, 100) <= 100 * options.inline

    def _timed(self, job: Job) -> Any:
        if not self._queued or self._queued.popleft() is not job.work:
            text = f"{self._process} runs a write out of order, or before its caller is ready"
            self._loop.call_soon(self._world.violation, Guarantee.INTACT, text)
        value = job.work()
        self._process.wrote()
        return value

    def _start_thread(self, name: str) -> Callable[[Job | None], None]:
        del name
        return self._run_later

    def _run_later(self, job: Job | None) -> None:
        if job is None:
            return
        if self._process.serving:
            self._loop.call_later(self._process.commit_ms() / 1_000, self._run_on_loop, job)
        else:
            self._loop.call_soon(self._run_on_loop, job)
