"""The kinds of chaos runs: planned faults, failovers, killed nodes and lost replicas."""

import json
import os
import shutil
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path

from raytx.application.app import load_app
from raytx.deploy.connection.attachment import attach
from raytx.deploy.record import POLL_S
from raytx.errors import ErrorCode, RaytxError, config_error, invalid_input
from raytx.loadgen.chaos.campaign import ROUND_S, CliDeployment, Fault, set_options
from raytx.loadgen.chaos.deploys import Deploys, Releases
from raytx.loadgen.chaos.fault_plan import (
    DATABASE_KINDS,
    DEPLOYS,
    DISK_KINDS,
    LOSS_KINDS,
    PLANNED,
    SERVER_KINDS,
    TOTAL,
    USUAL,
    FaultKind,
    PlannedFault,
    make_plan,
    parse_kinds,
    refuse_file_faults,
)
from raytx.loadgen.chaos.inject import FaultInjector, has_strace
from raytx.loadgen.chaos.lost_writes import LostWrites, PowerCuts, ServerCrashes
from raytx.loadgen.chaos.options import ChaosOptions
from raytx.loadgen.chaos.ray_cluster import MachineCluster
from raytx.loadgen.chaos.recovery_times import OUTCOME_S_MAX, InjectedFault, is_waited_for
from raytx.loadgen.chaos.replica_set import TAKEOVERS, ReplicaSet
from raytx.loadgen.chaos.report import RequiredFaults
from raytx.loadgen.checker.check import Limits
from raytx.loadgen.checker.lost_outcomes import Failover, settle_losses
from raytx.loadgen.clients.history import History
from raytx.loadgen.evidence import Evidence
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.engines import place_at
from raytx.storage.tables import StoreError
from raytx.testing.disk.sync_shim import SyncShim, can_build
from raytx.testing.postgres_server import PostgresServer, url_of_all
from raytx.wire.records import Decided
from raytx.wire.statuses import read_statuses

_SEPARATE = (
    "is a separate run that starts its own servers: drop --data and the options for other faults"
)


