"""Orders placed with raytx, on a new deployment whose data directory is audited at the end."""

import signal
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from benchmarks import inspection, orders
from benchmarks.inspection import RAY, CounterReading, event_times_s, memory, select_value
from benchmarks.orders import WEEK_MS
from benchmarks.run_plan import Measured, Plan, System, data_directory
from benchmarks.stores import FLOW_SHOP, SERIALIZABLE_FLOW_SHOP, SHOP
from raytx.cli.commands import parse_settings
from raytx.client.client import Client
from raytx.client.connecting import connect
from raytx.loadgen.clients.cpu_usage import CLIENT, Meter, Usage
from raytx.loadgen.clients.measurements import Tally
from raytx.orchestrator.definitions.settings import LogLevel
from raytx.orchestrator.storage.data_directory import DataDirectory
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.sqlite.tables import SqliteLogTables
from raytx.orchestrator.telemetry.event_log import configure_logging
from raytx.orchestrator.telemetry.metrics import MetricsWindow
from raytx.orchestrator.transaction_log.reader import wait_until_finished
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.orchestrator.wire.statuses import ActorStatus, read_statuses
from raytx.testing.disk.sync_shim import count_recorded
from tests.signals import send_signal

APPS = {
    System.RAYTX: SHOP,
    System.FLOW: FLOW_SHOP,
    System.SERIALIZABLE_FLOW: SERIALIZABLE_FLOW_SHOP,
}
STATUS_S = 5.0
END_WAIT_S_MAX = 60.0
# A run with this problem has measured the time limit instead of the deployment's speed.
STILL_OPEN = f"transactions were still open {END_WAIT_S_MAX:.0f} s after the last outcome"
KILLED = "shard-0"
STOPPED = "service-payment"
STOPPED_DATABASE = "payment"
# The orders must all be open within this time, which is shorter than their deadline of 30 s.
OPEN_S_MAX = 25.0
POLL_S = 0.02
# The shard's limit on open transactions is set this many times higher than needed, because only
# half of a shard's open transactions may wait for one service.
ROOM = 4
_COUNT_OPEN = "SELECT COUNT(*) FROM transactions WHERE ended_sequence = 0 AND saga = 'place_order'"


def run(plan: Plan) -> Measured:
    with data_directory(plan) as data:
        began_ms = time.time_ns() // 1_000_000
        began_s = time.perf_counter()
        with deploy(plan, data, APPS[plan.system]) as client:
            start_s = time.perf_counter() - began_s
            run_of = _Run(client, plan, data)
            measured = run_of.measure_kill() if plan.kill else run_of.measure_load()
            app = client.deployment.app
        inspection.check_stored(measured, data, app, began_ms=began_ms, committed=run_of.committed)
        measured.require(run_of.all_ended, STILL_OPEN)
        if not plan.kill:
            measured.figures |= {"start_s": start_s, "log_open_s": _log_open_s(data)}
            inspection.check_transport(measured, data, began_ms)
        return measured


def deploy(plan: Plan, data: Path | str, app: str) -> Client:
    place = place_at(data)
    settings = parse_settings(plan.settings, place.settings())
    open_max = max(settings.open_transactions_max, ROOM * plan.orders if plan.kill else 0)
    settings = settings.model_copy(update={"open_transactions_max": open_max})
    client = connect(data, app=app, settings=settings)
    # Configure logging in this process too, because the client's connections write log events.
    configure_logging(CLIENT, place.path, LogLevel.WARNING, stderr=False)
    return client


def metered(
    client: Client, drive: Callable[[], Tally], counters: Iterable[str] = ()
) -> tuple[Tally, Measured]:
    """Measure a load's CPU time by role, and how much some counters increase per order."""
    statuses = partial(_statuses_of, client)
    before = MetricsWindow.between((), statuses())
    meter = Meter(statuses)
    tally = drive()
    meter.end_clients()
    all_ended = wait_until_finished(place_at(client.deployment.data_dir), END_WAIT_S_MAX)
    measured = summary(tally, meter.stop())
    after = MetricsWindow.between((), statuses())
    measured.require(all_ended, STILL_OPEN)
    for name in counters:
        increase = (after.total(name) or 0) - (before.total(name) or 0)
        measured.figures[f"{name}_per_order"] = increase / max(measured.orders, 1)
    return tally, measured


