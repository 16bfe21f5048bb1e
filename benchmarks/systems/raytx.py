"""Orders placed with raytx: a new deployment on a data directory, audited at the end."""

from __future__ import annotations

import json
import os
import signal
import threading
import time
from collections.abc import Mapping
from contextlib import closing
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import inspection, orders
from benchmarks.inspection import MB, RAY, ProcessMeter, Snapshot, daemons, figures, look, memory
from benchmarks.orders import WEEK_MS
from benchmarks.run_plan import Measured, Plan, data_directory
from raytx.loadgen.clients.cpu_usage import CLIENT, Meter, Usage
from raytx.loadgen.clients.measurements import Tally
from raytx.loadgen.workloads.workload import Workload
from raytx.orchestrator.cli.main import parse_settings
from raytx.orchestrator.client.client import Client, connect
from raytx.orchestrator.core.settings import LogLevel, Settings
from raytx.orchestrator.deploy.supervisor.ray_head import wait_for_warm_workers
from raytx.orchestrator.storage.data_directory import DataDirectory
from raytx.orchestrator.storage.sqlite.database import open_reader
from raytx.orchestrator.storage.sqlite.tables import SqliteLogTables
from raytx.orchestrator.telemetry.event_log import configure_logging
from raytx.orchestrator.transaction_log.reader import wait_until_finished
from raytx.orchestrator.transaction_log.store import LogStore

SHOP = "raytx.actors.shop:app"
STATUS_S = 5.0
SPARES_S_MAX = 30.0
END_WAIT_S_MAX = 60.0


def run(plan: Plan) -> Measured:
    """Run a plan, from the start of Ray to the audit.

    Raises:
        DefiniteError: E_CONFIG, E_DATA_DIR...: nothing was measured.
        IndefiniteError: E_UNREACHABLE.
        TimeoutError: the deployment did not finish starting; nothing was measured.
    """
    if plan.kill:
        return run_kill(plan)
    with data_directory(plan) as data:
        began_ms = time.time_ns() // 1_000_000
        began_s = time.perf_counter()
        with connect(data, app=SHOP, settings=settings_of(plan, data)) as client:
            start_s = time.perf_counter() - began_s
            # The client's connections log, too
            configure_logging(CLIENT, data, LogLevel.WARNING, stderr=False)
            run_of = _Run(client, plan, orders.workload_of(plan), data)
            measured = run_of.measure()
            app = client.deployment.app
        measured.figures |= {"start_s": start_s, "log_open_s": _log_open_s(data)}
        inspection.check_stored(measured, data, app, began_ms=began_ms, committed=run_of.committed)
        inspection.check_outcomes(measured, run_of.asked)
        inspection.check_all_ended(measured, END_WAIT_S_MAX, all_ended=run_of.all_ended)
        inspection.check_transport(measured, data, began_ms)
        return measured


class _Run:
    """The part of a run between the start and the end of the deployment."""

    def __init__(self, client: Client, plan: Plan, workload: Workload, data: Path) -> None:
        self._client, self._plan, self._workload, self._data = client, plan, workload, data
        self._statuses = partial(client.deployment.statuses, STATUS_S)
        self.asked, self.committed, self.all_ended = 0, 0, True

    def measure(self) -> Measured:
        plan, client = self._plan, self._client
        orders.load_seed_data(client, self._workload)
        if plan.warm_up:
            self._count(orders.place(client, self._workload, 0, plan.warm_up, plan.concurrency))
        # The start of warm workers is not part of an order's cost
        if not wait_for_warm_workers(SPARES_S_MAX):
            raise TimeoutError(f"the warm workers were not ready within {SPARES_S_MAX:.0f} s")
        self._wait_until_ended()
        before = self._look()
        meter = Meter(self._statuses)
        processes = ProcessMeter({RAY: daemons(client.deployment.server_pids().values())})
        tally = orders.measure(client, self._workload, plan, progress=lambda *_: meter.sample())
        cost = processes.cost(orders.counts_of(tally)[0])
        # The actors' work after the last outcome is part of the cost; the client only waits
        # then
        self._wait_until_ended()
        usage = meter.stop()
        self._count(tally)
        self.asked = orders.expected_outcomes(plan, tally)
        after = self._look()
        measured = summary(tally, usage)
        measured.cpu_us_per_order[CLIENT], measured.figures["ray_cpu_us_per_order"] = (
            cost[CLIENT],
            cost[RAY],
        )
        measured.figures |= figures(before, after, measured.orders) | memory(after, "rss_mb")
        if plan.further:
            measured.figures |= self._further(after)
        return measured

    def _further(self, before: Snapshot) -> dict[str, float]:
        """Place more orders on the same deployment, and compare the actors' memory."""
        plan = self._plan
        first = plan.warm_up + orders.arriving(plan)
        self._count(
            orders.place(self._client, self._workload, first, plan.further, plan.concurrency)
        )
        self._wait_until_ended()
        after = self._look()
        grown = {f"rss_growth.{name}": after.rss[name] / rss for name, rss in before.rss.items()}
        return memory(after, "rss_mb_further") | grown | {"rss_growth_most": max(grown.values())}

    def _count(self, tally: Tally) -> None:
        self.committed += orders.counts_of(tally)[1]

    def _look(self) -> Snapshot:
        return look(self._statuses(), self._data, self._client.deployment.app)

    def _wait_until_ended(self) -> None:
        self.all_ended &= wait_until_finished(DataDirectory(self._data), END_WAIT_S_MAX)


