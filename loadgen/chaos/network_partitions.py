"""`raytx chaos --partitions`: nodes in network namespaces are partitioned under load.

The head with log, services, supervisor and driver is one node; the shards run on two others. In
each round the node with the most shards is partitioned, one way or both ways: shortly, so that Ray
notices nothing and calls hang, or so long that Ray gives the node up and starts its shards on the
other one. Then packets flow again, and the old shards reach their successors.
"""

from __future__ import annotations

import os
import random
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from rich.console import Console

from raytx.loadgen.chaos.campaign import Campaign, CliDeployment, RoundOptions, run_directories
from raytx.loadgen.chaos.disk_faults import wait_end
from raytx.loadgen.chaos.fault_plan import Kind
from raytx.loadgen.chaos.inject import InjectedFault, await_recoveries
from raytx.loadgen.chaos.namespaces import Drop, Network, network
from raytx.loadgen.chaos.planned_faults import announce, settings_of
from raytx.loadgen.chaos.ray_cluster import SHARD, STORE, Nodes, RayNode
from raytx.loadgen.chaos.report import ChaosReport, ChaosView, RequiredFaults
from raytx.loadgen.checker.thresholds import Limits
from raytx.orchestrator.storage.processes import ProcessId, is_alive

_HOLD_MS = (300, 1_500)
_SUCCESSOR_S_MAX = 60.0
# How long a node that Ray has given up may take to end once it is reachable
_GIVEN_UP_S = 10.0
# Namespaces of the head and of the other nodes
HEAD, OTHERS = 0, (1, 2)


class PartitionOptions(RoundOptions):
    """Options of a run; a round is one partition: each direction in turn, short and long."""

    def flags(self) -> dict[str, object]:
        """Return the flags of this kind of run."""
        return {"--partitions": self.rounds}


def run_partitions(options: PartitionOptions, console: Console) -> ChaosReport:
    """Run everything; all processes that it started are ended in any case.

    Args:
        options: options of the run.
        console: shows progress; one that writes to stderr.

    Raises:
        DefiniteError: E_CONFIG when no namespaces can be made; E_DATA_DIR_IN_USE...: no fault was
            injected.
        IndefiniteError: E_UNREACHABLE: a node, the deployment or the load did not start.
    """
    announce(
        options.seed,
        f"{options.rounds} partitions: {', '.join(Drop)}, short and long",
        options.replay(),
        console,
    )
    with (
        run_directories(options) as (data, histories),
        _cluster() as (nodes, net, others),
        ExitStack() as stack,
    ):
        settings = settings_of(
            options.seed,
            shards=options.shards,
            transport=options.transport,
            store_resource=STORE,
            shard_resource=SHARD,
        )
        around = net.command(HEAD)
        deployed = CliDeployment(
            data,
            options.app,
            settings,
            address=nodes.gcs,
            environment=nodes.environment,
            command=around,
        )
        stack.callback(deployed.down)
        deployed.up()
        campaign = Campaign(
            options, deployed, histories, environment=nodes.environment, command=around
        )
        stack.callback(campaign.close)
        campaign.start()
        return _partition_nodes(
            options,
            campaign,
            NodePartitions(campaign, nodes, net, others, random.Random(options.seed)),
            console,
        )


@contextmanager
def _cluster() -> Iterator[tuple[Nodes, Network, dict[int, RayNode]]]:
    """Start a head and two other nodes, each in a namespace of its own.

    Yields:
        The nodes, the network, and the nodes other than the head by namespace.
    """
    with ExitStack() as stack:
        net = stack.enter_context(network(f"rtx{os.getpid() % 10_000}", 1 + len(OTHERS)))
        directory = stack.enter_context(
            tempfile.TemporaryDirectory(prefix="raytx-n", ignore_cleanup_errors=True)
        )
        nodes = Nodes(Path(directory))
        stack.callback(nodes.close)
        nodes.start(net.ip(HEAD), (STORE,), net.command(HEAD))
        yield (
            nodes,
            net,
            {index: nodes.start(net.ip(index), (SHARD,), net.command(index)) for index in OTHERS},
        )


