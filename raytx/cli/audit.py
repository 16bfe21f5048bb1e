"""`raytx audit`, which reads the log and the services directly from their databases."""

from collections.abc import Iterator

import typer
from msgspec.structs import astuple
from rich.console import Group, RenderableType
from rich.text import Text

from raytx.admin.audit.auditor import AuditReport
from raytx.admin.audit.auditor import audit as run_audit
from raytx.admin.deployed import existing, import_app
from raytx.admin.health.deployment_rules import describe_loss
from raytx.admin.number_text import number, plural
from raytx.cli import output
from raytx.cli.options import DATA_DEFAULT, AppPath, Data, Json
from raytx.cli.output import EXIT_BAD, make_table, print_result
from raytx.deploy.connection.attachment import app_path_at
from raytx.values.redaction import redact


def audit(
    context: typer.Context, *, data: Data = DATA_DEFAULT, app: AppPath = None, as_json: Json = False
) -> None:
    """Check every transaction against the log and all services; exit 1 if anything is wrong.

    The deployment need not be running.

    Example: raytx audit --data orders --json
    """
    place = existing(data)
    with output.progress_bar() as progress:
        report = run_audit(
            place.path, import_app(place, app_path_at(place, app, str(context.obj))), progress
        )
    print_result(report.to_json(), audit_text(report), as_json=as_json)
    raise typer.Exit(0 if report.ok else EXIT_BAD)


def audit_text(report: AuditReport) -> RenderableType:
    return Group(*_audit_lines(report))


def _audit_lines(report: AuditReport) -> Iterator[RenderableType]:
    failure = f"audit failed: {plural(report.violations, 'violation')}"
    yield Text("audit ok", "bold green") if report.ok else Text(failure, "bold red")
    for loss in map(describe_loss, report.losses):
        yield Text(f"{loss.what}; {loss.do}", "bold red")
    yield from _counts_by_flow(report)
    if report.totals:
        rows = [(name, f"{value:,}") for name, value in report.totals.items()]
        yield make_table("total", "value", rows=rows, numbers=("value",))
    for title, violation in (("worst", report.worst_violation), ("first", report.first_violation)):
        if violation is not None:
            yield Text(
                f"{title}: {violation.check.value} {violation.transaction} "
                f"{redact(violation.text)}",
                "red",
            )
    if failed := [f"{name} {count}" for name, count in report.by_check.items() if count]:
        yield Text(f"violations by check: {', '.join(failed)}")
    for step in report.asserted_steps:
        what = f"{step.transaction} step {step.step!r} counts as {step.decision}"
        yield Text(f"resolved by an operator: {what}; {redact(step.who)}: {step.reason}", "yellow")
    if report.asserted > len(report.asserted_steps):
        yield Text(f"resolved by an operator: {report.asserted} steps in total", "yellow")
    yield from (Text(f"not checked: {text}") for text in report.left_out)


def _counts_by_flow(report: AuditReport) -> list[RenderableType]:
    flows = report.by_saga
    committed = sum(counts.committed for counts in flows.values())
    aborted = sum(counts.aborted for counts in flows.values())
    sleeping = f" ({report.sleeping:,} sleeping)" if report.sleeping else ""
    total = Text(
        f"{committed:,} committed, {aborted:,} aborted, "
        f"{report.open:,} open{sleeping}, {report.parked:,} parked"
    )
    if len(flows) <= 1:
        return [total]
    counts_of = ("committed", "aborted", "open")
    rows = [
        (name or "(cancelled before it was submitted)", *map(number, astuple(counts)))
        for name, counts in sorted(flows.items())
    ]
    return [total, make_table("flow", *counts_of, rows=rows, numbers=counts_of)]
