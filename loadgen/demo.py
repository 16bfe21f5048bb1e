"""`raytx demo`: place a shop's orders, kill one shard meanwhile, then audit."""

import os
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from decimal import Decimal
from pathlib import Path

from rich.console import Console
from rich.markup import escape
from rich.panel import Panel
from rich.table import Column, Table

from raytx.loadgen.clients.closed_loop import Milestone
from raytx.loadgen.clients.history import HistoryWriter, RecordedClient, histories, read_history
from raytx.loadgen.load import STATUS_TIMEOUT_S, conclude, connected, drive
from raytx.loadgen.load_plan import LoadPlan, Prepared, prepare
from raytx.loadgen.place import load_seed_data
from raytx.loadgen.results.summary import Summary
from raytx.orchestrator.client.client import Client
from raytx.orchestrator.core.ids import partition_of_key
from raytx.orchestrator.errors import DefiniteError, ErrorCode, unreachable_error
from raytx.orchestrator.storage.engines import place_at

ORDERS = 2_000
CONCURRENCY = 64
SHARDS = 2
# Index of the shard that is killed
KILLED_SHARD = 0
KILL_AT_PERCENT = 40
DECLINED = 0.03
STOCK_SHARE = Decimal("0.98")
REASONS = {"OUT_OF_STOCK": "out of stock", "SIMULATED_DECLINE": "payment declined"}


class Recovery:
    """Kills one shard and measures the time until it answers an order placed afterwards."""

    def __init__(self, client: Client, console: Console) -> None:
        self._client, self._console = client, console
        self._shards = client.deployment.settings.shards
        self._killed_ns = 0
        self.took_ms: float | None = None

    def kill(self) -> None:
        name = f"shard-{KILLED_SHARD}"
        for status in self._client.deployment.statuses(STATUS_TIMEOUT_S):
            if status["name"] == name and status["pid"] is not None:
                self._killed_ns = time.perf_counter_ns()
                os.kill(status["pid"], signal.SIGKILL)
                self._console.print(
                    f"[bold red]kill -9[/bold red] {name} (pid {status['pid']}), orders in flight"
                )
                return
        raise unreachable_error(f"{name} does not answer: its pid is unknown")

    def watch(self, key: str, began_ns: int, ended_ns: int) -> None:
        """Observe an outcome; passed to `Driver` as `watch`."""
        if (
            self.took_ms is None
            and 0 < self._killed_ns < began_ns
            and partition_of_key(key) % self._shards == KILLED_SHARD
        ):
            self.took_ms = (ended_ns - self._killed_ns) / 1e6


def run_demo(app: str, console: Console, *, data: Path | None = None, seed: int = 1) -> Summary:
    """Run the demo on `data`, or on a temporary directory.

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
        shown = _overview(summary, recovery) if summary.ok else summary.render()
        console.print(Panel(shown, title="summary", title_align="left"))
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
        f"{_pounds(placed['amount_minor'])}\n"
        f"{SHARDS} shards, {CONCURRENCY} orders in flight\n"
        f"{DECLINED:.0%} of payments are declined, and stock "
        f"covers {STOCK_SHARE:.0%} of the demand\n"
        f"after {KILL_AT_PERCENT}% of the orders, one shard is killed"
    )
    return Panel(text, title="demo", title_align="left")


def _panel_of_actors(client: Client, took_s: float) -> Panel:
    table = Table("actor", "pid", "state", box=None)
    for status in client.deployment.statuses(STATUS_TIMEOUT_S):
        table.add_row(status["name"], str(status["pid"]), status["state"])
    return Panel(table, title=f"deployed in {took_s:.1f} s", title_align="left")


def _overview(summary: Summary, recovery: Recovery) -> Table:
    """Return the story of a run that passed its checks; one that failed shows all details."""
    result = summary.result()
    totals = result.audit["totals"]
    reasons = [
        f"{number:,} {REASONS.get(code, escape(code))}"
        for code, number in result.aborted_by_code.items()
    ]
    orders = [
        f"{result.orders:,} placed in {result.wall_s:.1f} s, {result.committed:,} committed",
        f"{result.aborted:,} rolled back: {', '.join(reasons) or 'none'}",
        *([f"{result.unknown:,} without an outcome"] if result.unknown else []),
        *([f"{result.rejected:,} rejected"] if result.rejected else []),
    ]
    rows = {
        "orders": "\n".join(orders),
        "money": f"{_pounds(totals['captured_minor'])} charged, "
        f"{_pounds(totals['balance_minor'])} left in accounts, "
        f"{_pounds(totals['held_minor'])} on hold",
        "stock": f"{totals['units_sold']:,} units sold, {totals['units_on_hand']:,} left, "
        f"{totals['units_reserved']:,} reserved; "
        f"{totals['shipments_dispatched']:,} parcels shipped",
        "kill": _recovered(recovery),
        "checks": f"[bold green]audit ok[/bold green]: {result.audit['open']:,} open "
        "transactions, no violations\n[bold green]history ok[/bold green]: "
        "no caller got a wrong outcome",
    }
    if summary.check.counts["serial_replays"]:
        rows["checks"] += (
            "\n[bold green]serializable[/bold green]: running the orders one at a time gives the "
            "same results, refusals, stock and money"
        )
    table = Table.grid(Column(style="bold"), Column(), padding=(0, 2))
    for row in rows.items():
        table.add_row(*row)
    return table


def _recovered(recovery: Recovery) -> str:
    if recovery.took_ms is None:
        return "[yellow]no order reached the shard after the kill[/yellow]"
    return (
        f"shard-{KILLED_SHARD} answered a new order [bold]{recovery.took_ms:,.0f} ms[/bold] after "
        "the kill\nits orders in flight were recovered from the log and the ledgers"
    )


def _pounds(pence: int) -> str:
    return f"£{pence / 100:,.2f}"
