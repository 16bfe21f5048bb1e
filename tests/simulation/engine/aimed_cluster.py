"""Adds the engine's probes, operators, calm phase and restore to each random schedule."""

from __future__ import annotations

from functools import partial
from itertools import chain
from typing import cast, override

from raytx.rpc.bundling import LONG_POLL_S
from raytx.testing.simulation.callers.operator import LATER_MS
from raytx.testing.simulation.callers.waits import cancel_endless_flows
from raytx.testing.simulation.clusters.cluster import RESTART_MS, SimulatedCluster
from raytx.testing.simulation.fault_options import Options
from raytx.testing.simulation.layers import layer
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.process import NetworkMessage, SimulatedProcess
from raytx.testing.simulation.processes.shard import SimulatedShard
from raytx.testing.simulation.schedule import heal, plan_faults, run_overtime, settle
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.testing.simulation.stores.storage import InitialState
from raytx.testing.simulation.workload import Workload
from simulation.engine.checks.bystanders import harmed
from simulation.engine.layered import AimedCluster
from simulation.engine.layered import Workload as CheckedWorkload
from simulation.engine.observers.calm_phase import SILENCE_MS_MAX, CalmPhase
from simulation.engine.observers.probes import Probes, locks_of
from simulation.engine.observers.situations import Situation
from simulation.engine.operations.erasing_operator import ErasingOperator
from simulation.engine.operations.readers import plan_readers
from simulation.engine.operations.redrives import RedrivingOperator
from simulation.engine.operations.restore import BackupAndRestore

# This idle time exceeds the time for which a server keeps a call that the caller has abandoned.
IDLE_MS = round(LONG_POLL_S * 1_000) + 2_000


@layer
class ProbedCluster(AimedCluster):
    def __init__(self, initial: InitialState, options: Options, rng: SeededRandom) -> None:
        super().__init__(initial, options, rng)
        self._probes = Probes(self)

    @override
    def add_operators(self, workload: Workload) -> None:
        if self.stores.log_journal is None and self.options.erasures:
            ErasingOperator(self)
        plan_readers(self)
        if self.options.redrive:
            RedrivingOperator(self)
        self._backup = BackupAndRestore(self, workload)
        cast(CheckedWorkload, workload).watch(self)

    @override
    def begin_calm(self, workload: Workload) -> bool:
        """Let the cluster become idle, and then count its messages."""
        options = self.options
        policies = [
            policy
            for step in workload.flow.steps
            for policy in (step.prepare_retry, step.finish_retry)
        ]
        if any(policy.attempt_timeout_ms <= SILENCE_MS_MAX for policy in policies):
            return False
        for zombie in list(self.zombies.values()):
            self.crash(zombie)
        # Meanwhile, late messages arrive, pauses end and a short retention period passes.
        idle_ms = options.late_ms + IDLE_MS + (2 * LATER_MS if options.acts else 0)
        self.run_until(self.now_ms + idle_ms)
        if _has_missed_outcomes(self):
            self.crash(self.client)
            self.run_until(self.now_ms + RESTART_MS[0])
        self.note("calm", f"{options.calm} transactions")
        self.calm = CalmPhase(
            lambda: self.now_ms,
            partial(self.violation, Guarantee.EFFICIENT),
            locks=bool(self.app.serializable),
        )
        return True

    @override
    def finish(self, workload: Workload) -> None:
        aborts = (
            f"{txn}: {decided.code}: {decided.message}" for txn, decided in self.decisions.items()
        )
        for text in cast(CheckedWorkload, workload).wrong_errors(chain(self.mistakes, aborts)):
            self.violation(Guarantee.SERIALIZABLE, text)
        orders = [stored.begun for stored in self.ended.values()]
        bystanders = cast(CheckedWorkload, workload).bystanders(self.options, orders)
        for text in harmed(self, bystanders):
            self.violation(Guarantee.SPARED, text)
        self._backup.restore(partial(_run_restored, workload))

    @override
    def arriving(self, process: SimulatedProcess, message: NetworkMessage) -> None:
        self._probes.arriving(process, message)

    @override
    def send(self, message: NetworkMessage) -> None:
        if message.call.method == "erase" and message.body == b"":
            self._check_erased(message)
        super().send(message)

    @override
    def reach(self, situation: Situation) -> None:
        super().reach(situation)
        if self.faulty:
            self.moments[situation].append(self.now_ms)
            if self._is_struck(situation.value):
                self._strike(situation.value, self._scheduler.running)

    def _check_erased(self, answer: NetworkMessage) -> None:
        locks = locks_of(answer.source)
        if not locks:
            return
        for step in self.erasures.remains_in_memory(answer.call, locks):
            text = f"{answer.source.role} keeps the vote of {step} in memory after its erasure"
            self.violation(Guarantee.INTACT, text)


def _run_restored(workload: Workload, cluster: SimulatedCluster) -> None:
    """Finish the work that is open in a backup. The faults begin with the first start."""
    cluster.faulty = True
    cluster.watched = cluster.options.crash > 0
    cluster.start_all()
    cast(CheckedWorkload, workload).watch(cluster)
    cancel_endless_flows(cluster)
    plan_faults(cluster, workload)
    run_overtime(cluster)
    heal(cluster)
    settle(cluster)


def _has_missed_outcomes(cluster: SimulatedCluster) -> bool:
    """Whether a shard has produced more outcomes for the client than the client has counted.

    Lost or late messages, zombies and reloads can all make a client miss outcomes. The next
    exchanges then legitimately repeat requests or outcomes.
    """
    client = cluster.client
    for index, caller in enumerate(client.connection._clients):
        shard = cluster.roles.get(f"shard-{index}")
        if isinstance(shard, SimulatedShard):
            server = shard.actor._clients
            tally = caller._tally
            is_same = tally.session_id == server.session_id(client.name)
            peer = server._peers.get(client.name)
            if peer and peer.sent + len(peer.ready) > (tally.received if is_same else 0):
                return True
    return False
