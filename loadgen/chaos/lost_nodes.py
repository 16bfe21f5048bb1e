"""`raytx chaos --zombies`: Ray gives up a stopped node, but the node's actors keep running.

The cluster has three nodes that reach the data directory. In each round the raylet of the node with
the most actors is stopped. Ray considers the node dead and starts its actors on another one, while
the old ones still run. The new log and services end the old ones when they take over their
databases; the old shards are zombies. In every other round the shards are stopped as well, and
resumed after their successors serve, with the messages that they were about to send. Then the
raylet resumes, finds that its node is dead, and is replaced.
"""

from __future__ import annotations

import random
import signal
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import ray.util
from rich.console import Console

from raytx.loadgen.chaos.campaign import Campaign, CliDeployment, RoundOptions, run_directories
from raytx.loadgen.chaos.disk_faults import wait_end
from raytx.loadgen.chaos.fault_plan import Kind
from raytx.loadgen.chaos.find_processes import send
from raytx.loadgen.chaos.inject import InjectedFault, await_recoveries
from raytx.loadgen.chaos.planned_faults import announce, settings_of
from raytx.loadgen.chaos.ray_cluster import SHARD, STORE, Nodes, RayNode
from raytx.loadgen.chaos.recovery_times import is_waited_for
from raytx.loadgen.chaos.report import ChaosReport, ChaosView, RequiredFaults
from raytx.loadgen.checker.thresholds import Limits
from raytx.orchestrator.storage.processes import ProcessId, is_alive

ADDRESSES = ("127.0.0.2", "127.0.0.3", "127.0.0.4")
SUCCESSOR_S_MAX = 60.0
# How long a zombie may send messages while its successor serves
_ZOMBIE_MS = (500, 2_500)
_STOPPED_S_MAX = 20.0


class ZombieOptions(RoundOptions):
    """Options of a run; a round is one lost node."""

    def flags(self) -> dict[str, object]:
        """Return the flags of this kind of run."""
        return {"--zombies": self.rounds}


def run_zombies(options: ZombieOptions, console: Console) -> ChaosReport:
    """Run everything; all processes that it started are ended in any case.

    Args:
        options: options of the run.
        console: shows progress; one that writes to stderr.

    Raises:
        DefiniteError: E_CONFIG, E_DATA_DIR_IN_USE...: no fault was injected.
        IndefiniteError: E_UNREACHABLE: a node, the deployment or the load did not start.
    """
    announce(
        options.seed,
        f"{options.rounds} nodes lost while their actors keep running",
        options.replay(),
        console,
    )
    with run_directories(options) as (data, histories), ExitStack() as stack:
        nodes = Nodes(
            Path(
                stack.enter_context(
                    tempfile.TemporaryDirectory(prefix="raytx-n", ignore_cleanup_errors=True)
                )
            )
        )
        stack.callback(nodes.close)
        # A node for the drivers: Ray looks for theirs by the machine's address
        nodes.start(ray.util.get_node_ip_address())
        with ThreadPoolExecutor(1) as starting:
            alive = list(starting.map(lambda ip: nodes.start(ip, (STORE, SHARD)), ADDRESSES))
        settings = settings_of(
            options.seed,
            shards=options.shards,
            transport=options.transport,
            store_resource=STORE,
            shard_resource=SHARD,
        )
        deployed = CliDeployment(
            data, options.app, settings, address=nodes.gcs, environment=nodes.environment
        )
        stack.callback(deployed.down)
        deployed.up()
        campaign = Campaign(options, deployed, histories, environment=nodes.environment)
        stack.callback(campaign.close)
        campaign.start()
        return _lose_nodes(
            options,
            campaign,
            NodeLosses(campaign, nodes, alive, random.Random(options.seed)),
            console,
        )


def _lose_nodes(
    options: ZombieOptions, campaign: Campaign, losses: NodeLosses, console: Console
) -> ChaosReport:
    with ChaosView(console, options.rounds, campaign.load) as view:

        def on_fault(fault: InjectedFault) -> None:
            view.tell(fault)
            campaign.note(fault)

        try:
            for number in range(1, options.rounds + 1):
                campaign.measure()
                view.begin(number, "a node is lost, its actors keep running")
                losses.lose(number, on_fault, frozen=number % 2 == 0)
                view.say(losses.words())
        finally:
            losses.heal()
        view.say("healed: waiting until every transaction has ended, then checking")
        few = max(1, options.rounds)
        result = campaign.finish(Limits(commits_min=20 * few, aborts_min=few, duplicates_min=few))
    result.counts |= losses.counts
    if losses.counts["zombie_shards"] < options.rounds:
        result.failures.append(
            f"only {losses.counts['zombie_shards']} shards kept running while a successor served"
        )
    return ChaosReport.of(
        campaign.load,
        result,
        seed=options.seed,
        replay=options.replay(),
        planned=options.rounds,
        done=options.rounds,
        faults=losses.faults,
        required=RequiredFaults(others={Kind.ZOMBIE: options.rounds}),
    )


