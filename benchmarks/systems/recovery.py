"""Kill a shard with all orders open, and measure how long its successor takes to finish them.

Payment's process is stopped (SIGSTOP) while the orders arrive, so that none can be decided, and
continues when the shard is killed. So the time after the restart is that of the recovery, not of a
slow service.
"""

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

from benchmarks.measure import orders, validity
from benchmarks.measure.process_stats import MB, look
from benchmarks.measure.run_plan import Measured, Plan, data_directory
from benchmarks.systems.raytx import END_WAIT_S_MAX, SHOP, STATUS_S, settings_of, summary
from raytx.loadgen.clients.cpu_usage import Meter
from raytx.loadgen.workloads.workload import Workload
from raytx.orchestrator.client.client import Client, connect
from raytx.orchestrator.core.settings import Settings
from raytx.orchestrator.storage.data_directory import DataDirectory
from raytx.orchestrator.storage.sqlite.database import open_reader
from raytx.orchestrator.transaction_log.reader import wait_until_finished

KILLED, STOPPED, STOPPED_DATABASE = "shard-0", "service-payment", "payment"
# Below an order's deadline of 30 s
OPEN_S_MAX = 25.0
POLL_S = 0.02
# A shard allows half of its open transactions to wait for one service
ROOM = 4


def run(plan: Plan) -> Measured:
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
        validity.check_stored(
            measured, data, app, began_ms=began_ms, committed=warm + measured.committed
        )
        validity.check_outcomes(measured, plan.orders)
        validity.check_all_ended(measured, END_WAIT_S_MAX, all_ended=kill.all_ended)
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

    def run(self) -> None:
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