def summary(tally: Tally, usage: Usage) -> Measured:
    """Return the counts, times and costs of a run."""
    count, committed = orders.counts_of(tally)
    cost = {role: seconds * 1e6 / max(count, 1) for role, seconds in sorted(usage.cpu_s.items())}
    # Moved to the end
    cost[CLIENT] = cost.pop(CLIENT)
    return Measured(
        ok=True,
        orders=count,
        committed=committed,
        wall_s=tally.wall_s,
        latency_ms=orders.latency_ms(tally),
        cpu_us_per_order=cost,
        notes=list(usage.notes),
        figures={"repeats_per_order": tally.repeats / max(count, 1)} | orders.lateness_ms(tally),
    )


def _log_open_s(data: Path) -> float:
    """Return how long the transaction log takes to open, with the deployment stopped."""
    began_s = time.perf_counter()
    LogStore(SqliteLogTables(DataDirectory(data).log_path, "opening"), "opening", WEEK_MS).close()
    return time.perf_counter() - began_s


def settings_of(plan: Plan, data: Path) -> Settings:
    return parse_settings(plan.settings, DataDirectory(data).settings())


KILLED, STOPPED, STOPPED_DATABASE = "shard-0", "service-payment", "payment"
# Below an order's deadline of 30 s
OPEN_S_MAX = 25.0
POLL_S = 0.02
# A shard allows half of its open transactions to wait for one service
ROOM = 4


def run_kill(plan: Plan) -> Measured:
    """Run one kill.

    Raises:
        TimeoutError: the orders were not all open in time; nothing was measured.
    """
    with data_directory(plan) as data:
        began_ms = time.time_ns() // 1_000_000
        with connect(data, app=SHOP, settings=_roomy(plan, data)) as client:
            workload = orders.workload_of(plan)
            orders.load_seed_data(client, workload)
            warm = (
                orders.counts_of(orders.place(client, workload, 0, plan.warm_up, plan.concurrency))[
                    1
                ]
                if plan.warm_up
                else 0
            )
            wait_until_finished(DataDirectory(data), END_WAIT_S_MAX)
            kill = _Kill(client, plan, workload, data)
            measured = kill.measure()
            app = client.deployment.app
        inspection.check_stored(
            measured, data, app, began_ms=began_ms, committed=warm + measured.committed
        )
        inspection.check_outcomes(measured, plan.orders)
        inspection.check_all_ended(measured, END_WAIT_S_MAX, all_ended=kill.all_ended)
        return measured