class NodeLosses:
    """Loses nodes one after the other, and replaces them.

    Args:
        campaign: the load and its history.
        nodes: the nodes of the cluster.
        alive: those that may have actors.
        draw: draws times.
    """

    def __init__(
        self, campaign: Campaign, nodes: Nodes, alive: list[RayNode], draw: random.Random
    ) -> None:
        self._campaign, self._nodes, self._alive, self._draw = campaign, nodes, alive, draw
        self._stopped: list[ProcessId] = []
        # Never set, only waited for
        self._pause = threading.Event()
        self._replacing: Future[RayNode] | None = None
        self._starting = ThreadPoolExecutor(1)
        self.faults: list[InjectedFault] = []
        self.counts = {
            "zombie_shards": 0,
            "zombie_stores": 0,
            "zombies_left_by_themselves": 0,
            "nodes_lost": 0,
        }

    def lose(self, number: int, on_fault: Callable[[InjectedFault], None], *, frozen: bool) -> None:
        """Lose the node with the most shards (then the most actors), and wait for the successors.

        Args:
            number: number of the round.
            on_fault: called with every fault, and again after the recovery.
            frozen: whether the shards are stopped, too, until their successors serve.
        """
        node, actors = self._fullest()
        at_ns = time.monotonic_ns()
        self._stop(node.raylet)
        shards = {actor: process for actor, process in actors.items() if actor.startswith("shard-")}
        for process in shards.values() if frozen else ():
            self._stop(process)
        faults = [
            InjectedFault(number, Kind.ZOMBIE, actor, at_ns, waited=is_waited_for(actor))
            for actor in actors
        ]
        self.faults += faults
        for fault in faults:
            on_fault(fault)
        zombies = self._see_successors(actors)
        await_recoveries(self._campaign.load, faults, on_fault)
        for process in shards.values():
            self._resume(process)
        self._pause.wait(self._draw.randint(*_ZOMBIE_MS) / 1_000)
        self.counts["zombies_left_by_themselves"] += sum(
            self._campaign.targets.has_logged(actor, process, "superseded")
            for actor, process in zombies.items()
        )
        self._replace(node)

    def heal(self) -> None:
        """Resume all stopped processes, and wait until all nodes are back."""
        for process in list(self._stopped):
            self._resume(process)
        self._take_replacement()
        self._starting.shutdown()

    def words(self) -> str:
        """Return the counts so far as text."""
        return ", ".join(
            f"{name.replace('_', ' ')} {number}" for name, number in self.counts.items()
        )

    def _fullest(self) -> tuple[RayNode, dict[str, ProcessId]]:
        targets = self._campaign.targets
        running = {
            actor: process
            for actor in targets.actors()
            if (process := targets.actor(actor)) is not None
        }
        placed = [
            {actor: process for actor, process in running.items() if node.hosts(process)}
            for node in self._alive
        ]
        index = max(
            range(len(placed)),
            key=lambda at: (sum(a.startswith("shard-") for a in placed[at]), len(placed[at])),
        )
        return self._alive[index], placed[index]

    def _see_successors(self, actors: dict[str, ProcessId]) -> dict[str, ProcessId]:
        """Wait until Ray has started every actor on another node; return the zombie shards.

        These are the shards that were still alive when their successors were found.
        """
        zombies = {}
        for actor, _ in self._campaign.targets.successors(actors, SUCCESSOR_S_MAX):
            if not is_alive(actors[actor]):
                continue
            if actor.startswith("shard-"):
                zombies[actor] = actors[actor]
                self.counts["zombie_shards"] += 1
            else:
                self.counts["zombie_stores"] += 1
        return zombies

    def _replace(self, node: RayNode) -> None:
        """Resume the raylet, which ends when it learns that its node is dead; start a new node."""
        self._take_replacement()
        self._resume(node.raylet)
        wait_end(node.raylet, _STOPPED_S_MAX)
        self._alive.remove(node)
        self._nodes.end(node)
        self.counts["nodes_lost"] += 1
        self._replacing = self._starting.submit(self._nodes.start, node.ip, (STORE, SHARD))

    def _take_replacement(self) -> None:
        if self._replacing is not None:
            self._alive.append(self._replacing.result())
            self._replacing = None

    def _stop(self, process: ProcessId) -> None:
        if send(process, signal.SIGSTOP):
            self._stopped.append(process)

    def _resume(self, process: ProcessId) -> None:
        if process in self._stopped:
            self._stopped.remove(process)
            send(process, signal.SIGCONT)
