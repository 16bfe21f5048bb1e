"""The runner of `raytx chaos`: deploy, place orders, inject faults, heal them, check everything."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Self

import psutil
from rich.console import Console

from raytx.actors.service import Service
from raytx.admin.audit.auditor import audit
from raytx.application.app import App, load_app
from raytx.definitions.settings import Settings, make_settings
from raytx.errors import unreachable_error
from raytx.loadgen.chaos.chaos_workload import APPENDS, WAIT_MS, LoadOptions
from raytx.loadgen.chaos.fault_plan import FaultKind
from raytx.loadgen.chaos.find_processes import Targets, require_unused
from raytx.loadgen.chaos.follower import FeedFollower
from raytx.loadgen.chaos.inject import small_disk
from raytx.loadgen.chaos.load_process import LoadProcess
from raytx.loadgen.chaos.options import ChaosOptions
from raytx.loadgen.chaos.recovery_times import (
    OUTCOME_S_MAX,
    InjectedFault,
    await_recoveries,
    is_waited_for,
)
from raytx.loadgen.chaos.report import TERMINAL_S_MAX, ChaosReport, ChaosView, RequiredFaults
from raytx.loadgen.checker.check import HEALED, MEASURED, RECOVERED, Limits, check
from raytx.loadgen.clients.history import History, HistoryWriter, read_history
from raytx.loadgen.evidence import Evidence
from raytx.loadgen.workloads.apps import APPEND, MIXED
from raytx.loadgen.workloads.workload import new_run
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.patience import slowdown
from raytx.storage.engines import place_at

# Approximate duration of a round in which a node or a database fails.
ROUND_S = 30.0
# This exceeds any achievable rate, so the run never runs out of orders.
ORDERS_PER_S = 3_000
DRAIN_S_MAX = 60.0
END_WAIT_S_MAX = 120.0
POLL_S = 0.02
# The memory limit for each process of the deployment.
RSS_MB_MAX = 1_024
# The report shows these counts from the history check.
SHOWN = (
    *("serial_transactions", "serial_refusals", "serial_snapshots", "list_transactions"),
    *("events_accepted", "events_too_late", "woken_by_event", "woken_without_event"),
)
# Keep the services' simulated failures rare, so that the injected faults dominate.
SIMULATED: Mapping[str, Mapping[str, float]] = {
    "payment": {"decline": 0.02, "lose_reply": 0.002},
    "inventory": {"transient": 0.002},
    "shipping": {"lose_reply": 0.002, "transient": 0.002},
}


class Fault(ABC):
    """One kind of chaos run, which injects a fault in each of its rounds."""

    # Set by the runner before `deploy`.
    evidence: Evidence
    # Set by the runner before the first round.
    campaign: Campaign
    # If set, every round must have injected a fault of this kind.
    kind: FaultKind | None = None
    # The class that makes the list appends, and whether the app can answer a snapshot.
    appends = APPENDS
    takes_snapshots = True

    def __init__(self, options: ChaosOptions, rounds: int) -> None:
        self.options = options
        self.rounds = rounds
        self.seconds = rounds * ROUND_S
        self.counts: Counter[str] = Counter()
        self.required = RequiredFaults(others={self.kind: rounds} if self.kind else {})
        # Taken before the deployment starts, so that only other programs extend a time limit.
        self.slowdown = slowdown()
        self.draw = random.Random(options.seed)
        # A run that stays below these minimum counts proves nothing.
        self.limits = Limits(commits_min=20 * rounds, aborts_min=rounds, duplicates_min=rounds)

    def settings(self, **more: object) -> Settings:
        options = self.options
        services = load_app(self.options.app_path).by_service
        simulated = {
            name: {"seed": options.seed, **values}
            for name, values in SIMULATED.items()
            if name in services
        }
        chosen = {"shards": options.shards, "transport": options.transport}
        return make_settings(faults=simulated, **chosen, **more)

    @abstractmethod
    def describe(self) -> str:
        """Return a summary of the faults, which is printed before the run starts."""

    @abstractmethod
    def deploy(self, data: Path, stack: ExitStack) -> CliDeployment:
        """Start the servers and a deployment on them.

        `stack` stops the servers and the deployment after the run.
        """

    @abstractmethod
    def inject(self, number: int) -> None:
        """Run one round, counted from 1, and wait until callers are served again."""

    def is_over(self) -> bool:
        return False

    def heal(self) -> None:
        """End any fault that is still active. This is also called if a round raised an error."""

    def amend(self, history: History) -> None:
        """Mark the outcomes in `history` that this fault may have lost, before the check."""

    @abstractmethod
    def verify(self) -> Iterator[str]:
        """Add this run's own counts to `counts`, and yield the failures specific to its kind."""


