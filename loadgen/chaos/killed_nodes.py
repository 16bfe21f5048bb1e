"""`raytx chaos --nodes`: whole nodes of a Ray cluster are killed, the head among them.

Each node is a simulated machine, and PostgreSQL runs beside them. Two nodes have a supervisor. The
load runs outside of all nodes, and is never restarted. As in Kubernetes, a killed node starts again
at its address with an empty disk, and Ray starts again wherever it ends. The GCS keeps nothing.
"""

from __future__ import annotations

import shutil
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from raytx.loadgen.chaos.campaign import (
    ROUND_S,
    Campaign,
    CliDeployment,
    RoundOptions,
    run_directories,
)
from raytx.loadgen.chaos.fault_plan import Kind
from raytx.loadgen.chaos.inject import OUTCOME_S_MAX, InjectedFault
from raytx.loadgen.chaos.planned_faults import announce, settings_of
from raytx.loadgen.chaos.ray_cluster import MachineCluster
from raytx.loadgen.chaos.recovery_times import is_waited_for
from raytx.loadgen.chaos.report import ChaosReport, ChaosView, RequiredFaults
from raytx.loadgen.checker.thresholds import Limits
from raytx.orchestrator.deploy.attachment import attach
from raytx.orchestrator.deploy.record import POLL_S
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.testing.postgres_server import PostgresServer

if TYPE_CHECKING:
    from collections.abc import Callable

    from rich.console import Console

# The kinds of nodes, in the order in which they are killed
WORKER, SUPERVISOR, HEAD = KINDS = ("worker node", "supervisor's node", "head node")
SUPERVISORS = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions(RoundOptions):
    """Options of a run; `data` is not used.

    Attributes:
        nodes: size of the cluster, the head included.
    """

    nodes: int = 3

    def flags(self) -> dict[str, object]:
        """Return the flags of this kind of run."""
        return {"--nodes": self.nodes, "--minutes": f"{self.seconds / 60:g}"}


def run_nodes(options: NodeOptions, console: Console) -> ChaosReport:
    """Run everything; all processes that it started are ended in any case.

    Raises:
        DefiniteError: E_CONFIG: PostgreSQL is not installed, or no machine can be simulated.
        IndefiniteError: E_UNREACHABLE: a node, a supervisor or the load did not start.
    """
    what = f"{options.rounds} kills among {options.nodes} nodes, one every {ROUND_S:.0f} s"
    announce(options.seed, what, options.replay(), console)
    with run_directories(options) as (_, histories), ExitStack() as stack:
        place = place_at(stack.enter_context(PostgresServer()).url)
        stack.callback(shutil.rmtree, place.path, ignore_errors=True)
        cluster = stack.enter_context(MachineCluster(options.nodes))
        settings = settings_of(options.seed, shards=options.shards, transport=options.transport)
        deploy = partial(CliDeployment, place.path, options.app, settings, address=cluster.address)

        def supervise(ip: str) -> None:
            if ip in cluster.workers[:SUPERVISORS]:
                deploy(environment=cluster.environment, command=cluster.machines[ip].command()).up()

        for ip in cluster.workers:
            supervise(ip)
        campaign = Campaign(options, deploy(), histories)
        stack.callback(campaign.close)
        campaign.start()
        return _kill_nodes(options, campaign, NodeKills(campaign, cluster, supervise), console)