class PlannedFaults(Fault):
    """`--minutes`: injects as many planned process and disk faults as fit into the time."""

    KILLS_PER_MINUTE = 15
    DEPLOYMENTS_PER_MINUTE = 0.5
    COMMITS_PER_MINUTE = 1_000
    # The minimum rate of aborts, and of orders that are submitted more than once.
    RARE_PER_MINUTE = 10
    # Ray's name for a call of an actor.
    _PUSH_TASK = "CoreWorkerService.grpc_client.PushTask"
    # A subclass may inject further kinds of fault.
    own_kinds = frozenset[FaultKind]()
    injector_class = FaultInjector

    def __init__(self, options: ChaosOptions) -> None:
        minutes = options.minutes
        kinds = possible_kinds(options, self.own_kinds)
        shards = [f"shard-{index}" for index in range(options.shards)]
        actors = ["log", *load_app(options.app_path).by_service, *shards]
        self._plan = make_plan(options.seed, minutes * 60, actors, kinds)
        super().__init__(options, len(self._plan.steps))
        self.seconds = minutes * 60
        self._losses: LostWrites | None = None
        self._deploys: Deploys | None = None
        self._environment: Mapping[str, str] = os.environ
        commits = few = max(1, round(self.RARE_PER_MINUTE * minutes))
        # When --faults restricts the kinds of fault, the head may be down most of the time, so
        # require less of the run.
        totals = sum(step.kind in TOTAL for step in self._plan.steps)
        self.required = RequiredFaults(deployments=totals // 2)
        if kinds >= USUAL - DISK_KINDS - {*DEPLOYS}:
            commits = round(self.COMMITS_PER_MINUTE * minutes)
            self.required = RequiredFaults(
                round(self.KILLS_PER_MINUTE * minutes), int(self.DEPLOYMENTS_PER_MINUTE * minutes)
            )
        self.limits = Limits(commits_min=commits, aborts_min=few, duplicates_min=few)

    def describe(self) -> str:
        return str(self._plan)

    def environment(self) -> Mapping[str, str]:
        if not (percent := self.options.rpc_percent):
            return self._environment
        failure = {"num_failures": 10**6, "req_failure_prob": percent, "resp_failure_prob": percent}
        return {
            **self._environment,
            "RAY_testing_rpc_failure": json.dumps({self._PUSH_TASK: failure}),
        }

    def deploy(self, data: Path, stack: ExitStack) -> CliDeployment:
        if self.options.postgres:
            server = stack.enter_context(PostgresServer())
            data = _temporary_location([server], self.evidence, stack)
            self._losses = ServerCrashes(server)
        elif LOSS_KINDS.intersection(self._plan.kinds()):
            shim = SyncShim(self.evidence.folder("syncs"))
            self._environment = os.environ | shim.environment(tracks=True)
            self._losses = PowerCuts(shim, data, self.counts)
        app = self.options.app_path
        settings = self.settings()
        releases = None
        if any(kind in self._plan.kinds() for kind in DEPLOYS):
            releases = Releases(self.evidence.folder("releases"), app)
            app = releases.app_path
            self._environment = releases.environment(self._environment)
        deployed = CliDeployment(data, app, settings, environment=self.environment())
        stack.enter_context(deployed)
        if releases is not None:
            self._deploys = stack.enter_context(closing(Deploys(deployed, releases, self.counts)))
        return deployed

    def inject(self, number: int) -> None:
        step = self._plan.steps[number - 1]
        self.campaign.view.begin(number, str(step))
        deploys = self._deploys
        if deploys is not None and step.kind in DEPLOYS:
            deploys.ask(step.kind)
        elif deploys is not None and isinstance(self._losses, PowerCuts):
            self._inject_beside(deploys, step)
        else:
            self._injector.inject(step)

    def _inject_beside(self, deploys: Deploys, step: PlannedFault) -> None:
        """Keep power cuts away from a deploy, whose check would survive with a database open."""
        if step.kind not in LOSS_KINDS:
            self._injector.inject(step)
        elif step.kind is FaultKind.POWER and deploys.running.locked():
            self._injector.inject(replace(step, kind=FaultKind.KILL))
        else:
            with deploys.running:
                self._injector.inject(step)

    def is_over(self) -> bool:
        return time.monotonic() > self.campaign.began_s + self.seconds

    def heal(self) -> None:
        self._injector.heal()
        # Ray keeps dropping calls until it is restarted. Skip the restart if the run has already
        # failed.
        if self.options.rpc_percent and sys.exception() is None:
            load = self.campaign.load
            deployed = self.campaign.deployed
            load.kill()
            deployed.down()
            deployed.environment = load.environment = self._environment
            deployed.up()
            load.start()
        if self._deploys is not None and sys.exception() is None:
            self._deploys.finish()

    def verify(self) -> Iterator[str]:
        if self.options.rpc_percent:
            self.counts["calls_lost"] = sum(
                path.read_text(errors="replace").count('"event":"service_lost"')
                for path in self.campaign.targets.place.path.glob("logs/shard-*.jsonl")
            )
            if not self.counts["calls_lost"]:
                yield "no lost call was noticed"
        if self._deploys is not None:
            yield from self._deploys.problems()
        if self._losses is not None:
            yield from self._losses.problems()
        if self.options.postgres and self.campaign.deployed.place.losses():
            yield "lost commits were reported, although the server lost none that was synced"

    @cached_property
    def _injector(self) -> FaultInjector:
        campaign = self.campaign
        return self.injector_class(
            campaign.targets,
            campaign.load,
            campaign.deployed.up,
            campaign.record,
            self._losses,
            in_blackout=campaign.follower.without_power,
        )


def possible_kinds(
    options: ChaosOptions, own: frozenset[FaultKind] = frozenset()
) -> frozenset[FaultKind]:
    """Return the kinds of fault to plan, or raise if a requested kind is impossible here."""
    named = parse_kinds(options.faults, (PLANNED - DATABASE_KINDS) | own)
    full_disk = {FaultKind.FULL_DISK} if options.disk_mb else set()
    kinds = named or USUAL | full_disk | own
    is_shared = options.postgres or (options.data is not None and place_at(options.data).is_shared)
    if is_shared:
        refuse_file_faults([*(named or ()), *full_disk])
    server_kinds = SERVER_KINDS | {FaultKind.BLACKOUT}
    if options.postgres:
        return named or (kinds - DISK_KINDS) | server_kinds
    if found := sorted(kinds & (server_kinds if is_shared else SERVER_KINDS)):
        raise invalid_input(
            f"faults: {', '.join(found)} would crash PostgreSQL, so the run must start its own "
            "server: give --postgres, and no --data"
        )
    if is_shared:
        return kinds - DISK_KINDS
    if not named and can_build():
        kinds |= LOSS_KINDS - SERVER_KINDS
    if FaultKind.FULL_DISK in kinds and not options.disk_mb:
        message = "full-disk needs a small file system: give --disk-mb 512"
        raise config_error(message)
    if named and kinds & DISK_KINDS and not has_strace():
        message = "strace is not installed: install it, or drop the faults that need it"
        raise config_error(message)
    return kinds if has_strace() else kinds - DISK_KINDS


class Failovers(Fault):
    """`--failovers`: the primary of PostgreSQL crashes in every round.

    In each round, the second server becomes a standby and catches up. Then the primary stops
    replicating for a while and crashes, and the standby is promoted. A synchronous standby must
    lose nothing. A lagging standby loses outcomes, and the deployment must report how many.
    """

    kind = FaultKind.FAILOVER
    # How long commits wait for a synchronous standby before the crash.
    _HELD_MS = (0, 500)
    _OPERATOR_POLL_S = 0.25

    def describe(self) -> str:
        lag_ms = self.options.lag_ms
        kind = f"lags by {lag_ms} ms" if lag_ms else "is synchronous"
        return f"{self.rounds} failovers to a standby that {kind}"

    def deploy(self, data: Path, stack: ExitStack) -> CliDeployment:  # noqa: ARG002 - in PostgreSQL
        self._failovers: list[Failover] = []
        # fsync can be off, because a server's data is never read again after its crash.
        self._primary = stack.enter_context(PostgresServer(fsync="off", wal_keep_size="128MB"))
        self._standby = stack.enter_context(PostgresServer(empty=True))
        location = _temporary_location([self._primary, self._standby], self.evidence, stack)
        deployed = CliDeployment(location, self.options.app_path, self.settings())
        stack.enter_context(deployed)
        if self.options.lag_ms:
            done = threading.Event()
            pool = stack.enter_context(ThreadPoolExecutor(1))
            stack.callback(pool.submit(self._cancel_parked, deployed, done).result)
            stack.callback(done.set)
        return deployed

    def inject(self, number: int) -> None:
        primary = self._primary
        standby = self._standby
        lag_ms = self.options.lag_ms
        self.campaign.view.begin(number, "the primary crashes, and its standby is promoted")
        standby.follow(primary, synchronous=not lag_ms)
        safe_ms = time.time_ns() // 1_000_000
        standby.catch_up(primary)
        primary.hold_replication()
        time.sleep((lag_ms or self.draw.randint(*self._HELD_MS)) / 1_000)
        primary.stop()
        self._failovers.append(Failover(safe_ms, time.time_ns() // 1_000_000))
        fault = InjectedFault(number, FaultKind.FAILOVER, "database", time.monotonic_ns())
        self.campaign.record(fault)
        standby.promote()
        self.campaign.await_recoveries([fault])
        self._primary = standby
        self._standby = primary

    def amend(self, history: History) -> None:
        place = self.campaign.deployed.place
        if self.options.lag_ms:
            # The snapshots may have read commits that the failover later lost.
            history.snapshots.clear()
            history.signals.clear()
        with closing(LogReader(place.read_log())) as log:
            decided_ms = {
                stored.record.transaction: stored.at_ms
                for stored in log.records()
                if isinstance(stored.record, Decided)
            }
        self._compared = settle_losses(history, decided_ms, self._failovers, place.losses())

    def verify(self) -> Iterator[str]:
        for number, (lost, reported, problem) in enumerate(self._compared, 1):
            line = f"failover {number}: callers lost {lost} outcomes, but {reported} were reported"
            self.campaign.view.say(line)
            if problem:
                yield f"failover {number}: {problem}"
        self.counts["outcomes_lost"] = lost = sum(comparison.lost for comparison in self._compared)
        self.counts["decisions_reported_lost"] = sum(
            comparison.reported for comparison in self._compared
        )
        if self.options.lag_ms and not lost:
            yield "no outcome was lost, so the run proves nothing: raise --lag-ms"
        if not self.options.lag_ms and (lost or self.campaign.deployed.place.losses()):
            yield "commits were lost although the standby was synchronous"

    def _cancel_parked(self, deployed: CliDeployment, done: threading.Event) -> None:
        """Cancel transactions that a failover parked, since the load awaits their outcomes."""
        code = ErrorCode.FAILOVER
        while not done.wait(self._OPERATOR_POLL_S):
            # The database is unavailable during a failover.
            with suppress(RaytxError, StoreError):
                with closing(LogReader(deployed.place.read_log())) as log:
                    parked = log.find(TransactionQuery(parked=True, code=code, limit=1))
                if parked:
                    deployed.raytx("cancel", "--parked", "--code", code, "--yes", "--who", "chaos")


class KilledNodes(Fault):
    """`--nodes`: whole nodes of a Ray cluster are killed, including the head.

    Each node is a simulated machine, and two of the nodes run a supervisor. PostgreSQL and the load
    run outside all nodes, and the load is never restarted. As in Kubernetes, a killed node starts
    again at the same address with an empty disk. The GCS has no persistent storage.
    """

    kind = FaultKind.NODE
    # The kinds of node, in the order in which they are killed.
    WORKER = "worker node"
    SUPERVISOR = "supervisor's node"
    HEAD = "head node"
    KINDS = (WORKER, SUPERVISOR, HEAD)
    SUPERVISORS = 2

    def describe(self) -> str:
        return f"{self.rounds} kills among {self.options.nodes} nodes, one every {ROUND_S:.0f} s"

    def deploy(self, data: Path, stack: ExitStack) -> CliDeployment:  # noqa: ARG002 - in PostgreSQL
        options = self.options
        assert options.nodes is not None
        location = _temporary_location(
            [stack.enter_context(PostgresServer())], self.evidence, stack
        )
        self._cluster = cluster = stack.enter_context(MachineCluster(options.nodes))
        self._deploy = partial(
            CliDeployment, location, options.app_path, self.settings(), address=cluster.address
        )
        for ip in cluster.workers:
            self._supervise(ip)
        self._deployment = attach(location)
        return self._deploy()

    def inject(self, number: int) -> None:
        campaign = self.campaign
        kind = self.KINDS[(number - 1) % len(self.KINDS)]
        ip, actors = self._choose(kind)
        for process in self._cluster.nodes[ip].processes():
            campaign.measure_memory(ip, process.pid)
        self.counts["actors_killed"] += len(actors)
        campaign.view.begin(number, f"the {kind} is killed")
        campaign.view.say(f"killing {ip}, the {kind}, with {', '.join(actors) or 'no actor'}")
        is_idle = kind != self.HEAD and not any(map(is_waited_for, actors))
        name = f"{kind} that no order needs" if is_idle else kind
        fault = InjectedFault(number, FaultKind.NODE, name, time.monotonic_ns())
        self._cluster.kill(ip)
        dead_ns = time.monotonic_ns()
        campaign.record(fault)
        with ThreadPoolExecutor(1) as starting:
            restarted = starting.submit(self._restart, ip)
            # The old run may keep serving for a while without its head. Wait until it stops,
            # because its answers do not prove a recovery.
            until_s = time.monotonic() + OUTCOME_S_MAX
            while kind == self.HEAD and self._deployment.serves() and time.monotonic() < until_s:
                time.sleep(POLL_S)
            if (took_ms := campaign.recovery_ms(dead_ns)) is not None:
                fault.took_ms = took_ms + (dead_ns - fault.at_ns) / 1e6
            campaign.record(fault)
            restarted.result()
        # The load runs until the next kill is due.
        time.sleep(max(campaign.began_s + number * ROUND_S - time.monotonic(), 0))

    def verify(self) -> Iterator[str]:
        if (killed := self.counts["actors_killed"]) < self.rounds:
            yield f"the killed nodes had only {killed} actors"

    def _choose(self, kind: str) -> tuple[str, list[str]]:
        actors: dict[str, list[str]] = defaultdict(list)
        for status in read_statuses(self._deployment.statuses()):
            actors[status.node or ""].append(status.name.removeprefix("service-"))
        supervisor = self._deployment.record.host
        others = (ip for ip in self._cluster.workers if ip != supervisor)
        fullest = max(others, key=lambda ip: len(actors[ip]))
        nodes = {self.WORKER: fullest, self.SUPERVISOR: supervisor, self.HEAD: self._cluster.head}
        return nodes[kind], actors[nodes[kind]]

    def _restart(self, ip: str) -> None:
        self._cluster.boot(ip)
        self._supervise(ip)

    def _supervise(self, ip: str) -> None:
        cluster = self._cluster
        if ip in cluster.workers[: self.SUPERVISORS]:
            command = cluster.machines[ip].command()
            self._deploy(environment=cluster.environment, command=command).up()


def _temporary_location(
    servers: Sequence[PostgresServer], evidence: Evidence, stack: ExitStack
) -> Path:
    """Return the local directory of a temporary database, which `stack` removes afterwards."""
    path = place_at(url_of_all(*servers)).path
    stack.callback(shutil.rmtree, path, ignore_errors=True)
    stack.callback(evidence.rescue, path, "data")
    for number, server in enumerate(servers, 1):
        stack.callback(evidence.rescue, server.directory, f"postgres-{number}")
        # Callbacks run in reverse, so the server stops before its files are copied.
        stack.callback(server.stop)
    return path


class LostReplicas(Fault):
    """`--replicas`: the active replica is killed, frozen, cut off and redeployed, in turn.

    PostgreSQL and the load run outside all replicas, and the load is never restarted. A replica
    that was frozen or cut off comes back beside its successor, and must then exit by itself.
    """

    def __init__(self, options: ChaosOptions) -> None:
        super().__init__(options, max(round(options.minutes * 60 / ROUND_S), len(TAKEOVERS)))
        self.required = RequiredFaults(others=dict.fromkeys(TAKEOVERS, 1))

    def describe(self) -> str:
        return f"{self.rounds} takeovers among {self.options.replicas} instances"

    def deploy(self, data: Path, stack: ExitStack) -> CliDeployment:  # noqa: ARG002 - in PostgreSQL
        options = self.options
        settings = self.settings()
        assert options.replicas is not None
        server = stack.enter_context(PostgresServer(max_connections="300"))
        location = _temporary_location([server], self.evidence, stack)
        folder = self.evidence.folder("replicas")
        self._replicas = stack.enter_context(
            ReplicaSet(server.url, options.app_path, folder, set_options(settings), [server])
        )
        self._replicas.add(options.replicas)
        return CliDeployment(location, options.app_path, settings)

    def inject(self, number: int) -> None:
        campaign = self.campaign
        kind = TAKEOVERS[(number - 1) % len(TAKEOVERS)]
        campaign.view.begin(number, f"the active instance is lost: {kind}")
        for process in self._replicas.active().processes():
            campaign.measure_memory("replica", process.pid)
        with self._replicas.takeover(kind) as at_ns:
            fault = InjectedFault(number, kind, "active replica", at_ns)
            campaign.record(fault)
            # The answers of the old replica prove no recovery.
            now_ns = time.monotonic_ns()
            if (took_ms := campaign.recovery_ms(now_ns)) is not None:
                fault.took_ms = took_ms + (now_ns - at_ns) / 1e6
            campaign.record(fault)
        due_s = campaign.began_s + number * self.options.minutes * 60 / self.rounds
        time.sleep(max(due_s - time.monotonic(), 0))

    def verify(self) -> Iterator[str]:
        yield from self._replicas.problems_after_down()


def choose_fault(
    options: ChaosOptions,
    planned: type[PlannedFaults] = PlannedFaults,
    nodes: type[KilledNodes] = KilledNodes,
    replicas: type[LostReplicas] = LostReplicas,
) -> Fault:
    """Return the kind of run that the options select; raise E_INVALID_INPUT if options conflict."""
    if conflict := _conflict(options):
        raise invalid_input(conflict)
    if options.failovers:
        return Failovers(options, options.failovers)
    if options.nodes:
        return nodes(options, max(round(options.minutes * 60 / ROUND_S), 1))
    return replicas(options) if options.replicas else planned(options)


def _conflict(options: ChaosOptions) -> str:
    planned = options.faults or options.disk_mb or options.rpc_percent or options.postgres
    separate = [name for name in ("replicas", "nodes", "failovers") if getattr(options, name)]
    if options.lag_ms and not options.failovers:
        return "--lag-ms needs --failovers"
    if separate and (len(separate) > 1 or options.data or planned):
        return f"--{separate[0]} {_SEPARATE}"
    if options.postgres and (options.data or options.disk_mb):
        return "--postgres starts its own server: drop --data and --disk-mb"
    return ""