class _Run:
    """The measured part of a run, which starts with a deployment that is already warmed up."""

    def __init__(self, client: Client, plan: Plan, data: Path) -> None:
        self._client = client
        self._plan = plan
        self._data = data
        self._workload = orders.workload_of(plan)
        self._statuses = partial(_statuses_of, client)
        self.all_ended = True
        self.committed = orders.warm_up(client, self._workload, plan)
        self._wait_until_ended()

    def measure_load(self) -> Measured:
        plan = self._plan
        client = self._client
        syncs = count_recorded()
        before = self._look()
        meter = Meter(self._statuses)
        daemons = inspection.daemons(client.deployment.server_pids().values())
        of_ray = Meter(lambda: daemons)
        tally = orders.measure(client, self._workload, plan, lambda *_: meter.sample())
        ray_cost = of_ray.stop().us_per_order(tally.orders.decided).get(RAY, 0.0)
        # The actors' work after the last outcome is part of the cost, but the client is idle by
        # then.
        meter.end_clients()
        self._wait_until_ended()
        measured = summary(tally, meter.stop())
        orders.note_syncs(measured, syncs)
        self.committed += measured.committed
        inspection.check_outcomes(measured, orders.expected_outcomes(plan, tally))
        after = self._look()
        measured.figures["ray_cpu_us_per_order"] = ray_cost
        measured.figures |= inspection.figures(before, after, measured.orders)
        measured.figures |= memory(after, "rss_mb")
        if plan.further:
            measured.figures |= self._further(after)
        return measured

    def measure_kill(self) -> Measured:
        """Keep all orders open by suspending a service, and then kill the orders' shard."""
        pids = {status.name: status.pid for status in self._statuses() if status.pid}
        before = self._look()
        meter = Meter(self._statuses)
        with ThreadPoolExecutor(1, "bench-placing") as thread:
            send_signal(pids[STOPPED], signal.SIGSTOP)
            try:
                placing = thread.submit(self._place_all)
                self._wait_until_open()
                while_open = self._look()
                killed_s = time.time()
                send_signal(pids[KILLED], signal.SIGKILL)
            finally:
                send_signal(pids[STOPPED], signal.SIGCONT)
        tally, outcome_s = placing.result()
        self._wait_until_ended()
        rest_s = time.time()
        measured = summary(tally, meter.stop())
        self.committed += measured.committed
        inspection.check_outcomes(measured, self._plan.orders)
        served_s = served_again(self._data, killed_s)
        measured.figures |= {
            "open_at_kill": float(self._plan.orders),
            "kill_to_restart_s": served_s - killed_s,
            "restart_to_last_driven_s": last_prepared(self._data, STOPPED_DATABASE) - served_s,
            "kill_to_last_outcome_s": outcome_s - killed_s,
            "restart_to_last_outcome_s": outcome_s - served_s,
            "restart_to_rest_s": rest_s - served_s,
        } | memory(while_open, "rss_mb_open")
        for name in before.rss.keys() & while_open.rss.keys():
            grown = while_open.rss[name] - before.rss[name]
            measured.figures[f"rss_bytes_per_open.{name}"] = grown / self._plan.orders
        return measured

    def _further(self, before: CounterReading) -> dict[str, float]:
        plan = self._plan
        first = plan.warm_up + orders.arriving(plan)
        tally = orders.place(self._client, self._workload, first, plan.further, plan.concurrency)
        self.committed += tally.orders.committed
        self._wait_until_ended()
        after = self._look()
        grown = {f"rss_growth.{name}": after.rss[name] / rss for name, rss in before.rss.items()}
        return memory(after, "rss_mb_further") | grown | {"rss_growth_most": max(grown.values())}

    def _place_all(self) -> tuple[Tally, float]:
        """Place all orders at once, and also return the Unix time of the last outcome."""
        first = self._plan.warm_up
        count = self._plan.orders
        return orders.place(self._client, self._workload, first, count, count), time.time()

    def _look(self) -> CounterReading:
        return inspection.look(self._statuses(), self._data, self._client.deployment.app)

    def _wait_until_ended(self) -> None:
        self.all_ended &= wait_until_finished(DataDirectory(self._data), END_WAIT_S_MAX)

    def _wait_until_open(self) -> None:
        until_s = time.monotonic() + OPEN_S_MAX
        count = self._plan.orders
        while select_value(DataDirectory(self._data).log_path, _COUNT_OPEN) < count:
            if time.monotonic() > until_s:
                raise TimeoutError(f"not all of {count} orders were open within {OPEN_S_MAX:.0f} s")
            time.sleep(POLL_S)


def summary(tally: Tally, usage: Usage) -> Measured:
    measured = orders.summarize(tally, usage.us_per_order(tally.orders.decided))
    measured.notes += usage.notes
    measured.figures["repeats_per_order"] = tally.repeats / max(measured.orders, 1)
    return measured


def _log_open_s(data: Path) -> float:
    began_s = time.perf_counter()
    LogStore(SqliteLogTables(DataDirectory(data).log_path, "opening"), "opening", WEEK_MS).close()
    return time.perf_counter() - began_s


def last_prepared(data: Path, service: str) -> float:
    """Return the Unix time of a service's last prepare. By then, all orders had resumed."""
    path = DataDirectory(data).service_path(service)
    return float(select_value(path, "SELECT MAX(prepared_ms) FROM ledger")) / 1_000


def served_again(data: Path, after_s: float) -> float:
    """Return the Unix time at which the restarted shard got its partitions and began to serve."""
    for at_s in event_times_s(data, "partitions_taken"):
        if at_s > after_s:
            return at_s
    raise TimeoutError(f"{KILLED} did not resume serving")


def _statuses_of(client: Client) -> list[ActorStatus]:
    return read_statuses(client.deployment.statuses(STATUS_S))