class _Kill:
    """The kill and the recovery."""

    def __init__(self, client: Client, plan: Plan, workload: Workload, data: Path) -> None:
        self._client, self._plan, self._workload, self._data = client, plan, workload, data
        self._statuses = partial(client.deployment.statuses, STATUS_S)
        self.all_ended = False

    def measure(self) -> Measured:
        pids = {status["name"]: status["pid"] for status in self._statuses()}
        before = look(self._statuses(), self._data, self._client.deployment.app)
        meter = Meter(self._statuses)
        placing = _Placing(self._client, self._workload, self._plan)
        os.kill(pids[STOPPED], signal.SIGSTOP)
        try:
            placing.start()
            self._wait_until_open()
            open_ones = look(
                [s for s in self._statuses() if s["pid"] is not None],
                self._data,
                self._client.deployment.app,
            )
            killed_s = time.time()
            os.kill(pids[KILLED], signal.SIGKILL)
        finally:
            os.kill(pids[STOPPED], signal.SIGCONT)
        tally, outcome_s = placing.result()
        self.all_ended = wait_until_finished(DataDirectory(self._data), END_WAIT_S_MAX)
        rest_s = time.time()
        measured = summary(tally, meter.stop())
        served_s = served_again(self._data, killed_s)
        measured.figures |= {
            "open_at_kill": float(self._plan.orders),
            "kill_to_restart_s": served_s - killed_s,
            "restart_to_last_driven_s": last_prepared(self._data, STOPPED_DATABASE) - served_s,
            "kill_to_last_outcome_s": outcome_s - killed_s,
            "restart_to_last_outcome_s": outcome_s - served_s,
            "restart_to_rest_s": rest_s - served_s,
        } | self._per_open(before.rss, open_ones.rss)
        return measured

    def _per_open(self, before: Mapping[str, int], now: Mapping[str, int]) -> dict[str, float]:
        """Return the memory per open transaction, by actor."""
        return {
            f"rss_bytes_per_open.{name}": (now[name] - rss) / self._plan.orders
            for name, rss in before.items()
            if name in now
        } | {f"rss_mb_open.{name}": rss / MB for name, rss in now.items()}

    def _wait_until_open(self) -> None:
        until_s = time.monotonic() + OPEN_S_MAX
        # Never set, only waited for: the log's file gives no notice when it changes
        pause = threading.Event()
        while _open_count(DataDirectory(self._data).log_path) < self._plan.orders:
            if time.monotonic() > until_s:
                raise TimeoutError(
                    f"not all of {self._plan.orders} orders were open within {OPEN_S_MAX:.0f} s"
                )
            pause.wait(POLL_S)


class _Placing(threading.Thread):
    """Places all orders at once on a thread of its own, since the driver waits for the outcomes."""

    def __init__(self, client: Client, workload: Workload, plan: Plan) -> None:
        super().__init__(name="bench-placing", daemon=True)
        self._work = partial(orders.place, client, workload, plan.warm_up, plan.orders, plan.orders)
        self._found: Any = None
        self._ended_s = 0.0

    def run_kill(self) -> None:
        self._found = self._work()
        self._ended_s = time.time()

    def result(self) -> tuple[Any, float]:
        """Return the tally, and the time of the last outcome, Unix s."""
        self.join()
        return self._found, self._ended_s


def _roomy(plan: Plan, data: Path) -> Settings:
    settings = settings_of(plan, data)
    return settings.model_copy(
        update={"open_transactions_max": max(settings.open_transactions_max, ROOM * plan.orders)}
    )


def _open_count(log: Path) -> int:
    with closing(open_reader(log)) as connection:
        (count,) = connection.execute(
            "SELECT COUNT(*) FROM transactions WHERE ended_sequence = 0 AND saga = 'place_order'"
        ).fetchone()
    return int(count)


def last_prepared(data: Path, service: str) -> float:
    """Return when a service got the last of its prepares, Unix s: then all orders run again."""
    with closing(open_reader(DataDirectory(data).service_path(service))) as connection:
        (newest_ms,) = connection.execute("SELECT MAX(prepared_ms) FROM ledger").fetchone()
    return float(newest_ms) / 1_000


def served_again(data: Path, after_s: float) -> float:
    """Return when the log assigned the partitions to the successor, Unix s: then it serves."""
    for path in (data / "logs").glob("log-*.jsonl"):
        for line in path.read_text().splitlines():
            event = json.loads(line)
            at_s = datetime.fromisoformat(event["time"]).timestamp()
            if event["event"] == "partitions_taken" and at_s > after_s:
                return at_s
    raise TimeoutError(f"{KILLED} did not serve again")
