"""The supervisor of a reload: its clock, its calls to the actors, and its deploy check.

The production code of a supervisor blocks while it waits. Here, each wait runs the cluster's events
from within the event that began the reload.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from functools import lru_cache, partial
from typing import override

from msgspec.structs import replace

from raytx.application.app import App
from raytx.deploy.check.app_definitions import definitions_of
from raytx.deploy.check.deploy_check import next_requests, obstacles_of
from raytx.deploy.check.migration_check import PROGRESS_S, MigrationTrials
from raytx.deploy.check.obstacles import Obstacle
from raytx.deploy.check.release_check import DeployClock, ReleaseCheck
from raytx.deploy.reloads.handover import LEASE_MS
from raytx.errors import IndefiniteError
from raytx.storage.place import Definitions
from raytx.testing.disk.device import Crashed
from raytx.testing.simulation.callers.deploys import SimulatedRelease
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.process import SimulatedProcess
from raytx.wire.runs import of_start
from simulation.engine.layered import SimulatedCluster
from simulation.engine.observers.situations import Situation
from simulation.engine.place import SimulatedPlace

# The faults cannot end during a reload, so a supervisor that takes longer than this is killed.
FAULTY_MS_MAX = 2 * LEASE_MS
# The probabilities, for each step of a handover, of a kill and of a check that outlasts the leases.
KILLED = 0.015
STALLED = 0.015
_POLL_MS_MAX = 50


class SimulatedSupervisor(DeployClock):
    """Runs one reload. Once the supervisor has been killed, its methods raise `Crashed`."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self._start = of_start(cluster.run)
        self._began_ms = cluster.now_ms
        self._is_killed = False
        self._step_ms_max = cluster.rng.pick("supervisor's pace", (2, 20, 20, 200))

    @override
    def monotonic_s(self) -> float:
        return self.cluster.now_ms / 1_000

    @override
    def wall_s(self) -> float:
        return self.cluster.wall_ms / 1_000

    @override
    def sleep(self, seconds: float) -> None:
        cluster = self.cluster
        self.check_alive()
        cluster.run_until(cluster.now_ms + round(seconds * 1_000))
        self._is_killed = cluster.faulty and cluster.now_ms > self._began_ms + FAULTY_MS_MAX
        self.check_alive()

    def check_alive(self) -> None:
        if self._is_killed or of_start(self.cluster.run) != self._start:
            raise Crashed

    def step(self) -> None:
        """Spend some time on a step of the reload, and possibly get killed."""
        cluster = self.cluster
        self.sleep(cluster.rng.between("supervisor's step", 0, self._step_ms_max) / 1_000)
        self._is_killed = cluster.faulty and cluster.rng.hits("supervisor killed", KILLED)
        self.check_alive()

    def ask(
        self, processes: Sequence[SimulatedProcess], timeout_s: float, method: str, *payload: object
    ) -> list[bytes]:
        """Call some actors, and return the answers that arrive in time.

        Like Ray's calls, these fail if the actor dies, but are neither lost nor duplicated.
        """
        self.check_alive()
        answers: dict[SimulatedProcess, bytes | None] = {}

        def answered(process: SimulatedProcess, task: asyncio.Task[bytes]) -> None:
            has_failed = isinstance(task.exception(), IndefiniteError)
            answers[process] = None if has_failed else task.result()

        def arrive(process: SimulatedProcess) -> None:
            self.cluster.note(method, process.name)
            task = process.loop.create_task(getattr(process.actor, method)(*payload))
            task.add_done_callback(partial(answered, process))

        for process in processes:
            process.after(1, partial(process.loop.run, arrive, process))
        until_s = self.monotonic_s() + timeout_s
        poll_ms = 0
        while self.monotonic_s() < until_s and any(p.alive and p not in answers for p in processes):
            poll_ms = min(poll_ms + 1, _POLL_MS_MAX)
            self.sleep(poll_ms / 1_000)
        return [answer for answer in answers.values() if answer is not None]


class SimulatedCheck(ReleaseCheck):
    """Runs the code of both releases in this process. The cluster goes on while a check ends."""

    def __init__(
        self,
        supervisor: SimulatedSupervisor,
        old: SimulatedRelease,
        new: SimulatedRelease,
        progress: Callable[[str], None],
    ) -> None:
        place = SimulatedPlace(supervisor.cluster.stores, _definitions(old.code))
        super().__init__(place, progress, supervisor)
        self._supervisor = supervisor
        self._cluster = supervisor.cluster
        self._old = old
        self._new = new
        self.definitions = replace(_definitions(new.code), code="new")
        # The trials report their progress by the real clock, so `_take_time` reports instead.
        self._trials = MigrationTrials(place, new.code, lambda _: None)

    @override
    def obstacles(self, only: Collection[str] | None = None) -> list[Obstacle]:
        previous = list(next_requests(self._place, self._old.code, only=only))
        found = list(
            obstacles_of(self._place, self._new.code, self.definitions, previous, only=only)
        )
        if found and not self._old.defect and not self._new.defect:
            text = f"a reload is held up although no saga has changed: {found[0].message}"
            self._cluster.violation(Guarantee.EFFICIENT, text)
        if found:
            self._cluster.reach(Situation.HANDOVER_OBSTACLE)
        self._take_time(lambda _: None)
        return found

    @override
    def latest_migration_obstacles(self) -> list[Obstacle]:
        if found := self._trials.obstacles():
            self._cluster.reach(Situation.TRIAL_FAILS)
        self._take_time(self._progress)
        return found

    @override
    def close(self) -> None:
        self._trials.close()

    def _take_time(self, progress: Callable[[str], None]) -> None:
        self._supervisor.step()
        if self._cluster.faulty and self._cluster.rng.hits("slow check", STALLED):
            self._cluster.note("handover", "has a check that outlasts a lease")
            for _ in range(int(LEASE_MS / 1_000 / PROGRESS_S) + 1):
                progress("")
                self._supervisor.sleep(PROGRESS_S)


@lru_cache(maxsize=64)
def _definitions(app: App) -> Definitions:
    return definitions_of(app, "", "old")