def run_campaign(fault: Fault, console: Console) -> ChaosReport:
    """Run a campaign, then stop all its processes, even after an error or SIGTERM.

    Raises:
        DefiniteError: E_CONFIG, E_INVALID_INPUT or E_DATA_DIR_IN_USE; no fault was injected.
        IndefiniteError: E_UNREACHABLE when a node, the deployment or the driver did not start.
    """
    options = fault.options
    announcement = f"seed {options.seed}: {fault.describe()}; repeat with: {options.replay()}"
    console.print(announcement, highlight=False, soft_wrap=True)
    with ExitStack() as stack:
        before = signal.signal(signal.SIGTERM, signal.default_int_handler)
        stack.callback(signal.signal, signal.SIGTERM, before)
        fault.evidence = evidence = stack.enter_context(Evidence("chaos", console))
        data, histories = _directories(options, evidence, stack)
        deployed = fault.deploy(data, stack)
        campaign = stack.enter_context(closing(Campaign(fault, deployed, histories, console)))
        fault.campaign = campaign
        # From here on, even a refusal is a finding, such as a database that no longer opens.
        evidence.is_failure = True
        campaign.start()
        with campaign.view:
            campaign.inject()
            campaign.view.say("healed: waiting until every transaction has ended, then checking")
            report = campaign.finish()
        evidence.is_failure = not report.ok
        (evidence.path / "report.json").write_text(json.dumps(report.to_json(), indent=2))
        return report


def set_options(settings: Settings) -> list[str]:
    """Return the options of `raytx up` for the settings that differ from their defaults."""
    values = settings.model_dump(mode="json", exclude_defaults=True)
    return [word for name in values for word in ("--set", f"{name}={json.dumps(values[name])}")]


class CliDeployment:
    """A deployment that is started with `raytx up`; a `with` block runs it.

    The deployment joins the Ray cluster at `address`. Without an address, it starts its own head.
    `command` is a command prefix such as `ip netns exec NAME`. The load driver gets the same prefix
    and environment.
    """

    def __init__(
        self,
        data: Path,
        app: str,
        settings: Settings,
        *,
        address: str | None = None,
        environment: Mapping[str, str] | None = None,
        command: Sequence[str] = (),
    ) -> None:
        self.place = place_at(data)
        self.environment = environment or os.environ
        self.command = command
        self._options = ["--app", app, "--no-dashboard"]
        self._options += ["--address", address] if address else []
        self._options += set_options(settings)

    def __enter__(self) -> Self:
        try:
            self.up()
        except BaseException:
            self.down()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.down()

    def up(self) -> None:
        """Start the deployment and wait until it serves, or raise E_UNREACHABLE."""
        ended = self.raytx("up", *self._options)
        if ended.returncode:
            message = f"raytx up: {ended.stderr.strip()[-1_000:]}"
            raise unreachable_error(message)

    def down(self) -> None:
        self.raytx("down")

    def raytx(self, command: str, *options: str) -> subprocess.CompletedProcess[str]:
        program = [*self.command, sys.executable, "-m", "raytx.cli.main"]
        arguments = [*program, command, "--data", self.place.data, *options]
        return subprocess.run(  # noqa: S603 - this interpreter, this package
            arguments, env=dict(self.environment), capture_output=True, text=True, check=False
        )


