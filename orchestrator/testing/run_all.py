"""Runs the contract check, crash sweep and schedules of `raytx test`, and formats the results."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from importlib import import_module
from itertools import chain, islice
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raytx.orchestrator.core.saga import Saga
from raytx.orchestrator.errors import DefiniteError, ErrorCode, OutsideCall
from raytx.orchestrator.import_path import import_error_message
from raytx.orchestrator.runtime.app import App, load_app
from raytx.orchestrator.runtime.participant import refuse_own_tables
from raytx.orchestrator.storage.postgres.url import DatabaseUrl
from raytx.orchestrator.testing.contract.check import check_app, services_of
from raytx.orchestrator.testing.contract.events import bodies_of
from raytx.orchestrator.testing.contract.report import ContractReport
from raytx.orchestrator.testing.simulation.crash_sweep import SweepReport, sweep
from raytx.orchestrator.testing.simulation.schedule import Run
from raytx.orchestrator.testing.simulation.simulator import (
    Explored,
    OpeningError,
    Simulator,
    explore,
    tell,
)
from raytx.orchestrator.testing.simulation.workload import Workload, flows_of
from raytx.orchestrator.testing.simulation.world import ViolationError
from raytx.orchestrator.user_code import (
    Tracebacks,
    describe_failure,
    failed_in_app,
    tracebacks_collected,
)

CHUNK = 1_000
POSTGRES_CHUNK = 50
# Gets a saga's name and a line that says how far its test is
Progress = Callable[[str, str], None]

# By their letters in docs/contributing/verification.md
GUARANTEES = {
    "A": "all or nothing",
    "C": "the services' audits pass",
    "D": "one durable decision",
    "E": "no needless message or wait",
    "F": "superseded shards get no answer",
    "H": "nothing stays held",
    "I": "transactions and snapshots are serializable",
    "K": "callers get the true outcome",
    "L": "every transaction ends",
    "M": "steps follow the ledger's table",
    "R": "stored data is right",
    "W": "flows wake when they should, and no event is lost",
    "X": "each effect happens once",
    "bug": "no process raises",
}


@dataclass(frozen=True, slots=True)
class Plan:
    """The options of one `raytx test` run.

    Attributes:
        target: MODULE:SAGA, or MODULE:APP for every saga of the app that has an example.
        app: MODULE:APP; "" = the app in the saga's module that has the saga.
        seeds: number of random schedules for each saga.
        first_seed: seed of the first one.
        minutes: how long to run random schedules of all sagas together; 0 = as many as `seeds`.
        pairs: at most so many pairs of crashes for each outcome; None = all of them.
        parts: which of "contract", "sweep" and "simulator" to run.
        workers: processes that run schedules.
        on_disk: whether schedules use the real databases on simulated disks: slower, but with more
            kinds of disk faults.
        postgres: a database in which sweep and schedules run, in scratch schemas.
        ignore_keys, ignore_attributes: see `check_app`.
        schema: an SQL file that creates the tables of the app's `SqlService`s.
    """

    target: str
    app: str = ""
    seeds: int = 2_000
    first_seed: int = 0
    minutes: float = 0.0
    pairs: int | None = 200
    parts: tuple[str, ...] = ("contract", "sweep", "simulator")
    workers: int = 1
    on_disk: bool = False
    postgres: DatabaseUrl | None = None
    ignore_keys: Sequence[str] = ()
    ignore_attributes: Sequence[str] = ()
    schema: Path | None = None

    @property
    def chunk(self) -> int:
        """How many schedules a process runs at a time."""
        return POSTGRES_CHUNK if self.postgres else CHUNK


@dataclass(slots=True)
class Results:
    """The results of a plan.

    Attributes:
        contracts: reports of the services that the sagas use, and of the flows.
        sweeps: crash sweeps, by saga.
        explored: random schedules, by saga.
        shrunk: the first violation of the simulator, reduced to as few faults as possible, and its
            saga.
        elapsed_s: seconds, by part.
        tracebacks: of what the app's code has raised, whether a check failed for it or not.
    """

    contracts: list[ContractReport] = field(default_factory=list)
    sweeps: dict[str, SweepReport] = field(default_factory=dict)
    explored: dict[str, Explored] = field(default_factory=dict)
    shrunk: tuple[str, Run] | None = None
    elapsed_s: dict[str, float] = field(default_factory=dict)
    tracebacks: Tracebacks = field(default_factory=dict)

    @property
    def ok(self) -> bool:
        return (
            all(report.ok for report in self.contracts)
            and self.shrunk is None
            and all(report.violation is None for report in self.sweeps.values())
        )


def find_sagas(plan: Plan) -> tuple[App, str, list[str]]:
    """Return the app, its import path, and the names of the sagas to test.

    Raises:
        DefiniteError: E_CONFIG, naming what was not found.
    """
    module_name, _, attribute = plan.target.partition(":")
    try:
        module = import_module(module_name)
        found = getattr(module, attribute)
    except DefiniteError:
        # An invalid saga or service has a message of its own.
        raise
    except Exception as error:
        if failed_in_app(error):
            text = f"{plan.target!r} fails when it is imported: {describe_failure(error)}"
            raise DefiniteError(ErrorCode.CONFIG, text) from error
        text = import_error_message(plan.target, error, "package.module:saga or package.module:app")
        raise DefiniteError(ErrorCode.CONFIG, text) from None
    if isinstance(found, App):
        names = [saga.name for saga in found.sagas if saga.example is not None]
        return found, plan.target, list(dict.fromkeys(names))
    if not isinstance(found, Saga):
        raise DefiniteError(
            ErrorCode.CONFIG,
            f"{plan.target!r} is a {type(found).__name__}, neither a Saga nor an App",
        )
    path = plan.app or _app_with(module, found)
    return load_app(path), path, [found.name]


def run_all(plan: Plan, progress: Progress = lambda _saga, _line: None) -> Results:
    """Run a plan, up to the first violation that the sweep or the simulator finds.

    Raises:
        DefiniteError: E_CONFIG, E_SAGA_DEFINITION; E_SERVICE_ERROR where code of the app raised
            outside of any handler, for example in an audit, or made a real external call.
            The message ends with the tracebacks of what the app's code has raised.
    """
    with _app_errors_reported(plan) as tracebacks:
        return _run_all(plan, progress, Results(tracebacks=tracebacks))


def tell_raised(tracebacks: Tracebacks) -> list[str]:
    """Give each traceback a heading, after an empty line."""
    return [f"\nthe app's code raised:\n{text}" for text in tracebacks.values()]


@contextmanager
def _app_errors_reported(plan: Plan) -> Iterator[Tracebacks]:
    """Collect what the app's code raises in this process, and add it to an error that ends it."""
    with tracebacks_collected() as tracebacks:
        try:
            yield tracebacks
        except (Exception, OutsideCall, BaseExceptionGroup) as error:
            if isinstance(error, DefiniteError):
                code, text = error.code, error.message
            elif failed_in_app(error):
                code, text = ErrorCode.SERVICE_ERROR, f"{plan.target}: {describe_failure(error)}"
            else:
                raise
            raise DefiniteError(code, "\n".join([text, *tell_raised(tracebacks)])) from error


