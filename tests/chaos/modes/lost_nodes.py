"""The chaos runs in which Ray loses a node whose actors keep running."""

import os
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import override

import ray.util

from chaos.modes.network import Drop, Network
from raytx.loadgen.chaos.campaign import CliDeployment, Fault
from raytx.loadgen.chaos.fault_plan import FaultKind
from raytx.loadgen.chaos.find_processes import send
from raytx.loadgen.chaos.ray_cluster import SHARD, STORE, RayCluster, RayNode
from raytx.loadgen.chaos.recovery_times import InjectedFault, is_waited_for
from raytx.storage.processes import ProcessId, is_alive, wait_for_exit


class _LostNodes(Fault):
    """A run in which Ray loses contact with a node whose actors keep running."""

    _SUCCESSOR_S_MAX = 60.0
    _cluster: RayCluster

    def _deploy(self, data: Path, command: Sequence[str] = ()) -> CliDeployment:
        return CliDeployment(
            data,
            self.options.app_path,
            self.settings(store_resource=STORE, shard_resource=SHARD),
            address=self._cluster.address,
            environment=self._cluster.environment,
            command=command,
        )

    def _fullest(self, nodes: Sequence[RayNode]) -> tuple[RayNode, dict[str, ProcessId]]:
        """Return the node with the most shards, and the actors on that node.

        On a tie, the node with the most actors is chosen.
        """
        running = self.campaign.targets.running()
        placed = [
            (node, {actor: process for actor, process in running.items() if node.hosts(process)})
            for node in nodes
        ]
        return max(
            placed, key=lambda placement: (sum(map(_is_shard, placement[1])), len(placement[1]))
        )

    def _await_successors(self, actors: Mapping[str, ProcessId]) -> list[str]:
        """Wait until Ray has restarted the actors elsewhere; return the actors that ran twice."""
        successors = self.campaign.targets.successors(actors, self._SUCCESSOR_S_MAX)
        return [actor for actor, _ in successors if is_alive(actors[actor])]

    def _say_counts(self) -> None:
        counts = (f"{name.replace('_', ' ')} {number}" for name, number in self.counts.items())
        self.campaign.view.say(", ".join(counts))


class Zombies(_LostNodes):
    """`--zombies`: the busiest node's raylet is stopped, so that Ray declares the node dead.

    Ray starts the node's actors elsewhere while the old processes are still running. The new log
    and services terminate their predecessors when they take over the databases, but the old shards
    remain as zombies. In every other round the old shards are stopped too. They resume once their
    successors are serving, and send their pending messages. Finally the raylet resumes, learns that
    its node is dead, and is replaced.
    """

    kind = FaultKind.ZOMBIE
    _ADDRESSES = ("127.0.0.2", "127.0.0.3", "127.0.0.4")
    # How long a zombie may send messages while its successor serves.
    _ZOMBIE_MS = (500, 2_500)
    _EXIT_S_MAX = 20.0

    @override
    def describe(self) -> str:
        return f"{self.rounds} nodes lost while their actors keep running"

    @override
    def deploy(self, data: Path, stack: ExitStack) -> CliDeployment:
        self.counts.update(
            zombie_shards=0, zombie_stores=0, zombies_left_by_themselves=0, nodes_lost=0
        )
        self._stopped: list[ProcessId] = []
        self._replacing: Future[RayNode] | None = None
        self._cluster = stack.enter_context(RayCluster())
        self._starting = stack.enter_context(ThreadPoolExecutor(1))
        # Start a node for the drivers, because Ray finds a driver's node by the machine's address.
        self._cluster.start(ray.util.get_node_ip_address())
        self._alive = [self._cluster.start(ip, (STORE, SHARD)) for ip in self._ADDRESSES]
        return stack.enter_context(self._deploy(data))

    @override
    def inject(self, number: int) -> None:
        campaign = self.campaign
        counts = self.counts
        campaign.view.begin(number, "a node is lost, and its actors keep running")
        node, actors = self._fullest(self._alive)
        at_ns = time.monotonic_ns()
        frozen = [actors[actor] for actor in actors if _is_shard(actor) and number % 2 == 0]
        self._stopped = [node.raylet, *frozen]
        for process in self._stopped:
            send(process, signal.SIGSTOP)
        faults = [
            InjectedFault(number, FaultKind.ZOMBIE, actor, at_ns, waited=is_waited_for(actor))
            for actor in actors
        ]
        campaign.record(*faults)
        zombies = self._await_successors(actors)
        campaign.await_recoveries(faults)
        for process in frozen:
            send(process, signal.SIGCONT)
        time.sleep(self.draw.randint(*self._ZOMBIE_MS) / 1_000)
        for actor in zombies:
            counts["zombie_shards" if _is_shard(actor) else "zombie_stores"] += 1
            if _is_shard(actor) and campaign.targets.has_logged(actor, actors[actor], "superseded"):
                counts["zombies_left_by_themselves"] += 1
        self.heal()
        wait_for_exit(node.raylet, self._EXIT_S_MAX)
        self._alive.remove(node)
        self._cluster.end(node.ip)
        counts["nodes_lost"] += 1
        self._replacing = self._starting.submit(self._cluster.start, node.ip, (STORE, SHARD))
        self._say_counts()

    @override
    def heal(self) -> None:
        try:
            if self._replacing is not None:
                self._alive.append(self._replacing.result())
        finally:
            self._replacing = None
            while self._stopped:
                send(self._stopped.pop(), signal.SIGCONT)

    @override
    def verify(self) -> Iterator[str]:
        if (zombies := self.counts["zombie_shards"]) < self.rounds:
            yield f"only {zombies} shards kept running while a successor served"