class Campaign:
    """Runs the load on a deployment, records its history, and builds the report."""

    def __init__(
        self, fault: Fault, deployed: CliDeployment, histories: Path, console: Console
    ) -> None:
        options = fault.options
        data = deployed.place.path
        self._fault = fault
        self._histories = histories
        self._app = load_app(options.app_path)
        self._isolates = bool(self._app.serializable - self._app.databases.keys())
        has_snapshots = self._isolates or options.has_flows or options.workload == APPEND
        self._load_options = load = LoadOptions(
            data=str(data),
            histories=str(histories),
            run=new_run(),
            seed=options.seed,
            orders=round((fault.seconds + 60) * ORDERS_PER_S),
            lines=options.lines,
            concurrency=options.concurrency,
            workload=options.workload,
            flows=options.has_flows,
            snapshots=has_snapshots and fault.takes_snapshots,
            appends=fault.appends,
        )
        self.deployed = deployed
        self.targets = Targets(data)
        self.load = LoadProcess(load, deployed.environment, deployed.command)
        self.follower = FeedFollower(deployed.place, histories, options.seed)
        self.view = ChaosView(console, fault.rounds, self.load)
        self.began_s = 0.0
        self._history = HistoryWriter(histories / "chaos.jsonl", "chaos")
        self._rss_mb: dict[str, int] = {}
        self._report = ChaosReport(
            seed=options.seed,
            replay=options.replay(),
            planned=fault.rounds,
            faults=self.view.faults,
            required=fault.required,
            terminal_s_max=terminal_s_max(self._app, fault.slowdown)
            + (WAIT_MS / 1_000 if load.flows else 0),
        )

    def start(self) -> None:
        self.load.start()
        self.follower.start()
        self.began_s = time.monotonic()

    def close(self) -> None:
        self.follower.close()
        self.load.close()
        self._history.close()

    def inject(self) -> None:
        try:
            while self._report.done < self._fault.rounds and not self._fault.is_over():
                self._measure()
                self._fault.inject(self._report.done + 1)
                self._report.done += 1
        finally:
            self._fault.heal()

    def record(self, *faults: InjectedFault) -> None:
        for fault in faults:
            self.view.show(fault)
            if fault.killed:
                self._history.note("killed" if fault.took_ms is None else RECOVERED, fault.actor)

    def await_recoveries(self, faults: Sequence[InjectedFault]) -> None:
        await_recoveries(self.load, faults, self.record)

    def recovery_ms(self, at_ns: int) -> float | None:
        """Return the time until a new order has committed and every shard has answered an order."""
        load = self.load
        actors = self.targets.actors()
        numbers = [load.watch_recovery(actor, at_ns) for actor in actors if is_waited_for(actor)]
        longest_ms = 0.0
        for number in numbers:
            if (took_ms := load.took_ms(number, OUTCOME_S_MAX)) is None:
                return None
            longest_ms = max(longest_ms, took_ms)
        return longest_ms

    def measure_memory(self, name: str, pid: int) -> None:
        with suppress(psutil.NoSuchProcess):
            rss_mb = psutil.Process(pid).memory_info().rss >> 20
            self._rss_mb[name] = max(rss_mb, self._rss_mb.get(name, 0))

    def finish(self) -> ChaosReport:
        report = self._report
        data = self.deployed.place.path
        self._history.note(HEALED)
        memory = {f"rss_mb:{actor}": rss_mb for actor, rss_mb in self._rss_mb.items()}
        self._history.note(MEASURED, values=memory)
        report.terminal_s = self._wait_until_ended()
        self._wait_until_unlocked()
        report.placed_s = time.monotonic() - self.began_s
        seen, problems = self.follower.finish(may_lose_commits=self._fault.options.lag_ms > 0)
        report.counts |= {"changes_followed": seen, "follower_kills": self.follower.kills}
        report.failures += problems
        report.checks["online audit"] = audit(data, self._app)
        self.close()
        self.deployed.down()
        offline = audit(data, self._app)
        settle_ms = round(report.terminal_s_max * 1_000)
        history = read_history(sorted(self._histories.glob("*.jsonl")))
        self._fault.amend(history)
        limits = replace(
            self._fault.limits,
            counts_min=dict.fromkeys(self._required_counts(), 1),
            settle_ms=settle_ms,
            simulated=self._fault.settings().faults,
            caps={"rss_mb:*": RSS_MB_MAX},
        )
        report.checks["history"] = checked = check(history, data, self._app, limits, offline)
        # The history check has held each transaction to its own limit.
        report.terminal_s_max += checked.counts["lost_replies_ms"] / 1_000
        report.counts |= {name: checked.counts[name] for name in SHOWN if name in checked.counts}
        if self._isolates:
            report.counts["locks_left"] = offline.locks
            report.failures += (
                [f"{offline.locks} lock rows were left behind"] if offline.locks else []
            )
        report.checks["offline audit"] = offline
        report.counts["operations"] = len(history.operations)
        report.counts["rss_mb_max"] = max(self._rss_mb.values(), default=0)
        report.outcomes = self.load.total()
        report.starts = self.load.starts
        report.aborted_by_code = self.load.counts.aborted_by_code
        report.failures += self._fault.verify()
        report.counts |= self._fault.counts
        return report

    def _required_counts(self) -> Iterator[str]:
        """Yield the names of the checker's counts that must be nonzero in a meaningful run."""
        load = self._load_options
        # Once a failover has lost commits, earlier snapshot positions refer to a discarded history
        # of the database.
        if load.snapshots and not self._fault.options.lag_ms:
            yield from ("serial_replays", "serial_snapshots")
        if self._isolates:
            yield from ("serial_replays", "serial_transactions")
        if load.workload in (APPEND, MIXED):
            yield "list_transactions"
        if load.flows:
            yield from ("woken_by_event", "woken_without_event")

    def _measure(self) -> None:
        for actor, process in self.targets.running().items():
            self.measure_memory(actor, process.pid)
        if self.load.ended:
            failure = f"the load driver exited unexpectedly in run {self.load.starts}"
            self._report.failures.append(failure)
            self.load.start()

    def _wait_until_unlocked(self) -> None:
        """Wait until inquiries have removed the lock rows that late prepares left behind."""
        until_s = time.monotonic() + TERMINAL_S_MAX * self._fault.slowdown
        for service in (self._app.by_service[name] for name in self._app.serializable):
            while time.monotonic() < until_s:
                snapshot = self.deployed.place.read_service(service.name)
                with closing(service.reader(snapshot)) as reader:
                    if not any(reader.locks()):
                        break
                time.sleep(POLL_S)

    def _wait_until_ended(self) -> float | None:
        healed_s = time.monotonic()
        self.load.drain()
        took_s = None
        while took_s is None and time.monotonic() - healed_s < END_WAIT_S_MAX:
            with closing(LogReader(self.deployed.place.read_log())) as log:
                is_idle = log.open_count() == 0 and not log.sleeper_counts()
            if is_idle and (self.load.drained or self.load.ended):
                took_s = time.monotonic() - healed_s
            time.sleep(POLL_S)
        if not self.load.wait_drained(DRAIN_S_MAX):
            self._report.failures.append("the load driver did not get every outcome")
        return took_s


def terminal_s_max(app: App, factor: float = 1.0) -> float:
    """Return how long after the last fault a transaction may still be open.

    When the outcome of a call to a provider is unknown, the step's rollback first waits for the
    service's `call_ms_max`. `factor` says how much other programs slow the machine down.
    """
    waits_ms = [
        operation.call_ms_max
        for service in app.services
        if isinstance(service, Service)
        for operation in service.bound.values()
        if operation.is_async and operation.prepares
    ]
    return TERMINAL_S_MAX * factor + max(waits_ms, default=0) / 1_000


def _directories(options: ChaosOptions, evidence: Evidence, stack: ExitStack) -> tuple[Path, Path]:
    """Return the data directory and the directory for the histories and the driver's stderr."""
    if options.disk_mb:
        data = stack.enter_context(small_disk(options.disk_mb)) / "data"
        stack.callback(evidence.rescue, data, "data")
        return data, evidence.folder("history")
    if options.data is None:
        return evidence.path / "data", evidence.folder("history")
    require_unused(options.data, "chaos")
    histories = options.data.absolute().with_name(f"{options.data.name}-history")
    histories.mkdir(exist_ok=True)
    return options.data, histories
