"""Deploys releases during a schedule, by a stop and a start."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from raytx.application.app import App
from raytx.testing.simulation.clusters.cluster import BOOT_MS, RESTART_MS, SimulatedCluster
from raytx.testing.simulation.layers import Layered
from raytx.testing.simulation.workload import Workload, released

POLL_MS = 200


def restart_all(cluster: SimulatedCluster, *, spared: str = "") -> None:
    """Kill every role except `spared` at once, and restart the deployment as a new run."""
    cluster.run = f"run-{cluster.now_ms}"
    if cluster.options.reshard and cluster.rng.planned("reshard"):
        cluster.shards = cluster.rng.between("shards", 1, 3)
        cluster.note("reshard", f"to {cluster.shards}")
    cluster.observe("everything_dies")
    for process in list(cluster.processes.values()):
        if process.role != spared:
            cluster.crash(process)
    for role in cluster.shard_roles:
        start = partial(cluster.start_missing, role)
        cluster.after(cluster.rng.between("restart", *RESTART_MS), None, start)


def follow(cluster: SimulatedCluster) -> None:
    cluster.client.follow()


class SimulatedRelease(NamedTuple):
    """An app, and the defect of its flows; see `Options.bad_release`."""

    app: App
    defect: str = ""

    @property
    def code(self) -> App:
        return released(self.app, self.defect)


class Deploys(Layered):
    """Runs one deploy at a time."""

    def __init__(self, cluster: SimulatedCluster, workload: Workload) -> None:
        self._cluster = cluster
        self._workload = workload
        self._is_busy = False

    def faults(self) -> list[tuple[str, int, Callable[[SimulatedCluster], None]]]:
        """Return the kind, the number and the action of the deploys that a schedule has."""
        return [("reload", self._cluster.options.reloads, lambda _: self.deploy())]

    def deploy(self, *, defect: str = "") -> None:
        """Deploy the app again, possibly with a defect in its flows."""
        cluster = self._cluster
        self._plan(lambda: SimulatedRelease(cluster.app, defect or cluster.bad_release))

    def _plan(self, release: Callable[[], SimulatedRelease]) -> None:
        self._cluster.planned += 1
        self._cluster.after(0, None, partial(self._begin, release))

    def _begin(self, release: Callable[[], SimulatedRelease]) -> None:
        if self._is_busy:
            self._cluster.after(POLL_MS, None, partial(self._begin, release))
            return
        self._is_busy = True
        self._install(release())

    def _install(self, release: SimulatedRelease) -> None:
        cluster = self._cluster
        drain_ms = cluster.rng.pick("drain", (1, 50, 1_000))
        cluster.note("stop", f"drains for {drain_ms} ms")
        cluster.plan(0, lambda: cluster.client.drain(drain_ms))
        cluster.after(drain_ms, None, partial(self._restart, release))

    def _allowed(self, release: SimulatedRelease) -> SimulatedRelease:
        """Drop the defect once the schedule has passed the time at which it reverts defects."""
        is_in_time = self._cluster.now_ms < BOOT_MS + self._cluster.options.phase_ms
        return release if is_in_time else SimulatedRelease(release.app)

    def _restart(self, release: SimulatedRelease) -> None:
        """Start a release without a check, to stand for the mistakes that the check cannot see."""
        cluster = self._cluster
        cluster.app, cluster.bad_release = self._allowed(release)
        restart_all(cluster, spared="client")
        cluster.plan(cluster.rng.between("follow", *RESTART_MS), partial(follow, cluster))
        self._watch()

    def _watch(self) -> None:
        self._is_busy = False
        self._cluster.planned -= 1
