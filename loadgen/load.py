"""One run of the load generator: connect, load seed data, place orders, wait, audit, check."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, Self

import msgspec
from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, TimeElapsedColumn
from rich.progress import Progress as ProgressBar

from raytx.admin.audit.auditor import AuditReport, audit
from raytx.admin.health.bottleneck import Bottleneck, find_bottleneck
from raytx.client.client import Client
from raytx.client.connecting import connect
from raytx.definitions.settings import FaultSettings, Settings
from raytx.deploy.connection.attachment import Deployment
from raytx.deploy.connection.rehearsal import HOW_TO_REHEARSE
from raytx.deploy.databases.own_databases import database_opener
from raytx.errors import RaytxError, config_error
from raytx.loadgen.capacity_search import find_capacity
from raytx.loadgen.checker.check import RECOVERED, Limits, check
from raytx.loadgen.checker.replay import read_state_before
from raytx.loadgen.checker.report import CheckReport, verdict
from raytx.loadgen.clients.cpu_usage import CLIENT, Meter, Usage
from raytx.loadgen.clients.history import HistoryWriter, RecordedClient, histories, read_history
from raytx.loadgen.clients.interrupts import Interrupts
from raytx.loadgen.clients.measurements import Progress, Tally, Watch
from raytx.loadgen.clients.snapshot_reader import SnapshotWatcher
from raytx.loadgen.clients.step_retries import StepRetries
from raytx.loadgen.evidence import Evidence
from raytx.loadgen.fault_targets import actors_of, check_targets
from raytx.loadgen.load_plan import LoadPlan, Prepared, prepare
from raytx.loadgen.place import (
    END_WAIT_S_MAX,
    HEAD_START_NS,
    PlacedOrders,
    driver_processes,
    load_seed_data,
    place,
)
from raytx.loadgen.results.fault_results import measure_faults
from raytx.loadgen.results.summary import Summary, describe_children, explain_open_orders
from raytx.loadgen.timeline.injector import Injection, Injector
from raytx.loadgen.timeline.leases import Leases
from raytx.loadgen.timeline.random_timeline import RandomTimeline
from raytx.loadgen.timeline.schedule import ScheduledFault
from raytx.loadgen.timeline.status_samples import sampling_statuses
from raytx.loadgen.workloads.custom_flow import take_samples
from raytx.loadgen.workloads.workload import Answer
from raytx.orchestrator.transaction_log.reader import wait_until_finished
from raytx.patience import stretched
from raytx.storage.engines import place_at
from raytx.wire.statuses import ActorStatus, read_statuses

EARLY_END_WAIT_S_MAX = 5.0
LINE_EVERY_S: Final = 5.0
CODES_SHOWN: Final = 3
# Ledgers with more rows are not replayed, so that a long run ends soon after its last order.
REPLAY_ROWS_MAX = 5_000


def run_plan(
    plan: LoadPlan, console: Console, keep: Callable[[Summary], object] = lambda _: None
) -> Summary:
    """Place the orders of a plan, then audit the stores and check the history.

    After an interrupt, the summary covers the orders so far. A run that ends with an error, or with
    a second interrupt, is also audited and checked. The console shows the result of those checks
    before the error is raised. After an error, `keep` also gets a summary of the orders so far, if
    there are any.
    """
    plan.check()
    check_targets(plan)
    bound_ms = plan.capacity_p99_ms
    capacity = None
    # An invalid trace or flow is reported before anything starts.
    prepared = prepare(plan) if bound_ms is None else None
    with (
        Evidence("load", console) as evidence,
        LoadSession(plan, console, evidence, keep) as session,
    ):
        if bound_ms is None:
            session.run(plan, prepared)
        else:
            with suppress(_SearchInterruptedError):
                capacity = find_capacity(plan, bound_ms, session.run_step, console)
        return replace(session.conclude(), capacity=capacity)


class _SearchInterruptedError(Exception):
    """Ends a capacity search, whose last step then becomes the result."""


class LoadSession:
    """A context manager that connects, runs several plans in turn, and reports the last plan."""

    def __init__(
        self,
        plan: LoadPlan,
        console: Console,
        evidence: Evidence,
        keep: Callable[[Summary], object] = lambda _: None,
    ) -> None:
        self._plan = plan
        self._console = console
        self._evidence = evidence
        self._keep = keep
        self._placed: PlacedOrders | None = None
        self._limit: Bottleneck | None = None
        self._chaos = None if plan.chaos is None else RandomTimeline.parse(plan.chaos)
        self._injections: list[Injection] = []
        self._problems: list[str] = []
        self._interrupts = Interrupts()
        self._defers_interrupts = False
        self._is_concluded = False
        self._has_failed = False

    def __enter__(self) -> Self:
        plan = self._plan
        self._began_ms = time.time_ns() // 1_000_000
        with ExitStack() as files, ExitStack() as connection:
            path = plan.history or self._evidence.path / "history.jsonl"
            self._files = files.enter_context(histories(path))
            client = connection.enter_context(connected(plan))
            _check_databases(plan, client.deployment)
            history = connection.enter_context(HistoryWriter(self._files.main, "load"))
            self.deployment = client.deployment
            self._client = RecordedClient(client, history, plan.observed)
            self._earlier = read_state_before(plan.data, self.deployment.app, REPLAY_ROWS_MAX)
            self._files_kept = files.pop_all()
            self._connection = connection.pop_all()
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        with self._files_kept:
            try:
                self._connection.close()
            finally:
                checks = None if self._is_concluded else self._check_unfinished()
                if isinstance(error, Exception):
                    self._keep_unfinished(error, checks)

    def run(
        self, plan: LoadPlan, prepared: Prepared | None = None, watch: Watch | None = None
    ) -> PlacedOrders:
        """Load the seed data, place every order, and wait until all of them have ended."""
        self._placed = None
        if ":" in plan.workload:
            plan = replace(plan, first_sample=take_samples(plan.data, plan.samples_max))
            prepared = None
        self._prepared = prepared = prepared or prepare(plan)
        if plan.processes > 1:
            baskets = None if prepared.trace is None else prepared.trace.baskets
            files = self._files.more(plan.processes)
            with driver_processes(plan, prepared.workload.run, files, baskets) as drivers:
                return self._measure(drivers.place, drivers.statuses())
        load_seed_data(self._client, prepared)
        return self._measure(partial(place, self._client, prepared, watch=watch))

    def run_step(self, plan: LoadPlan) -> PlacedOrders:
        placed = self.run(plan)
        if self._interrupts.has_come():
            raise _SearchInterruptedError
        return placed

    def conclude(self) -> Summary:
        """Disconnect, then audit the stores and check the history."""
        self._connection.close()
        self._is_concluded = True
        prepared = self._prepared
        placed = self._placed
        assert placed is not None
        deployment = self.deployment
        plan = prepared.plan
        (audited, checked) = self._check()
        notes = []
        if not self._all_ended or audited.open or placed.tally.orders.outcomes[Answer.UNKNOWN]:
            notes += explain_open_orders(place_at(plan.data), prepared.workload.run, placed.tally)
        if any(flow.is_flow for flow in deployment.app.flows):
            notes += describe_children(place_at(plan.data), prepared.workload.run)
        if not self._all_ended:
            notes.append("transactions of the run were still open when it was audited")
        summary = self._summarize(placed, audited, checked, notes)
        self._evidence.is_failure = summary.has_findings
        return summary

    def _keep_unfinished(
        self, error: Exception, checks: tuple[AuditReport, CheckReport] | None
    ) -> None:
        placed = self._placed
        if placed is None or not placed.orders:
            return
        reason = str(error) if isinstance(error, RaytxError) else type(error).__name__
        self._problems.append(f"the run ended early: {reason}")
        self._has_failed = True
        audited, checked = checks or (AuditReport(), CheckReport())
        summary = self._summarize(placed, audited, checked, notes=[])
        self._keep(replace(summary, is_checked=checks is not None))

    def _summarize(
        self, placed: PlacedOrders, audited: AuditReport, checked: CheckReport, notes: list[str]
    ) -> Summary:
        prepared = self._prepared
        deployment = self.deployment
        plan = prepared.plan
        retries = self._retries.by_service()
        arrival_notes = [] if plan.arrivals is None else plan.arrivals.notes
        return Summary(
            run=prepared.workload.run,
            placed={"orders": placed.orders, **placed.contents},
            tally=placed.tally,
            usage=self._usage or self._meter.so_far(),
            audit=audited,
            check=checked,
            seed=plan.seed,
            settings={
                **plan.to_json(),
                # Take the p99 bound from the overall plan, because the plans of a search's
                # individual steps do not have it.
                "capacity_p99_ms": self._plan.capacity_p99_ms,
                "embedded": deployment.owned,
                **({"in_process": True} if deployment.record.is_without_ray else {}),
                "deployment": deployment.settings.model_dump(mode="json")
                | {"faults": self._faults},
            },
            skipped_returns=placed.skipped,
            unmatched_return_lines=prepared.unmatched_return_lines,
            rows=None if prepared.trace is None else prepared.trace.account(),
            notes=[*arrival_notes, *notes],
            limit=self._limit,
            ended=placed.ended,
            step_retries={name: retries[name] for name in deployment.app.by_service},
            timeline=measure_faults(
                self._due_injections(), placed.ended, deployment.settings.shards
            ),
            chaos_seed=None if self._chaos is None else self._chaos.seed,
            problems=self._problems,
            is_interrupted=self._interrupts.has_come(),
            begin_ns=placed.begin_ns,
            began_at=_local_time(placed.begin_ns).isoformat(timespec="seconds"),
        )

    def _due_injections(self) -> list[Injection]:
        # Nobody has asked for the times of random faults, so the load may end before them.
        may_end_first = self._chaos is not None or self._interrupts.has_come() or self._has_failed
        return [
            one
            for one in self._injections
            if one.strikes or not (may_end_first and one.is_cut_short)
        ]

    def _measure(
        self, place_all: Callable[..., PlacedOrders], drivers: Sequence[ActorStatus] = ()
    ) -> PlacedOrders:
        plan = self._prepared.plan
        history = self._client.history
        began_ms = time.time_ns() // 1_000_000
        meter = Meter(lambda: [*self._actor_statuses(), *drivers])
        total = None if plan.is_timed else self._prepared.workload.orders
        watcher = SnapshotWatcher(plan.data, self.deployment.app, history)
        before = read_statuses(self.deployment.statuses())
        self._faults = _faults_on(plan, self.deployment.settings, before)
        self._retries = retries = StepRetries(before)
        self._meter = meter
        self._usage: Usage | None = None
        self._defer_interrupts()
        began_s = time.monotonic()
        with (
            _shown(self._console, total, meter, self._interrupts) as show,
            watcher if plan.watch else nullcontext(),
            self._with_faults(plan, retries) as begin_ns,
        ):
            self._placed = placed = place_all(
                progress=show,
                begin_ns=begin_ns,
                is_interrupted=self._interrupts.has_come,
                keep=partial(self._note_placed, retries),
            )
        # Stop measuring only the clients, which are idle by now. The actors' work after the last
        # outcome is still part of an order's cost.
        meter.end_clients()
        took_s = time.monotonic() - began_s
        after = read_statuses(self.deployment.statuses())
        wait_s = EARLY_END_WAIT_S_MAX if self._interrupts.has_come() else stretched(END_WAIT_S_MAX)
        self._all_ended = self._wait_until_ended(wait_s, began_ms)
        retries.read(after)
        self._usage = meter.stop()
        generator_cores = self._usage.cpu_s.get(CLIENT, 0) / took_s / plan.processes
        self._limit = find_bottleneck(before, after, generator_cores)
        for _ in range(self._usage.restarts):
            history.note(RECOVERED)
        return placed

    def _note_placed(self, retries: StepRetries, placed: PlacedOrders) -> None:
        """Note what the summary needs after an error, while the deployment is still connected."""
        self._placed = placed
        with suppress(RaytxError):
            retries.read(read_statuses(self.deployment.statuses()))

    def _defer_interrupts(self) -> None:
        """From the first order until the session ends, an interrupt must not lose the result."""
        if not self._defers_interrupts:
            self._defers_interrupts = True
            self._files_kept.enter_context(self._interrupts.deferred())

    @contextmanager
    def _with_faults(self, plan: LoadPlan, retries: StepRetries) -> Iterator[int | None]:
        """Inject the plan's faults during a block. Yield when its orders must begin, if at all."""
        if not plan.fault_option:
            yield None
            return
        deployment = self.deployment
        say = partial(self._console.print, highlight=False, markup=False, soft_wrap=True)
        timeline = self._timeline(plan)
        injector = Injector(deployment, timeline, plan.seed, say)
        self._injections = injector.injections
        leases = Leases(deployment, plan.seeded_faults, timeline)
        with ExitStack() as stack:
            stack.enter_context(leases.held())
            begin_ns = time.perf_counter_ns() + HEAD_START_NS
            stack.enter_context(leases.renewing(begin_ns))
            stack.enter_context(injector.running(begin_ns))
            if plan.needs_processes:
                readers = (retries.read, injector.note_successors)
                stack.enter_context(sampling_statuses(deployment, *readers))
            yield begin_ns
        if leases.problem:
            self._problems.append(f"--fault was off for a part of the run: {leases.problem}")

    def _timeline(self, plan: LoadPlan) -> Sequence[ScheduledFault]:
        if self._chaos is None:
            return plan.timeline
        record = self.deployment.record
        return self._chaos.draw(actors_of(record.services, record.shards), plan.load_s)

    def _actor_statuses(self) -> Sequence[ActorStatus]:
        statuses = read_statuses(self.deployment.statuses())
        if not self.deployment.record.is_without_ray:
            return statuses
        # The actors share one process, so their CPU times cannot be told apart.
        return [msgspec.structs.replace(status, role="process") for status in statuses]

    def _wait_until_ended(self, limit_s: float, since_ms: int) -> bool:
        limit_s = min(self._plan.patience_s, limit_s)
        return wait_until_finished(place_at(self._plan.data), limit_s, since_ms=since_ms)

    def _check(self) -> tuple[AuditReport, CheckReport]:
        data = self._plan.data
        app = self.deployment.app
        audited = audit(data, app)
        history = read_history(self._files.all)
        limits = Limits(replay_rows_max=REPLAY_ROWS_MAX)
        return audited, check(history, data, app, limits, audited, earlier=self._earlier)

    def _check_unfinished(self) -> tuple[AuditReport, CheckReport] | None:
        say = partial(self._console.print, highlight=False, soft_wrap=True)
        say("the run ended early; checking the orders placed so far:")
        try:
            # An embedded deployment needs no wait here, because it waits for its open transactions
            # when it stops.
            if not self.deployment.owned:
                self._wait_until_ended(EARLY_END_WAIT_S_MAX, self._began_ms)
            audited, checked = self._check()
        except RaytxError as error:
            # Only print this error, so that the caller still gets the original error that ended the
            # run.
            say(f"[red]the orders placed so far cannot be checked: {escape(str(error))}[/red]")
            return None
        worst = f": {audited.violations:,} violations, worst: {audited.worst_violation}"
        details = escape("" if audited.ok else worst)
        say(f"{verdict('audit', ok=audited.ok)}{details}; {audited.open:,} open")
        self._console.print(verdict("history", ok=True) if checked.ok else checked.render())
        return audited, checked


