"""`raytx demo`: place a shop's orders, kill one shard midway, then audit the result."""

import itertools
import os
import signal
import time
from collections.abc import Sequence
from decimal import Decimal
from pathlib import Path

from rich.console import Console
from rich.markup import escape
from rich.panel import Panel
from rich.table import Column, Table

from raytx.deploy.connection.attachment import Deployment
from raytx.deploy.in_process.hosts import InProcessDeployment
from raytx.errors import unreachable_error
from raytx.loadgen.chaos.find_processes import require_unused
from raytx.loadgen.chaos.recovery_times import Kill, RecoveryTimer
from raytx.loadgen.evidence import Evidence
from raytx.loadgen.load import LoadSession
from raytx.loadgen.load_plan import LoadPlan, Prepared, prepare
from raytx.loadgen.results.summary import Summary
from raytx.wire.statuses import ActorStatus, read_statuses

ORDERS = 2_000
CONCURRENCY = 64
SHARDS = 2
KILLED = "shard-0"
KILL_AT_PERCENT = 40
DECLINED = 0.03
STOCK_SHARE = Decimal("0.98")
REASONS = {"OUT_OF_STOCK": "out of stock", "SIMULATED_DECLINE": "payment declined"}


class KillAndRecover:
    """Kills one shard midway, and measures the time until the shard answers a new order."""

    def __init__(
        self, deployment: Deployment, statuses: Sequence[ActorStatus], console: Console
    ) -> None:
        pid = next(status.pid for status in statuses if status.name == KILLED)
        if pid is None:
            raise unreachable_error(f"cannot find the pid of {KILLED}, because it does not answer")
        self._pid = pid
        self._console = console
        self._outcomes = itertools.count(1)
        self._deployment = deployment
        self._timer = RecoveryTimer(SHARDS, self._on_recovery)
        self.text = "[yellow]no order reached the shard after the kill[/yellow]"

    def watch(self, key: str, began_ns: int, ended_ns: int) -> None:
        self._timer.see(key, began_ns, ended_ns, committed=False)
        if next(self._outcomes) == ORDERS * KILL_AT_PERCENT // 100:
            self._timer.add(Kill(number=0, actor=KILLED, at_ns=time.perf_counter_ns()))
            self._console.print(f"{self._kill()}, orders in flight")

    def _kill(self) -> str:
        if isinstance(self._deployment, InProcessDeployment):
            self._deployment.crash(KILLED)
            return f"[bold red]crash[/bold red] {KILLED} loses its memory"
        os.kill(self._pid, signal.SIGKILL)
        return f"[bold red]kill -9[/bold red] {KILLED} (pid {self._pid})"

    def _on_recovery(self, _: Kill, took_ms: float) -> None:
        self.text = (
            f"{KILLED} answered a new order [bold]{took_ms:,.0f} ms[/bold] after the kill\n"
            "its orders in flight were recovered from the log and the ledgers"
        )


def run_demo(
    app: str, console: Console, *, data: Path | None = None, seed: int = 1, in_process: bool = False
) -> Summary:
    """Run the demo on `data`, or on a temporary directory.

    Raises:
        DefiniteError: E_DATA_DIR_IN_USE when a deployment already runs on `data`.
    """
    with Evidence("demo", console) as evidence:
        data = data or evidence.path / "data"
        require_unused(data, "the demo")
        plan = LoadPlan(
            data=data,
            app=app,
            orders=ORDERS,
            concurrency=CONCURRENCY,
            shards=SHARDS,
            seed=seed,
            in_process=in_process,
            stock_share=STOCK_SHARE,
            faults={"payment": {"decline": DECLINED}},
        )
        prepared = prepare(plan)
        console.print(_panel_of_plan(prepared))
        began_s = time.monotonic()
        with LoadSession(plan, console, evidence) as session:
            statuses = read_statuses(session.deployment.statuses())
            console.print(_panel_of_actors(statuses, time.monotonic() - began_s))
            recovery = KillAndRecover(session.deployment, statuses, console)
            session.run(plan, prepared, recovery.watch)
            summary = session.conclude()
    shown = _overview(summary, recovery) if summary.ok else summary.render()
    console.print(Panel(shown, title="summary", title_align="left"))
    return summary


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


def _panel_of_actors(statuses: Sequence[ActorStatus], took_s: float) -> Panel:
    table = Table("actor", "pid", "state", box=None)
    for status in statuses:
        table.add_row(status.name, str(status.pid), status.state)
    return Panel(table, title=f"deployed in {took_s:.1f} s", title_align="left")


def _overview(summary: Summary, recovery: KillAndRecover) -> Table:
    """Return the short summary of a successful run. Failed runs show all details instead."""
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
        "kill": recovery.text,
        "checks": f"[bold green]audit ok[/bold green]: {result.audit['open']:,} open "
        "transactions, no violations\n[bold green]history ok[/bold green]: "
        "no caller got a wrong outcome",
    }
    table = Table.grid(Column(style="bold"), Column(), padding=(0, 2))
    for row in rows.items():
        table.add_row(*row)
    return table


def _pounds(pence: int) -> str:
    return f"£{pence / 100:,.2f}"
