"""What `raytx test` prints: a table of what was run, each violation with its trace, or JSON."""

from __future__ import annotations

import shlex
from typing import Any

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raytx.orchestrator.testing.run_all import Plan, Results, tell_raised
from raytx.orchestrator.testing.simulation.crash_sweep import SweepReport
from raytx.orchestrator.testing.simulation.simulator import Explored, tell

# By their letters in docs/contributing/verification.md
GUARANTEES = {
    "A": "all or nothing",
    "C": "the services' audits pass",
    "D": "one durable decision",
    "F": "superseded shards get no answer",
    "H": "nothing stays held",
    "K": "callers get the true outcome",
    "L": "every transaction ends",
    "M": "steps follow the ledger's table",
    "R": "stored data is right",
    "X": "each effect happens once",
    "bug": "no process raises",
}


def render(plan: Plan, done: Results) -> RenderableType:
    """Render a table, every violation with its trace, and last what the app's code has raised."""
    table = Table(
        "part", "name", "tried", "details", "violations", box=None, pad_edge=False, expand=False
    )
    for report in done.contracts:
        checks = f"{len(report.checks)} rules, {report.cases} random cases, seed {report.seed}"
        table.add_row(
            "contract",
            report.service,
            f"{sum(report.checks.values()):,} checks",
            checks,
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
    return Group(table, *map(Text, [*_violations(plan, done), *tell_raised(done.tracebacks)]))


def to_json(plan: Plan, done: Results) -> dict[str, Any]:
    """Return the same as plain data."""
    return {
        "target": plan.target,
        "ok": done.ok,
        "contracts": [
            {
                "service": r.service,
                "ok": r.ok,
                "checks": sum(r.checks.values()),
                "findings": [str(f) for f in r.findings],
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
    """Say how many schedules of a saga the simulator has run."""
    return (
        f"{saga}: {explored.schedules:,} schedules, {_rate(explored):,.0f} per CPU second, "
        f"{explored.faults:,} faults"
    )


def _rate(explored: Explored) -> float:
    return explored.schedules / explored.cpu_s if explored.cpu_s else 0.0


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
