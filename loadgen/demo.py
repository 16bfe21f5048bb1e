"""`raytx demo`: place a shop's orders, kill one orchestrator meanwhile, then audit."""

from __future__ import annotations

import os
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from decimal import Decimal
from pathlib import Path

from rich.console import Console
from rich.panel import Panel
from rich.table import Table

from raytx.loadgen.clients.closed_loop import Milestone
from raytx.loadgen.clients.history import HistoryWriter, RecordedClient, histories, read_history
from raytx.loadgen.load import STATUS_TIMEOUT_S, conclude, connected, drive
from raytx.loadgen.load_plan import LoadPlan
from raytx.loadgen.place import load_seed_data
from raytx.loadgen.prepare import Prepared, prepare
from raytx.loadgen.results.summary import Summary
from raytx.orchestrator.client.client import Client
from raytx.orchestrator.core.ids import partition_of_key
from raytx.orchestrator.errors import DefiniteError, ErrorCode, IndefiniteError
from raytx.orchestrator.storage.engines import place_at

ORDERS = 2_000
CONCURRENCY = 64
SHARDS = 2
# Index of the orchestrator that is killed
KILLED_SHARD = 0
KILL_AT_PERCENT = 40
DECLINED = 0.03
STOCK_SHARE = Decimal("0.98")


class Recovery:
    """Kills one orchestrator and measures how long its callers wait.

    The time runs from the kill to the first outcome of an order that was submitted to that
    orchestrator after the kill.

    Args:
        client: a client of the deployment.
        console: shows the kill.
    """

    def __init__(self, client: Client, console: Console) -> None:
        self._client, self._console = client, console
        self._shards = client.deployment.settings.shards
        self._killed_ns = 0
        self.took_ms: float | None = None

    def kill(self) -> None:
        """Send SIGKILL to the orchestrator's process."""
        name = f"shard-{KILLED_SHARD}"
        for status in self._client.deployment.statuses(STATUS_TIMEOUT_S):
            if status["name"] == name and status["pid"] is not None:
                self._killed_ns = time.perf_counter_ns()
                os.kill(status["pid"], signal.SIGKILL)
                self._console.print(
                    f"[bold red]kill -9[/bold red] {name} (pid {status['pid']}), orders in flight"
                )
                return
        raise IndefiniteError(ErrorCode.UNREACHABLE, f"{name} does not answer: its pid is unknown")

    def watch(self, key: str, began_ns: int, ended_ns: int) -> None:
        """Observe an outcome; passed to `Driver` as `watch`."""
        if (
            self.took_ms is None
            and 0 < self._killed_ns < began_ns
            and partition_of_key(key) % self._shards == KILLED_SHARD
        ):
            self.took_ms = (ended_ns - self._killed_ns) / 1e6


def run_demo(app: str, console: Console, *, data: Path | None = None, seed: int = 1) -> Summary:
    """Run the whole demonstration.

    Args:
        app: import path of the app.
        console: shows it.
        data: data directory; None: a temporary one, removed at the end.
        seed: seed of the orders and of declined payments.

    Raises:
        DefiniteError: E_DATA_DIR_IN_USE when a deployment already runs on `data`.
    """
    with _directory(data) as where:
        if place_at(where).running() is not None:
            raise DefiniteError(
                ErrorCode.DATA_DIR_IN_USE,
                f"a deployment runs on {where}, and the demo needs one of its own: "
                "name another directory",
            )
        plan = LoadPlan(
            data=where,
            app=app,
            orders=ORDERS,
            concurrency=CONCURRENCY,
            shards=SHARDS,
            seed=seed,
            stock_share=STOCK_SHARE,
            faults={"payment": {"decline": DECLINED}},
        )
        prepared = prepare(plan)
        console.print(_panel_of_plan(prepared))
        began_s = time.monotonic()
        with histories(None) as files:
            with connected(plan) as client, HistoryWriter(files.main, "demo") as history:
                console.print(_panel_of_actors(client, time.monotonic() - began_s))
                recorded = RecordedClient(client, history)
                load_seed_data(recorded, prepared)
                recovery = Recovery(client, console)
                kill = Milestone(ORDERS * KILL_AT_PERCENT // 100, recovery.kill)
                unchecked = drive(
                    recorded, prepared, console, milestones=[kill], watch=recovery.watch
                )
                deployed_app = client.deployment.app
            summary = conclude(prepared, unchecked, deployed_app, read_history(files.all))
        console.print(Panel(_recovered(recovery), title="recovery", title_align="left"))
        console.print(Panel(summary.render(), title="summary", title_align="left"))
        return summary


@contextmanager
def _directory(data: Path | None) -> Iterator[Path]:
    if data is not None:
        yield data
        return
    with tempfile.TemporaryDirectory(prefix="raytx-demo-") as made:
        yield Path(made)


def _panel_of_plan(prepared: Prepared) -> Panel:
    placed = prepared.workload.contents(ORDERS)
    text = (
        f"{ORDERS:,} orders shaped like a real shop's: {placed['lines']:,} lines, "
        f"{placed['units']:,} units, "
        f"£{placed['amount_minor'] / 100:,.2f}\n"
        f"{SHARDS} orchestrators, {CONCURRENCY} orders in flight; "
        f"{DECLINED:.0%} of the payment steps are declined and stock "
        f"covers {STOCK_SHARE:.0%} of what is ordered\n"
        f"after {KILL_AT_PERCENT} % of the orders, one orchestrator is killed"
    )
    return Panel(text, title="demo", title_align="left")


def _panel_of_actors(client: Client, took_s: float) -> Panel:
    table = Table("actor", "role", "pid", "state", box=None)
    for status in client.deployment.statuses(STATUS_TIMEOUT_S):
        table.add_row(status["name"], status["role"], str(status["pid"]), status["state"])
    return Panel(table, title=f"deployed in {took_s:.1f} s", title_align="left")


def _recovered(recovery: Recovery) -> str:
    if recovery.took_ms is None:
        return "[yellow]no order was placed with the orchestrator after it was killed[/yellow]"
    return (
        "the next order placed with the killed orchestrator had its outcome "
        f"[bold]{recovery.took_ms:,.0f} ms[/bold] "
        "after the kill; orders in flight went on from the log and the ledgers"
    )