class Partitions(_LostNodes):
    """`--partitions`: the node with the most shards is cut off, in one direction or both.

    Each node has a network namespace. The head runs the log, services, supervisor and driver, and
    the shards run on two other nodes. Ray does not notice a short partition, so calls hang. During
    a long partition, Ray declares the node dead and starts its shards on the other node. When
    packets flow again, the old shards compete with their successors.
    """

    kind = FaultKind.PARTITION
    _HOLD_MS = (300, 1_500)
    # How long a node that Ray has declared dead may take to exit once it is reachable again.
    _EXIT_S_MAX = 10.0
    # The namespaces of the nodes.
    _HEAD = 0
    _OTHERS = (1, 2)

    @override
    def describe(self) -> str:
        return f"{self.rounds} partitions: {', '.join(Drop)}, short and long"

    @override
    def deploy(self, data: Path, stack: ExitStack) -> CliDeployment:
        self.counts.update(cuts=0, nodes_given_up=0, zombie_shards=0)
        name = f"rtx{os.getpid() % 10_000}"
        self._network = stack.enter_context(Network(name, 1 + len(self._OTHERS)))
        self._cluster = stack.enter_context(RayCluster())
        for index in (self._HEAD, *self._OTHERS):
            self._start(index)
        return stack.enter_context(self._deploy(data, self._network.command(self._HEAD)))

    @override
    def inject(self, number: int) -> None:
        drop = list(Drop)[number % len(Drop)]
        is_long = number % 2 == 0
        self.campaign.view.begin(number, f"packets dropped: {drop}")
        indexes = {self._network.ip(index): index for index in self._OTHERS}
        node, shards = self._fullest([self._cluster.nodes[ip] for ip in indexes])
        self._network.drop(indexes[node.ip], drop)
        at_ns = time.monotonic_ns()
        faults = [InjectedFault(number, FaultKind.PARTITION, actor, at_ns) for actor in shards]
        self.campaign.record(*faults)
        self.counts["cuts"] += 1
        if is_long:
            self.counts["zombie_shards"] += len(self._await_successors(shards))
        time.sleep(self.draw.randint(*self._HOLD_MS) / 1_000)
        self.heal()
        for fault in faults:
            # The recovery time counts from here, because the shard was unreachable until now.
            fault.at_ns = time.monotonic_ns()
        self.campaign.await_recoveries(faults)
        if is_long and wait_for_exit(node.raylet, self._EXIT_S_MAX):
            self.counts["nodes_given_up"] += 1
            self._cluster.end(node.ip)
            self._start(indexes[node.ip])
        self._say_counts()

    @override
    def heal(self) -> None:
        for index in self._OTHERS:
            self._network.restore(index)

    @override
    def verify(self) -> Iterator[str]:
        if not self.counts["zombie_shards"] and self.rounds > 1:
            yield "no partitioned shard kept running while a successor served"

    def _start(self, index: int) -> None:
        resource = STORE if index == self._HEAD else SHARD
        self._cluster.start(self._network.ip(index), [resource], self._network.command(index))


def _is_shard(actor: str) -> bool:
    return actor.startswith("shard-")