@contextmanager
def connected(plan: LoadPlan) -> Iterator[Client]:
    """Connect to a running deployment that matches the plan, or start an embedded one."""
    settings = plan.settings()
    # Kills and freezes need Ray. Otherwise, RAYTX_IN_PROCESS decides unless --in-process is given.
    in_process = False if plan.needs_processes else plan.in_process or None
    running = place_at(plan.data).running()
    joins = running is not None and running.state != "stopping"
    start_with = None if joins else settings
    with connect(plan.data, app=plan.app, settings=start_with, in_process=in_process) as client:
        if joins or not client.deployment.owned:
            check_attached(plan, client.deployment.settings)
        yield client


def _check_databases(plan: LoadPlan, deployment: Deployment) -> None:
    """Raise before the first order if the audit could not read a service's database.

    A running deployment has the URLs from its own environment, which this process may lack.
    """
    for name, service in deployment.app.databases.items():
        if name in deployment.record.services:
            open_database = database_opener(place_at(plan.data), service)
            open_database().close()


def _faults_on(
    plan: LoadPlan, settings: Settings, statuses: Sequence[ActorStatus]
) -> dict[str, dict[str, Any]]:
    """Return the simulated failures of the whole run: the deployment's own, and the plan's."""
    seeds = {service: {"seed": faults.seed} for service, faults in settings.faults.items()}
    # The statuses also have the failures that a program has switched since the start.
    found = {
        status.role: seeds.get(status.role, {}) | status.faults
        for status in statuses
        if status.faults
    }
    for service, values in plan.seeded_faults.items():
        found[service] = found.get(service, {}) | values
    return {name: FaultSettings.model_validate(one).model_dump() for name, one in found.items()}