def _run_all(plan: Plan, progress: Progress, results: Results) -> Results:
    app, path, names = find_sagas(plan)
    _check_database_options(plan, app)
    for flow in flows_of(app):
        for event in flow.events if flow.name in names else ():
            # Without sample bodies, every wait would merely time out
            bodies_of(event)
    if "contract" in plan.parts:
        began_s = time.monotonic()
        results.contracts = _check_contracts(plan, app, names)
        results.elapsed_s["contract"] = time.monotonic() - began_s
    # The sweep would repeat a handler that raises until every deadline, which takes minutes
    raises = bool(results.tracebacks) and not results.ok
    has_wrong_flow = any(report.is_flow and not report.ok for report in results.contracts)
    if "sweep" in plan.parts and not raises and not has_wrong_flow:
        began_s = time.monotonic()
        for name in names:
            with _simulator(replace(plan, on_disk=False), path, name) as one:
                results.sweeps[name] = sweep(
                    one.workload,
                    one.books,
                    pairs_max=plan.pairs,
                    progress=partial(_report_sweep, progress, name),
                )
        results.elapsed_s["sweep"] = time.monotonic() - began_s
    if "simulator" in plan.parts and results.ok:
        began_s = time.monotonic()
        until_s = began_s + plan.minutes * 60 if plan.minutes else None
        for name, found, tracebacks in _explore_in_chunks(plan, path, names, until_s):
            results.tracebacks.update(tracebacks)
            results.explored.setdefault(name, Explored()).add(found)
            progress(name, progress_line(name, results.explored[name]))
            if found.violation is not None:
                with _simulator(plan, path, name) as simulator:
                    results.shrunk = (name, simulator.shrink(found.violation))
                break
        results.elapsed_s["simulator"] = time.monotonic() - began_s
    return results


def _report_sweep(progress: Progress, saga: str, runs: int, case: int, cases: int) -> None:
    progress(saga, f"{saga}: crash sweep, case {case} of {cases}, {runs:,} runs")


def _check_database_options(plan: Plan, app: App) -> None:
    if plan.postgres is None or plan.schema is None:
        options = {"--postgres URL": plan.postgres, "--schema FILE": plan.schema}
        missing = " and ".join(name for name, value in options.items() if value is None)
        refuse_own_tables(
            app.services,
            f"add {missing}: the test runs FILE, the SQL that creates and fills these tables, "
            "in a scratch database on that server",
        )
    if plan.schema is not None and not any(service.has_own_tables for service in app.services):
        raise DefiniteError(
            ErrorCode.CONFIG, "--schema: the app has no SqlService: omit the option"
        )