def _kill_nodes(
    options: NodeOptions, campaign: Campaign, kills: NodeKills, console: Console
) -> ChaosReport:
    faults, began_s, rounds = [], time.monotonic(), options.rounds
    with ChaosView(console, rounds, campaign.load) as view:
        for number in range(1, rounds + 1):
            kind = KINDS[(number - 1) % len(KINDS)]
            view.begin(number, f"the {kind} is killed")
            faults.append(kills.kill(number, kind, view))
            campaign.measure()
            # The load runs until the next kill is due
            time.sleep(max(began_s + number * ROUND_S - time.monotonic(), 0))
        view.say("healed: waiting until every transaction has ended, then checking")
        result = campaign.finish(
            Limits(commits_min=20 * rounds, aborts_min=rounds, duplicates_min=rounds)
        )
    result.counts["actors_killed"] = kills.actors_killed
    if kills.actors_killed < rounds:
        result.failures.append(f"the killed nodes had only {kills.actors_killed} actors")
    return ChaosReport.of(
        campaign.load,
        result,
        seed=options.seed,
        replay=options.replay(),
        planned=rounds,
        done=len(faults),
        faults=faults,
        required=RequiredFaults(others={Kind.NODE: rounds}),
    )


class NodeKills:
    """Kills nodes, and measures how long callers wait.

    Args:
        campaign: the load and its history.
        cluster: the nodes.
        supervise: starts the supervisor of a node, if it has one.
    """

    def __init__(
        self, campaign: Campaign, cluster: MachineCluster, supervise: Callable[[str], None]
    ) -> None:
        self._campaign, self._cluster, self._supervise = campaign, cluster, supervise
        self._deployment = attach(campaign.deployed.place.path)
        self.actors_killed = 0

    def kill(self, number: int, kind: str, view: ChaosView) -> InjectedFault:
        """Kill a node of that kind; return when orders go on, and the node is back."""
        ip, actors = self._choose(kind)
        for pid in self._cluster.pids(ip):
            self._campaign.measure_memory(ip, pid)
        self.actors_killed += len(actors)
        view.say(f"killing {ip}, the {kind}, with {', '.join(actors) or 'no actor'}")
        is_idle = kind != HEAD and not any(map(is_waited_for, actors))
        name = f"{kind} that no order needs" if is_idle else kind
        fault = InjectedFault(number, Kind.NODE, name, time.monotonic_ns())
        self._cluster.kill(ip)
        dead_ns = time.monotonic_ns()
        self._note(fault, view)
        with ThreadPoolExecutor(1) as starting:
            back = starting.submit(self._bring_back, ip)
            if kind == HEAD:
                self._await_new_run()
            if (took_ms := self._took_ms(dead_ns)) is not None:
                fault.took_ms = took_ms + (dead_ns - fault.at_ns) / 1e6
            self._note(fault, view)
            back.result()
        return fault

    def _choose(self, kind: str) -> tuple[str, list[str]]:
        actors: dict[str, list[str]] = defaultdict(list)
        for status in self._deployment.statuses():
            actors[status["node"]].append(status["name"].removeprefix("service-"))
        supervisor = self._deployment.record.host
        others = (ip for ip in self._cluster.workers if ip != supervisor)
        fullest = max(others, key=lambda ip: len(actors[ip]))
        ip = {WORKER: fullest, SUPERVISOR: supervisor, HEAD: self._cluster.head}[kind]
        return ip, actors[ip]

    def _bring_back(self, ip: str) -> None:
        self._cluster.boot(ip)
        self._supervise(ip)

    def _await_new_run(self) -> None:
        """The old run may serve for a while without its head: that is no recovery."""
        until_s = time.monotonic() + OUTCOME_S_MAX
        while self._deployment.serves() and time.monotonic() < until_s:
            time.sleep(POLL_S)

    def _took_ms(self, at_ns: int) -> float | None:
        """Until a new order has committed, and every shard has answered a new one."""
        load, actors = self._campaign.load, self._campaign.targets.actors()
        numbers = [load.watch_recovery(actor, at_ns) for actor in actors if is_waited_for(actor)]
        longest_ms = 0.0
        for number in numbers:
            if (took_ms := load.took_ms(number, OUTCOME_S_MAX)) is None:
                return None
            longest_ms = max(longest_ms, took_ms)
        return longest_ms

    def _note(self, fault: InjectedFault, view: ChaosView) -> None:
        view.tell(fault)
        self._campaign.note(fault)
