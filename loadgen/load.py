"""One run of the load generator: connect, load seed data, place orders, wait, audit, check."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, Self

from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, TextColumn, TimeElapsedColumn
from rich.progress import Progress as ProgressBar

from raytx.loadgen.capacity_search import find_capacity
from raytx.loadgen.chaos.during_load import ChaosSummary, inject_during_load
from raytx.loadgen.checker.check import RECOVERED, Limits, check
from raytx.loadgen.checker.replay import NO_STATES, StateBefore, read_state_before
from raytx.loadgen.clients.closed_loop import Milestone
from raytx.loadgen.clients.cpu_usage import Meter, Usage
from raytx.loadgen.clients.history import (
    Histories,
    History,
    HistoryWriter,
    RecordedClient,
    histories,
    read_history,
)
from raytx.loadgen.clients.measurements import Progress, Tally, Watch
from raytx.loadgen.clients.snapshot_reader import SnapshotWatcher
from raytx.loadgen.load_plan import LoadPlan, Prepared, prepare
from raytx.loadgen.place import PlacedOrders, driver_processes, load_seed_data, place
from raytx.loadgen.results.schema import CapacityResult
from raytx.loadgen.results.summary import Summary
from raytx.loadgen.workloads.custom_saga import take_samples
from raytx.loadgen.workloads.workload import Answer
from raytx.orchestrator.admin.audit import audit
from raytx.orchestrator.client.client import Client, connect
from raytx.orchestrator.core.settings import Settings
from raytx.orchestrator.deploy.attachment import Deployment
from raytx.orchestrator.errors import RaytxError, config_error
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.transaction_log.reader import wait_until_finished

STATUS_TIMEOUT_S = 2.0
END_WAIT_S_MAX = 30.0
EARLY_END_WAIT_S_MAX = 5.0
LINE_EVERY_S: Final = 5.0
CODES_SHOWN: Final = 3
# A long run should end soon after its last order: larger ledgers are not replayed
LIMITS = Limits(replay_rows_max=5_000)

Statuses = Callable[[], Sequence[Mapping[str, Any]]]


@dataclass(frozen=True, slots=True)
class UncheckedRun:
    placed: PlacedOrders
    usage: Usage
    settings: Settings
    embedded: bool
    all_ended: bool


def run_load(plan: LoadPlan, console: Console) -> Summary:
    """Place the orders of a plan, then audit the stores and check the history.

    A run that ends with an error or an interrupt is also audited and checked; the console shows
    that result before the error is raised.
    """
    plan.check()
    prepared = None if plan.capacity_p99_ms is not None else prepare(plan)
    capacity: CapacityResult | None = None
    with histories(plan.history) as files:
        with (
            _checked_in_any_case(plan, files, console) as reached,
            connected(plan) as client,
            HistoryWriter(files.main, "load") as history,
        ):
            reached.append(client.deployment)
            app = client.deployment.app
            earlier = read_state_before(plan.data, app, LIMITS.replay_rows_max)
            runner = _Runner(client, RecordedClient(client, history, plan.observed), files, console)
            if plan.capacity_p99_ms is not None:
                capacity = find_capacity(
                    plan, plan.capacity_p99_ms, lambda step: runner.run(step).placed, console
                )
            else:
                runner.run(plan, prepared)
        last, unchecked = runner.last[0]
        summary = conclude(last, unchecked, app, read_history(files.all), earlier)
    # The last run's plan has no bound, since it is a step of the search
    summary.settings = {**summary.settings, "capacity_p99_ms": plan.capacity_p99_ms}
    summary.chaos = runner.chaos
    summary.capacity = capacity
    return summary


@dataclass(slots=True)
class _Runner:
    """Places the orders of one plan after another, and keeps the last run."""

    client: Client
    recorded: RecordedClient
    files: Histories
    console: Console
    chaos: ChaosSummary | None = None
    last: list[tuple[Prepared, UncheckedRun]] = field(default_factory=list)

    def run(self, plan: LoadPlan, prepared: Prepared | None = None) -> UncheckedRun:
        if ":" in plan.workload:
            plan = replace(plan, first_sample=take_samples(plan.data, plan.samples_max))
            prepared = prepare(plan)
        prepared = prepare(plan) if prepared is None else prepared
        if plan.processes == 1:
            load_seed_data(self.recorded, prepared)
            with self._chaos(plan) as watch:
                unchecked = drive(self.recorded, prepared, self.console, watch=watch)
        else:
            unchecked = self._run_in_processes(plan, prepared)
        self.last = [(prepared, unchecked)]
        return unchecked

    def _run_in_processes(self, plan: LoadPlan, prepared: Prepared) -> UncheckedRun:
        deployment = self.client.deployment
        baskets = None if prepared.trace is None else prepared.trace.baskets
        with driver_processes(
            plan, prepared.workload.run, self.files.more(plan.processes), baskets
        ) as drivers:
            return drive(
                self.recorded,
                prepared,
                self.console,
                place_all=drivers.place,
                statuses=lambda: [*deployment.statuses(STATUS_TIMEOUT_S), *drivers.statuses()],
            )

    @contextmanager
    def _chaos(self, plan: LoadPlan) -> Iterator[Watch | None]:
        if plan.chaos is None:
            yield None
            return
        with inject_during_load(plan.chaos, self.client.deployment, self.console) as (
            outcomes,
            self.chaos,
        ):
            yield outcomes.watch


@contextmanager
def _checked_in_any_case(
    plan: LoadPlan, files: Histories, console: Console
) -> Iterator[list[Deployment]]:
    """Audit and check a run that fails, once its deployment is added to the yielded list."""
    began_ms = time.time_ns() // 1_000_000
    reached: list[Deployment] = []
    try:
        yield reached
    except BaseException:
        for deployment in reached:
            try:
                _check_unfinished(plan, deployment, files, console, began_ms)
            except RaytxError as error:
                # The caller gets the error that ended the run, not this one
                console.print(
                    f"[red]the orders placed so far cannot be checked: {escape(str(error))}[/red]",
                    soft_wrap=True,
                )
        raise


def _check_unfinished(
    plan: LoadPlan, deployment: Deployment, files: Histories, console: Console, began_ms: int
) -> None:
    console.print("the run ended early; checking the orders placed so far:", soft_wrap=True)
    # An embedded deployment waits for its open transactions when it stops
    if not deployment.owned:
        wait_until_finished(
            place_at(plan.data), min(plan.patience_s, EARLY_END_WAIT_S_MAX), since_ms=began_ms
        )
    audited = audit(plan.data, deployment.app)
    checked = check(read_history(files.all), plan.data, deployment.app, LIMITS, audited)
    worst = (
        ""
        if audited.ok
        else f": {audited.violations:,} violations, worst: {escape(str(audited.worst_violation))}"
    )
    console.print(
        f"{_verdict('audit', ok=audited.ok)}{worst}; {audited.open:,} open",
        highlight=False,
        soft_wrap=True,
    )
    console.print(_verdict("history", ok=True) if checked.ok else checked.render(), highlight=False)


def _verdict(what: str, *, ok: bool) -> str:
    return f"[bold green]{what} ok[/bold green]" if ok else f"[bold red]{what} FAILED[/bold red]"


@contextmanager
def connected(plan: LoadPlan) -> Iterator[Client]:
    """Connect to the running deployment, which must fit the plan, or else embed one."""
    settings = plan.settings()
    with connect(plan.data, app=plan.app, settings=settings) as client:
        deployment = client.deployment
        unknown = settings.faults.keys() - deployment.app.by_service.keys()
        if unknown:
            raise config_error(f"--fault: the app has no service {', '.join(sorted(unknown))}")
        if not deployment.owned:
            check_attached(plan, deployment.settings)
        yield client


def drive(
    client: RecordedClient,
    prepared: Prepared,
    console: Console,
    *,
    milestones: Sequence[Milestone] = (),
    watch: Watch | None = None,
    place_all: Callable[[Progress], PlacedOrders] | None = None,
    statuses: Statuses | None = None,
) -> UncheckedRun:
    """Place every order, then wait until no transaction of the run is open.

    `place_all` places them in other processes instead of this one. `statuses` lists the other
    processes whose CPU is counted, by default the deployment's actors.
    """
    plan, deployment = prepared.plan, client.deployment
    began_ms = time.time_ns() // 1_000_000
    meter = Meter(statuses or partial(deployment.statuses, STATUS_TIMEOUT_S))
    watcher = SnapshotWatcher(plan.data, deployment.app, client.history)
    timed = plan.duration_s is not None or plan.arrivals is not None
    with (
        ProgressView(console, None if timed else prepared.workload.orders) as view,
        watcher if plan.watch else nullcontext(),
    ):

        def progress(tally: Tally, in_flight: int) -> None:
            view.show(tally, in_flight, meter.recovered)
            meter.sample()

        if place_all is None:
            placed = place(client, prepared, milestones=milestones, watch=watch, progress=progress)
        else:
            placed = place_all(progress)
    # The actors' work after the last outcome is part of an order's cost; the clients only wait
    meter.end_clients()
    all_ended = wait_until_finished(
        place_at(plan.data), min(plan.patience_s, END_WAIT_S_MAX), since_ms=began_ms
    )
    usage = meter.stop()
    for _ in range(usage.restarts):
        client.history.note(RECOVERED)
    return UncheckedRun(placed, usage, deployment.settings, deployment.owned, all_ended)


def conclude(
    prepared: Prepared,
    unchecked: UncheckedRun,
    app: App,
    history: History,
    earlier: Mapping[str, StateBefore] = NO_STATES,
) -> Summary:
    plan, placed = prepared.plan, unchecked.placed
    audited = audit(plan.data, app)
    notes = [] if plan.arrivals is None else list(plan.arrivals.notes)
    if not unchecked.all_ended:
        notes.append("transactions of the run were still open when it was audited")
    return Summary(
        run=prepared.workload.run,
        placed={"orders": placed.orders, **placed.contents},
        tally=placed.tally,
        usage=unchecked.usage,
        audit=audited,
        check=check(history, plan.data, app, LIMITS, audited, earlier=earlier),
        seed=plan.seed,
        settings={
            **plan.to_json(),
            "embedded": unchecked.embedded,
            "deployment": unchecked.settings.model_dump(mode="json"),
        },
        skipped_returns=placed.skipped,
        unmatched_return_lines=prepared.unmatched_return_lines,
        rows=None if prepared.trace is None else prepared.trace.account(),
        notes=notes,
        begin_ns=placed.begin_ns,
        began_at=_local_time(placed.begin_ns).isoformat(timespec="seconds"),
    )


def _local_time(at_ns: int) -> datetime:
    """Return the local time, with its zone, of a moment by `time.perf_counter_ns`."""
    ago = timedelta(microseconds=(time.perf_counter_ns() - at_ns) / 1_000)
    return datetime.now().astimezone() - ago


def check_attached(plan: LoadPlan, running: Settings) -> None:
    """Raise E_CONFIG, naming the option, if a running deployment does not fit the plan."""
    place = place_at(plan.data)
    where = f"a deployment already runs on {place.data if place.is_shared else plan.data}"
    if plan.faults:
        problem = f"--fault: {where}; simulated failures need an embedded one"
    elif plan.shards not in (None, running.shards):
        problem = f"--shards: {where} with {running.shards} shards"
    elif plan.transport not in (None, running.transport):
        problem = f"--transport: {where} over {running.transport}"
    else:
        return
    raise config_error(f"{problem}: stop it with raytx down")


class ProgressView:
    """Shows progress as a bar on a terminal, or else as a line every few seconds."""

    def __init__(self, console: Console, total: int | None) -> None:
        self._console, self._total = console, total
        self._lined_s = time.monotonic()
        self._bar = ProgressBar(
            TextColumn("orders"),
            BarColumn(),
            TextColumn("{task.fields[note]}"),
            TimeElapsedColumn(),
            console=console,
            disable=not console.is_terminal,
            transient=True,
        )
        self._task = self._bar.add_task("orders", total=total, note="")

    def __enter__(self) -> Self:
        self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._bar.stop()

    def show(self, tally: Tally, in_flight: int, recovered: int = 0) -> None:
        now_s = time.monotonic()
        done, text = describe(tally, in_flight, self._total, recovered)
        if self._console.is_terminal:
            self._bar.update(self._task, completed=done, note=text)
        elif now_s - self._lined_s >= LINE_EVERY_S:
            self._lined_s = now_s
            self._console.print(f"orders {text}", highlight=False, soft_wrap=True)


def describe(tally: Tally, in_flight: int, total: int | None, recovered: int) -> tuple[int, str]:
    """Return the number of ended orders, and a line with the counts and the last whole second."""
    counts = tally.orders
    done = counts.outcomes.total()
    last = max(tally.seconds, default=0)
    second = tally.seconds.get(last - 1) or tally.seconds.get(last)
    parts = [f"{done:,}" if total is None else f"{done:,} of {total:,}"]
    if second is not None:
        p50, p99 = second.percentile_ms(50), second.percentile_ms(99)
        parts[0] += f": {second.outcomes.total():,}/s"
        parts.append(f"p50 {p50:,.1f} p99 {p99:,.1f} ms")
    codes = ", ".join(
        f"{code} {number:,}" for code, number in counts.aborted_by_code.most_common(CODES_SHOWN)
    )
    parts.append(f"{counts.outcomes[Answer.COMMITTED]:,} committed")
    parts.append(f"{counts.outcomes[Answer.ABORTED]:,} aborted" + (f" ({codes})" if codes else ""))
    parts += [
        f"{counts.outcomes[kind]:,} {kind.name.lower()}"
        for kind in (Answer.REJECTED, Answer.UNKNOWN)
        if counts.outcomes[kind]
    ]
    parts.append(f"{in_flight:,} in flight")
    parts += [f"{recovered:,} recovered"] if recovered else []
    return done, ", ".join(parts)