def _check_contracts(plan: Plan, app: App, sagas: list[str]) -> list[ContractReport]:
    check = partial(
        check_app,
        app,
        services={service for name in sagas for service in services_of(app.saga(name))},
        flows=sagas,
        ignore_keys=plan.ignore_keys,
        ignore_attributes=plan.ignore_attributes,
    )
    if plan.postgres is None or plan.schema is None:
        return check()
    from raytx.orchestrator.testing.scratch_database import scratch_database  # noqa: PLC0415 - psycopg is an extra

    with scratch_database(plan.postgres, plan.schema) as database:
        return check(database=database)


def _explore_in_chunks(
    plan: Plan, path: str, names: list[str], until_s: float | None
) -> Iterator[tuple[str, Explored, Tracebacks]]:
    """Run chunks of schedules, alternating between the sagas, until seeds or time run out."""
    if plan.workers == 1 and until_s is not None:
        yield from _explore_for_a_time(plan, path, names, until_s)
        return
    starts = range(
        plan.first_seed, plan.first_seed + (plan.seeds if until_s is None else 1 << 60), plan.chunk
    )
    last = None if until_s is not None else plan.first_seed + plan.seeds
    jobs = (
        (path, name, start, plan.chunk if last is None else min(plan.chunk, last - start), plan)
        for start in starts
        for name in names
    )
    if plan.workers == 1:
        for job in jobs:
            yield job[1], *explore_seeds(*job)
        return
    with ProcessPoolExecutor(plan.workers, mp_context=get_context("spawn")) as pool:
        waiting = [
            (job[1], pool.submit(explore_seeds, *job)) for job in islice(jobs, 2 * plan.workers)
        ]
        while waiting:
            name, future = waiting.pop(0)
            yield name, *future.result()
            more = next(jobs, None) if until_s is None or time.monotonic() < until_s else None
            if more is not None:
                waiting.append((more[1], pool.submit(explore_seeds, *more)))


def _explore_for_a_time(
    plan: Plan, path: str, names: Sequence[str], until_s: float
) -> Iterator[tuple[str, Explored, Tracebacks]]:
    """Run chunks until the end time; each saga gets the same processor time."""
    spent_s = dict.fromkeys(names, 0.0)
    next_seed = dict.fromkeys(names, plan.first_seed)
    while time.monotonic() < until_s:
        name = min(names, key=lambda each: spent_s[each])
        found, tracebacks = explore_seeds(path, name, next_seed[name], plan.chunk, plan)
        spent_s[name] += found.cpu_s
        next_seed[name] += plan.chunk
        yield name, found, tracebacks


def explore_seeds(
    path: str, saga: str, start: int, count: int, plan: Plan
) -> tuple[Explored, Tracebacks]:
    """Run `count` consecutive schedules of one saga, possibly in another process."""
    with _app_errors_reported(plan) as tracebacks, _simulator(plan, path, saga) as simulator:
        return explore(simulator, range(start, start + count)), tracebacks


@contextmanager
def _simulator(plan: Plan, path: str, saga: str) -> Iterator[Simulator]:
    workload = Workload(load_app(path), saga)
    if plan.postgres is None:
        yield _opened(workload, on_disk=plan.on_disk)
        return
    from raytx.orchestrator.testing.simulation import postgres_storage  # noqa: PLC0415 - psycopg is an extra

    with postgres_storage.scratch_schema(workload.app, plan.postgres, plan.schema) as empty:
        yield _opened(workload, empty=empty)


def _opened(workload: Workload, **engine: Any) -> Simulator:
    """Make a simulator, which runs the app's opening transactions."""
    try:
        return Simulator(workload, **engine)
    except (OpeningError, ViolationError) as error:
        raise DefiniteError(
            ErrorCode.SAGA_DEFINITION, f"the opening of the app failed: {error}"
        ) from None


def _app_with(module: Any, saga: Saga) -> str:
    for name, value in vars(module).items():
        if isinstance(value, App) and saga in list(chain(value.sagas)):
            return f"{module.__name__}:{name}"
    raise DefiniteError(
        ErrorCode.CONFIG,
        f"{module.__name__} has no App with the saga {saga.name!r}: "
        "name the app with --app MODULE:ATTRIBUTE",
    )


