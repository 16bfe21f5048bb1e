"""What all chaos runs share: a deployment, a load that survives its driver, and the checks."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from raytx.actors.service import Service
from raytx.loadgen.chaos.disk_faults import small_disk
from raytx.loadgen.chaos.find_processes import Targets
from raytx.loadgen.chaos.inject import InjectedFault
from raytx.loadgen.chaos.load_process import LoadOptions, LoadProcess
from raytx.loadgen.chaos.report import TERMINAL_S_MAX, CampaignResult
from raytx.loadgen.checker.check import check
from raytx.loadgen.checker.thresholds import Limits
from raytx.loadgen.clients.history import History, HistoryWriter, read_history
from raytx.loadgen.workloads.workload import new_run
from raytx.orchestrator.admin.audit import audit
from raytx.orchestrator.core.settings import Settings, Transport
from raytx.orchestrator.errors import DefiniteError, ErrorCode, IndefiniteError
from raytx.orchestrator.runtime.app import App, load_app
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.transaction_log.reader import LogReader

# Time for one round
ROUND_S = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CampaignOptions(ABC):
    """Options that all chaos runs have.

    Attributes:
        app: import path of the app.
        seed: of the faults, the orders and simulated failures.
        data: data directory, which is kept with the histories next to it; None: a temporary one.
        disk_mb: size of a tmpfs for the data directory, instead of `data`; needed for full disks.
        shards: number of orchestrators.
        concurrency: orders in flight.
        lines: lines per order.
        transport: how the deployment's processes call each other.
    """

    app: str
    seed: int = 1
    data: Path | None = None
    disk_mb: int | None = None
    shards: int = 2
    concurrency: int = 128
    lines: str | None = "1-3"
    transport: Transport = Transport.DIRECT

    @property
    @abstractmethod
    def seconds(self) -> float:
        """For about how long orders are placed."""

    @abstractmethod
    def flags(self) -> dict[str, object]:
        """Return the flags of this kind of run, with their values; None leaves one out."""

    def replay(self) -> str:
        """Return the command that repeats the run in a temporary directory."""
        flags = self.flags() | {
            "--seed": self.seed,
            "--app": self.app,
            "--shards": self.shards,
            "--concurrency": self.concurrency,
            "--lines": self.lines or None,
            "--disk-mb": self.disk_mb,
            "--transport": None if self.transport is Transport.DIRECT else self.transport,
        }
        words = ["raytx", "chaos"]
        for flag, value in flags.items():
            if value is not None:
                words += [flag, str(value)]
        return shlex.join(words)


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundOptions(CampaignOptions):
    """Options of a run that injects one fault in each of its `rounds`."""

    rounds: int

    @property
    def seconds(self) -> float:
        """For about how long orders are placed."""
        return self.rounds * ROUND_S


# More than can be placed, so that the feed does not end
ORDERS_PER_S = 3_000
DRAIN_S_MAX = 60.0
END_WAIT_S_MAX = 120.0
POLL_S = 0.02
# Limit of each process of the deployment
RSS_MB_MAX = 1_024
# Few simulated failures of the services, so that the injected faults dominate
FAULTS: Mapping[str, Mapping[str, float]] = {
    "payment": {"decline": 0.02, "lose_reply": 0.002},
    "inventory": {"transient": 0.002},
    "shipping": {"lose_reply": 0.002, "transient": 0.002},
}


class CliDeployment:
    """A deployment that `raytx up` starts, as often as needed.

    Args:
        data: data directory.
        app: import path of the app.
        settings: its settings.
        address: address of a Ray cluster to join; None: it starts its own head.
        environment: of the commands and all their child processes; None: this process's.
        command: prefix of the commands, such as `ip netns exec NAME`.
    """

    def __init__(
        self,
        data: Path,
        app: str,
        settings: Settings,
        *,
        address: str | None = None,
        environment: Mapping[str, str] | None = None,
        command: tuple[str, ...] = (),
    ) -> None:
        self.place = place_at(data)
        self.environment, self._command = environment or os.environ, command
        values = settings.model_dump(mode="json", exclude_defaults=True)
        self._options = [
            "--app",
            app,
            "--no-dashboard",
            *(["--address", address] if address else []),
        ]
        self._options += [
            part
            for name, value in values.items()
            for part in ("--set", f"{name}={json.dumps(value)}")
        ]

    def up(self) -> None:
        """Start the deployment; return when it serves.

        Raises:
            IndefiniteError: E_UNREACHABLE: it does not serve.
        """
        ended = self._raytx("up", *self._options)
        if ended.returncode:
            raise IndefiniteError(
                ErrorCode.UNREACHABLE, f"raytx up: {ended.stderr.strip()[-1_000:]}"
            )

    def down(self) -> None:
        """Stop the deployment and whatever is left of its processes."""
        self._raytx("down")

    def cancel_parked(self, code: str) -> None:
        """Act as an operator who aborts the undecided transactions that are parked with a code."""
        self._raytx("cancel", "--parked", "--code", code, "--yes", "--who", "chaos")

    def _raytx(self, command: str, *options: str) -> subprocess.CompletedProcess[str]:
        arguments = [
            *self._command,
            sys.executable,
            "-m",
            "raytx.loadgen.cli",
            command,
            "--data",
            self.place.data,
            *options,
        ]
        return subprocess.run(  # noqa: S603 - this interpreter, this package
            arguments, env=dict(self.environment), capture_output=True, text=True, check=False
        )


class Campaign:
    """A load on a deployment, with its history.

    Args:
        options: options of the run.
        deployed: the deployment; it serves.
        histories: directory for the histories and the driver's stderr.
        environment: of the driver's process; None: this process's.
        command: prefix of the driver's command.
    """

    def __init__(
        self,
        options: CampaignOptions,
        deployed: CliDeployment,
        histories: Path,
        *,
        environment: Mapping[str, str] | None = None,
        command: tuple[str, ...] = (),
    ) -> None:
        data = deployed.place.path
        self.deployed, self.targets = deployed, Targets(data)
        self.load = LoadProcess(
            LoadOptions(
                data=data,
                histories=histories,
                run=new_run(),
                seed=options.seed,
                orders=round((options.seconds + 60) * ORDERS_PER_S),
                lines=options.lines,
                concurrency=options.concurrency,
                errors=histories / "driver.log",
                environment=environment or os.environ,
                command=command,
            )
        )
        self._histories, self._app = histories, load_app(options.app)
        self._history = HistoryWriter(histories / "chaos.jsonl", "chaos")
        self._rss_mb: dict[str, int] = {}
        self._began_s = time.monotonic()
        self._failures: list[str] = []
        # Never set, only waited for: the log's file gives no notice when it changes
        self._pause = threading.Event()

    def start(self) -> None:
        """Start the driver, which loads the seed data and places orders."""
        self.load.start()
        self._began_s = time.monotonic()

    def close(self) -> None:
        """End the load."""
        self.load.close()
        self._history.close()

    def restart_without_faults(self) -> None:
        """Restart everything without the environment variables that inject faults."""
        self.load.kill()
        self.deployed.down()
        self.deployed.environment = self.load.environment = os.environ
        self.deployed.up()
        self.load.start()

    def note(self, fault: InjectedFault) -> None:
        """Record a kill, or a recovery."""
        if fault.killed:
            self._history.note("killed" if fault.took_ms is None else "recovered", fault.actor)

    def measure(self) -> None:
        """Record the memory of every actor, and restart the driver if it has ended."""
        for actor in self.targets.actors():
            if (process := self.targets.actor(actor)) is not None:
                self.measure_memory(actor, process.pid)
        if self.load.ended:
            self._failures.append(f"the load driver ended unexpectedly in run {self.load.starts}")
            self.load.start()

    def measure_memory(self, name: str, pid: int) -> None:
        """Record the memory of a process, if it is the most that was seen under that name."""
        with suppress(psutil.NoSuchProcess):
            rss = psutil.Process(pid).memory_info().rss >> 20
            self._rss_mb[name] = max(rss, self._rss_mb.get(name, 0))

    def finish(
        self, limits: Limits, amend: Callable[[History], None] = lambda _: None
    ) -> CampaignResult:
        """Stop placing orders, wait until no transaction is open, stop everything, and check.

        Call it when all faults are healed.

        Args:
            limits: how much must have happened; limits of time and memory are added.
            amend: may change the history before it is checked.
        """
        self._history.note("healed")
        self._history.note(
            "measured", values={f"rss_mb:{actor}": rss for actor, rss in self._rss_mb.items()}
        )
        terminal_s = self._wait_until_ended()
        result = CampaignResult(
            terminal_s,
            time.monotonic() - self._began_s,
            failures=self._failures,
            terminal_s_max=terminal_s_max(self._app),
        )
        result.checks["online audit"] = audit(self.deployed.place.path, self._app)
        self.close()
        self.deployed.down()
        offline = audit(self.deployed.place.path, self._app)
        bounds = Limits(
            commits_min=limits.commits_min,
            aborts_min=limits.aborts_min,
            recoveries_min=limits.recoveries_min,
            duplicates_min=limits.duplicates_min,
            settle_ms=round(result.terminal_s_max * 1_000),
            caps={"rss_mb:*": RSS_MB_MAX},
        )
        history = read_history(sorted(self._histories.glob("*.jsonl")))
        amend(history)
        result.checks["history"] = check(
            history, self.deployed.place.path, self._app, bounds, offline
        )
        result.checks["offline audit"] = offline
        result.counts["operations"] = len(history.operations)
        result.counts["rss_mb_max"] = max(self._rss_mb.values(), default=0)
        return result

    def _wait_until_ended(self) -> float | None:
        healed_s = time.monotonic()
        self.load.drain()
        took_s = None
        while took_s is None and time.monotonic() - healed_s < END_WAIT_S_MAX:
            with closing(LogReader(self.deployed.place.read_log())) as log:
                if log.open_count() == 0 and (self.load.drained or self.load.ended):
                    took_s = time.monotonic() - healed_s
            self._pause.wait(POLL_S)
        if not self.load.wait_drained(DRAIN_S_MAX):
            self._failures.append("the load driver did not get every outcome")
        return took_s


def terminal_s_max(app: App) -> float:
    """Return how long after the last fault a transaction may still be open.

    The rollback of an unknown effect at a provider waits for its service's `call_ms_max`.
    """
    waits_ms = [
        operation.call_ms_max
        for service in app.services
        if isinstance(service, Service)
        for operation in service.bound.values()
        if operation.is_async and operation.prepares
    ]
    return TERMINAL_S_MAX + max(waits_ms, default=0) / 1_000


@contextmanager
def run_directories(options: CampaignOptions) -> Iterator[tuple[Path, Path]]:
    """Provide the data directory and the directory for the histories of a run.

    In the context, SIGTERM interrupts like Ctrl-C.

    Raises:
        DefiniteError: E_DATA_DIR_IN_USE; E_CONFIG when no small disk can be made.
    """
    with ExitStack() as stack:
        before = signal.signal(signal.SIGTERM, signal.default_int_handler)
        stack.callback(signal.signal, signal.SIGTERM, before)
        histories = stack.enter_context(_temporary("raytx-history-"))
        if options.disk_mb:
            data = stack.enter_context(small_disk(options.disk_mb)) / "data"
        elif options.data is not None:
            data, histories = (
                options.data,
                options.data.absolute().with_name(f"{options.data.name}-history"),
            )
            histories.mkdir(exist_ok=True)
            if place_at(data).running() is not None:
                raise DefiniteError(
                    ErrorCode.DATA_DIR_IN_USE,
                    f"a deployment runs on {data}, and chaos needs one of its own: "
                    "name another directory",
                )
        else:
            data = stack.enter_context(_temporary("raytx-chaos-")) / "data"
        yield data, histories


@contextmanager
def _temporary(prefix: str) -> Iterator[Path]:
    made = Path(tempfile.mkdtemp(prefix=prefix))
    try:
        yield made
    finally:
        shutil.rmtree(made, ignore_errors=True)
