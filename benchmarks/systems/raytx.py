"""Orders placed with raytx: a new deployment on a data directory, audited at the end."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path

from benchmarks.measure import orders, validity
from benchmarks.measure.orders import WEEK_MS
from benchmarks.measure.process_stats import (
    RAY,
    ProcessMeter,
    Snapshot,
    daemons,
    figures,
    look,
    memory,
)
from benchmarks.measure.run_plan import Measured, Plan, data_directory
from raytx.loadgen.clients.cpu_usage import CLIENT, Meter, Usage
from raytx.loadgen.clients.measurements import Tally
from raytx.loadgen.workloads.workload import Workload
from raytx.orchestrator.cli.main import parse_settings
from raytx.orchestrator.client.client import Client, connect
from raytx.orchestrator.core.settings import LogLevel, Settings
from raytx.orchestrator.deploy.ray_head import wait_for_warm_workers
from raytx.orchestrator.storage.data_directory import DataDirectory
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
        validity.check_stored(measured, data, app, began_ms=began_ms, committed=run_of.committed)
        validity.check_outcomes(measured, run_of.asked)
        validity.check_all_ended(measured, END_WAIT_S_MAX, all_ended=run_of.all_ended)
        validity.check_transport(measured, data, began_ms)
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