def _partition_nodes(
    options: PartitionOptions, campaign: Campaign, partitions: NodePartitions, console: Console
) -> ChaosReport:
    with ChaosView(console, options.rounds, campaign.load) as view:

        def on_fault(fault: InjectedFault) -> None:
            view.tell(fault)
            campaign.note(fault)

        try:
            for number in range(1, options.rounds + 1):
                campaign.measure()
                drop, long = list(Drop)[number % len(Drop)], number % 2 == 0
                view.begin(number, f"packets dropped: {drop}")
                partitions.drop(number, drop, on_fault, long=long)
                view.say(partitions.words())
        finally:
            partitions.heal()
        view.say("healed: waiting until every transaction has ended, then checking")
        few = max(1, options.rounds)
        result = campaign.finish(Limits(commits_min=20 * few, aborts_min=few, duplicates_min=few))
    result.counts |= partitions.counts
    if not partitions.counts["zombie_shards"] and options.rounds > 1:
        result.failures.append("no partitioned shard kept running while a successor served")
    return ChaosReport.of(
        campaign.load,
        result,
        seed=options.seed,
        replay=options.replay(),
        planned=options.rounds,
        done=options.rounds,
        faults=partitions.faults,
        required=RequiredFaults(others={Kind.PARTITION: options.rounds}),
    )


class NodePartitions:
    """Partitions nodes one after the other, and replaces those that end of it.

    Args:
        campaign: the load and its history.
        nodes: the nodes of the cluster.
        net: the namespaces.
        others: the nodes with shards, by namespace.
        draw: draws times.
    """

    def __init__(
        self,
        campaign: Campaign,
        nodes: Nodes,
        net: Network,
        others: dict[int, RayNode],
        draw: random.Random,
    ) -> None:
        self._campaign, self._nodes, self._net, self._others, self._draw = (
            campaign,
            nodes,
            net,
            others,
            draw,
        )
        # Never set, only waited for
        self._hold = threading.Event()
        self.faults: list[InjectedFault] = []
        self.counts = {"cuts": 0, "nodes_given_up": 0, "zombie_shards": 0}

    def drop(
        self, number: int, drop: Drop, on_fault: Callable[[InjectedFault], None], *, long: bool
    ) -> None:
        """Partition the node with the most shards for a while.

        Args:
            number: number of the round.
            drop: which packets are dropped.
            on_fault: called with every fault, and again when its actor has served after the
                partition.
            long: whether it lasts until Ray gives the node up.
        """
        index, shards = self._fullest()
        self._net.drop(index, drop)
        faults = [
            InjectedFault(number, Kind.PARTITION, actor, time.monotonic_ns()) for actor in shards
        ]
        self.faults += faults
        self.counts["cuts"] += 1
        for fault in faults:
            on_fault(fault)
        if long:
            self._await_successors(shards)
        self._hold.wait(self._draw.randint(*_HOLD_MS) / 1_000)
        self._net.restore(index)
        for fault in faults:
            # The recovery time counts from here: before, the shard could not be reached
            fault.at_ns = time.monotonic_ns()
        await_recoveries(self._campaign.load, faults, on_fault)
        if long and wait_end(self._others[index].raylet, _GIVEN_UP_S):
            self.counts["nodes_given_up"] += 1
            self._nodes.end(self._others[index])
            self._others[index] = self._nodes.start(
                self._net.ip(index), (SHARD,), self._net.command(index)
            )

    def heal(self) -> None:
        """Forward all packets."""
        for index in OTHERS:
            self._net.restore(index)

    def words(self) -> str:
        """Return the counts so far as text."""
        return ", ".join(
            f"{name.replace('_', ' ')} {number}" for name, number in self.counts.items()
        )

    def _fullest(self) -> tuple[int, dict[str, ProcessId]]:
        targets = self._campaign.targets
        shards = [actor for actor in targets.actors() if actor.startswith("shard-")]
        running = {
            actor: process for actor in shards if (process := targets.actor(actor)) is not None
        }
        placed = {
            index: {actor: process for actor, process in running.items() if node.hosts(process)}
            for index, node in self._others.items()
        }
        index = max(placed, key=lambda at: len(placed[at]))
        return index, placed[index]

    def _await_successors(self, shards: dict[str, ProcessId]) -> None:
        """Wait until Ray has started successors on another node.

        Counts the partitioned shards that are still running then.
        """
        for actor, _ in self._campaign.targets.successors(shards, _SUCCESSOR_S_MAX):
            self.counts["zombie_shards"] += is_alive(shards[actor])