def _local_time(at_ns: int) -> datetime:
    """Convert a `time.perf_counter_ns` value to local time with a time zone."""
    ago = timedelta(microseconds=(time.perf_counter_ns() - at_ns) / 1_000)
    return datetime.now().astimezone() - ago


def check_attached(plan: LoadPlan, running: Settings) -> None:
    """Raise E_CONFIG, naming the option, if a running deployment does not fit the plan."""
    place = place_at(plan.data)
    where = f"a deployment already runs on {place.data if place.is_shared else plan.data}"
    if plan.fault_option and not running.is_rehearsal:
        raise config_error(
            f"{plan.fault_option}: {where}, and was not started for rehearsals: stop it with "
            f"raytx down, and {HOW_TO_REHEARSE}"
        )
    if plan.shards not in (None, running.shards):
        problem = f"--shards: {where} with {running.shards} shards"
    elif plan.transport not in (None, running.transport):
        problem = f"--transport: {where} over {running.transport}"
    else:
        return
    raise config_error(f"{problem}: stop it with raytx down")


@contextmanager
def _shown(
    console: Console, total: int | None, meter: Meter, interrupts: Interrupts
) -> Iterator[Progress]:
    """Sample the CPU and show progress, as a bar on a terminal or as periodic lines elsewhere."""
    columns = "orders", BarColumn(), "{task.description}", TimeElapsedColumn()
    bar = ProgressBar(*columns, console=console, disable=not console.is_terminal, transient=True)
    task = bar.add_task("", total=total)
    lined_s = time.monotonic()
    is_stopping = False

    def show(tally: Tally, in_flight: int) -> None:
        nonlocal lined_s, is_stopping
        if interrupts.has_come() and not is_stopping:
            is_stopping = True
            console.print("interrupted: finishing the result; press Ctrl-C again to discard it")
        done, text = describe(tally, in_flight, total, meter.recovered)
        bar.update(task, completed=done, description=escape(text))
        if not console.is_terminal and time.monotonic() - lined_s >= LINE_EVERY_S:
            lined_s = time.monotonic()
            console.print(f"orders {text}", highlight=False, markup=False, soft_wrap=True)
        meter.sample()

    with bar:
        yield show


def describe(tally: Tally, in_flight: int, total: int | None, recovered: int) -> tuple[int, str]:
    """Return the number of ended orders, and a progress line.

    The line shows the counts so far and the metrics of the last whole second.
    """
    counts = tally.orders
    done = counts.outcomes.total()
    last = max(tally.seconds, default=0)
    second = tally.seconds.get(last - 1) or tally.seconds.get(last)
    parts = [f"{done:,}" if total is None else f"{done:,} of {total:,}"]
    if second is not None:
        p50 = second.percentile_ms(50)
        p99 = second.percentile_ms(99)
        parts[0] += f": {second.outcomes[Answer.COMMITTED]:,} committed/s"
        parts += [] if p50 is None else [f"p50 {p50:,.1f} p99 {p99:,.1f} ms"]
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