def render(plan: Plan, done: Results) -> RenderableType:
    """Render a table, every violation with its trace, and last what the app's code has raised."""
    table = Table(
        "part", "name", "tried", "details", "violations", box=None, pad_edge=False, expand=False
    )
    for report in done.contracts:
        table.add_row(
            "contract",
            report.service,
            f"{sum(report.checks.values()):,} checks",
            _checked(report),
            str(len(report.findings)),
        )
    for name, swept in done.sweeps.items():
        for kind, count in swept.trials.items():
            table.add_row(
                "sweep", name, f"{count:,} runs", kind, "0" if swept.violation is None else ""
            )
        table.add_row("sweep", name, "", _outcomes(swept), str(int(swept.violation is not None)))
    for name, explored in done.explored.items():
        table.add_row(
            "simulator",
            name,
            f"{explored.schedules:,} schedules",
            _explored(explored),
            str(int(explored.violation is not None)),
        )
    notes = [f"note: {r.service}: {note}" for r in done.contracts if r.ok for note in r.notes]
    lines = [*notes, *_violations(plan, done), *tell_raised(done.tracebacks)]
    return Group(table, *map(Text, lines))


def to_json(plan: Plan, done: Results) -> dict[str, Any]:
    return {
        "target": plan.target,
        "ok": done.ok,
        "contracts": [
            {
                "service": r.service,
                "ok": r.ok,
                "checks": sum(r.checks.values()),
                "findings": [str(f) for f in r.findings],
                "notes": list(r.notes),
                "is_flow": r.is_flow,
            }
            for r in done.contracts
        ],
        "sweeps": {
            name: {"trials": s.trials, "outcomes": s.outcomes, "ok": s.violation is None}
            for name, s in done.sweeps.items()
        },
        "simulator": {
            name: {
                "schedules": e.schedules,
                "not_counted": e.idle,
                "distinct_traces": len(e.traces),
                "committed": e.committed,
                "aborted": e.aborted,
                "faults": e.faults,
                "cpu_s": round(e.cpu_s, 1),
                "schedules_per_s": round(_rate(e), 1),
                "ok": e.violation is None,
            }
            for name, e in done.explored.items()
        },
        "elapsed_s": {part: round(s, 1) for part, s in done.elapsed_s.items()},
        "violations": _violations(plan, done),
        "tracebacks": list(done.tracebacks.values()),
    }


def progress_line(saga: str, explored: Explored) -> str:
    return (
        f"{saga}: {explored.schedules:,} schedules, {_rate(explored):,.0f} per CPU second, "
        f"{explored.faults:,} faults"
    )


def _rate(explored: Explored) -> float:
    return explored.schedules / explored.cpu_s if explored.cpu_s else 0.0


def _checked(report: ContractReport) -> str:
    rules = f"{len(report.checks)} rules"
    if report.is_flow:
        return f"{rules}, {report.cases:,} runs of the flow"
    return f"{rules}, {report.cases} random cases, seed {report.seed}" if report.cases else rules


def _outcomes(swept: SweepReport) -> str:
    return "outcomes: " + ", ".join(
        f"{outcome} {count:,}" for outcome, count in sorted(swept.outcomes.items())
    )


def _explored(e: Explored) -> str:
    return (
        f"{_rate(e):,.0f} per CPU second; {len(e.traces):,} distinct traces; {e.faults:,} faults; "
        f"{e.committed:,} committed, {e.aborted:,} aborted; "
        f"{e.idle:,} without an outcome or a fault do not count"
    )


def _violations(plan: Plan, done: Results) -> list[str]:
    violations = [str(report) for report in done.contracts if not report.ok]
    for name, swept in done.sweeps.items():
        if swept.violation is not None:
            where = [swept.violation.points[point - 1] for point in swept.violation.trial.crashes]
            options = f"--only sweep --pairs {'all' if plan.pairs is None else plan.pairs}"
            violations.append(
                f"{name}, crash sweep: {swept.violation.trial} {where}\n"
                f"{tell(swept.violation.trace)}\n"
                f"{_broken(swept.violation.violation)}\n{_replay(plan, options)}"
            )
    if done.shrunk is not None:
        name, run = done.shrunk
        disk = " --disk" if plan.on_disk else ""
        options = f"--only simulator --first-seed {run.seed} --seeds 1{disk}"
        violations.append(
            f"{name}, seed {run.seed}: {run.options}\n"
            f"with the faults {run.fired}\n{tell(run.trace)}\n"
            f"{_broken(run.violation)}\n{_replay(plan, options)}"
        )
    return violations


def _broken(violation: tuple[str, str] | None) -> str:
    assert violation is not None
    letter, text = violation
    return f"guarantee {letter} ({GUARANTEES[letter]}) was broken: {text}"


def _replay(plan: Plan, options: str) -> str:
    app = f" --app {plan.app}" if plan.app else ""
    postgres = f" --postgres {shlex.quote(plan.postgres.text)}" if plan.postgres else ""
    schema = f" --schema {shlex.quote(str(plan.schema))}" if plan.schema else ""
    return f"replay: raytx test {plan.target}{app} {options}{postgres}{schema}"
