"""`raytx status` and `raytx metrics`: the state, problems and metrics of a running deployment."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib.resources import files
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from rich.console import Group, RenderableType
from rich.text import Text

from raytx.admin.deployed import open_log
from raytx.admin.health.advice import Advice, Severity, incidents
from raytx.admin.health.diagnosis import advise, apply_rules, is_healthy
from raytx.admin.health.locked_rows import locked_rows
from raytx.admin.health.observation import Observed, observe
from raytx.admin.health.schedules import schedule_reports
from raytx.admin.health.service_trouble import blocked_counts
from raytx.admin.number_text import number, plural
from raytx.admin.transactions.waits import (
    awaited_deciders,
    database_lines,
    decider_lines,
    hold_lines,
    holds_by_service,
    lock_wait_lines,
    lock_waiters,
)
from raytx.cli import output
from raytx.cli.options import DATA_DEFAULT, ActorTimeout, Data, Json, actor_statuses
from raytx.cli.output import complete_commands, print_result
from raytx.deploy.code_copy import DeployedCode, read_code
from raytx.deploy.connection.attachment import Deployment, attach
from raytx.deploy.databases.open_votes import database_reports
from raytx.deploy.record import describe_restart
from raytx.deploy.reloads.app_folder import switched_link
from raytx.errors import RaytxError
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version
from raytx.storage.place import DeploymentRecord, Place
from raytx.telemetry.event_log import iso
from raytx.telemetry.metric_names import METRICS
from raytx.telemetry.prometheus import has_samples, of_deployment, to_text
from raytx.values.redaction import redact
from raytx.wire.statuses import SentStatus, read_statuses

_STYLES = {Severity.BAD: "bold red", Severity.WARN: "yellow"}
_INDENT = " " * 6
FALLBACK = "# read from the actors: Ray's metrics agent has none of their metrics"
GRAFANA = "grafana.json"
ALERTS = "alerts.yaml"

Check = Annotated[
    bool, typer.Option("--check", help="Exit 1 if the deployment is unhealthy, for monitoring.")
]
Ready = Annotated[bool, typer.Option("--ready", help="Exit 1 unless every actor is serving.")]


def status(
    *,
    data: Data = DATA_DEFAULT,
    timeout: ActorTimeout = None,
    check: Check = False,
    ready: Ready = False,
    as_json: Json = False,
) -> None:
    """Show the state of every actor and any problems; exit 3 if nothing is running.

    Example: raytx status --data orders
    """
    sent = _statuses(data, timeout)
    place = place_at(data)
    record = place.record()
    assert record is not None
    observed = observe(place, record, read_statuses(sent))
    code = read_code(place.path, record.code) if record.code else None
    changed = code.changed() if code is not None else []
    about_code = []
    if code and observed.deploying is None and not record.has_replicas:
        about_code = _release_advice(place, record, code, changed)
    version = None if observed.unreadable else data_version(place)
    result: dict[str, Any] = {
        "version": version and version.raytx,
        "data_format": version and version.data_format,
        "deployment": output.deployment_json(record, place.data),
        "code": {
            "digest": record.code,
            "changed": changed,
            "previous": record.previous_code,
            "folders": code.folders if code else [],
            "deploying": observed.deploying,
        },
        **_state_json(place, observed, sent, [*advise(observed), *about_code]),
    }
    if observed.replicas is not None:
        result["replicas"] = [replica._asdict() for replica in observed.replicas]
    text = Group(
        output.deployment_text(record, place.data),
        Text(f"version     {version.describe() if version else 'unknown'}"),
        *([Text(f"code        {code.describe()}")] if code else []),
        *(Text(f"replica     {at}  {role}") for role, at in observed.replicas or ()),
        _state_text(observed, [*apply_rules(observed), *about_code]),
    )
    print_result(result, text, as_json=as_json)
    is_ready = all(actor.state == "serving" for actor in observed.actors)
    if (check and not result["healthy"]) or (ready and not is_ready):
        raise typer.Exit(output.EXIT_BAD)


def _state_json(
    place: Place, observed: Observed, sent: Sequence[SentStatus], advice: Sequence[Advice]
) -> dict[str, Any]:
    actors = observed.actors
    return {
        "healthy": is_healthy(observed, advice),
        "open": None if observed.unreadable else observed.backlog.open,
        "waiting": [waiting._asdict() for waiting in observed.backlog.waiting],
        "paused": _pauses_json(place) if observed.pauses else [],
        "pinned": _pins_json(observed),
        "losses": [loss._asdict() for loss in observed.losses],
        "advice": [item.to_json() for item in advice],
        "actors": [_without_keys(actor) for actor in sent],
        "sleeping": [
            {"saga": flow, "version": version, "transactions": count}
            for (flow, version), count in sorted(observed.backlog.sleepers.items())
        ],
        "deferred": dict(observed.backlog.deferred),
        "databases": msgspec.to_builtins(database_reports(actors)),
        "awaited_deciders": {name: len(ids) for name, ids in awaited_deciders(actors).items()},
        "holds": holds_by_service(actors),
        "lock_waits": [waiter._asdict() for waiter in lock_waiters(actors)],
        "schedules": [report._asdict() for report in schedule_reports(actors)],
    }


def _state_text(observed: Observed, advice: Sequence[Advice]) -> RenderableType:
    backlog = map(Text, backlog_lines(observed))
    return Group("", output.actors_table(observed.actors), "", *backlog, advice_text(advice))


def _statuses(data: Path, timeout_s: float | None) -> list[SentStatus]:
    """Ask the actors. If none are running, the error also names the rows that stay locked."""
    try:
        place = place_at(data)
        record = place.running()
        if record and record.crash and record.state == "starting":
            output.print_note(describe_restart(place, record))
        return actor_statuses(data, timeout_s)
    except RaytxError as error:
        locked = []
        with suppress(RaytxError):
            locked = locked_rows(place_at(data))
        if not locked:
            raise
        message = "\n".join([error.message, *locked, "`raytx settle` frees the rows"])
        raise type(error)(error.code, message) from None


def _release_advice(
    place: Place, record: DeploymentRecord, code: DeployedCode, changed: Sequence[str]
) -> list[Advice]:
    """Say how the app's files differ from the deployed code."""
    before = read_code(place.path, record.previous_code) if record.previous_code else None
    is_rolled_back = before is not None and before.folders == code.folders and not before.changed()
    advice = code_advice(changed, in_process=record.is_without_ray, is_rolled_back=is_rolled_back)
    if link := switched_link(record, code):
        advice.append(_link_advice(link, in_process=record.is_without_ray))
    return advice


def code_advice(
    changed: Sequence[str], *, in_process: bool = False, is_rolled_back: bool = False
) -> list[Advice]:
    if not changed:
        return []
    if is_rolled_back:
        what = f"{changed[0]} still contains the release that was rolled back"
        do = "revert or fix the app's files, or the next reload or start deploys them again"
        return [Advice(Severity.WARN, what, do)]
    more = f" and {len(changed) - 1} more" if len(changed) > 1 else ""
    what = f"changed since it was deployed: {changed[0]}{more}; the deployed code keeps running"
    how = "restarting the program" if in_process else "`raytx reload`"
    return [Advice(Severity.WARN, what, f"{how} deploys the new code")]


def _link_advice(link: str, *, in_process: bool) -> Advice:
    what = f"{link} now leads to {Path(link).resolve()}, which is not the running release's folder"
    how = "restart of the program" if in_process else "`raytx reload` or `raytx up`"
    do = f"the next {how} deploys that folder; to keep the running release, switch the link back"
    return Advice(Severity.WARN, what, do)


def advice_text(advice: Sequence[Advice]) -> RenderableType:
    if not advice:
        return Text("no problems found", "green")
    found = incidents(advice)
    lines = []
    for incident in found:
        severity = f"{incident.severity:{len(_INDENT)}}", _STYLES[incident.severity]
        lines.append(Text.assemble(severity, incident.headline))
        lines += [Text(f"{_INDENT}- {count}") for count in incident.counts]
        lines.append(_with_commands(f"{_INDENT}{incident.remedy}"))
    if any(incident.details for incident in found):
        lines.append(_with_commands("`raytx status --json` has the full messages", "dim"))
    return Group(*lines)


def _with_commands(text: str, style: str = "") -> Text:
    """Leave the wrapping to the terminal, because a command with a line break cannot be copied."""
    return Text(complete_commands(text), style, no_wrap=True, overflow="ignore")


def backlog_lines(observed: Observed) -> Iterator[str]:
    backlog = observed.backlog
    known = plural(backlog.open, "open transaction")
    yield "open transactions: unknown" if observed.unreadable else known
    for waiting in backlog.waiting:
        yield (
            f"{waiting.transactions} waiting at {waiting.service}, step {waiting.step}; the oldest "
            f"since {iso(waiting.since_ms)}: {waiting.reason}"
        )
    for service, count in sorted(blocked_counts(observed.actors).items()):
        yield f"{plural(count, 'transaction')} waiting for {service}"
    for (flow, version), count in sorted(backlog.sleepers.items()):
        yield f"{plural(count, 'sleeping flow')} of {flow} version {version}"
    yield from database_lines(observed.actors)
    yield from decider_lines(observed.actors)
    yield from hold_lines(observed.actors)
    yield from (report.describe() for report in schedule_reports(observed.actors))
    yield from lock_wait_lines(observed.actors, observed.now_ms)


def _without_keys(actor: SentStatus) -> SentStatus:
    """Remove the lock waits, whose keys are not redacted yet, and the data for other reports."""
    left_out = (
        "lock_waits",
        "carried_locks",
        "recent_decisions",
        "awaited_deciders",
        "overdue",
        "blocked",
    )
    return {name: value for name, value in actor.items() if name not in left_out}


def _pins_json(observed: Observed) -> list[dict[str, Any]]:
    return [
        {"saga": pin.flow, "version": pin.version, "at_ms": pin.at_ms}
        | {"who": redact(pin.who), "reason": redact(pin.reason)}
        for pin in observed.pins
    ]


def _pauses_json(place: Place) -> list[dict[str, Any]]:
    with open_log(place) as log:
        return [
            {"saga": pause.flow, "service": pause.service, "at_ms": pause.at_ms}
            | {"who": redact(pause.who), "reason": redact(pause.reason)}
            for pause in log.pauses().paused
        ]


def metrics(
    *,
    data: Data = DATA_DEFAULT,
    prometheus: Annotated[
        bool, typer.Option("--prometheus", help="Use Prometheus's text format.")
    ] = False,
    grafana: Annotated[
        bool, typer.Option("--grafana", help="Print the Grafana dashboard (JSON) instead.")
    ] = False,
    alerts: Annotated[
        bool, typer.Option("--alerts", help="Print the Prometheus alert rules (YAML) instead.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Print every actor's metrics since it started; exit 3 if nothing is running.

    Example: raytx metrics --grafana > raytx-grafana.json
    """
    if grafana or alerts:
        output.print_plain(shipped(GRAFANA if grafana else ALERTS), newline=False)
        return

    deployment = attach(data)
    if prometheus:
        output.print_plain(_prometheus_text(deployment), newline=False)
        return
    metrics_of = {status.name: status.figures for status in read_statuses(deployment.statuses())}
    print_result({"actors": metrics_of}, tables(metrics_of), as_json=as_json)


def shipped(name: str) -> str:
    return files("raytx.telemetry").joinpath(name).read_text(encoding="utf-8")


def tables(metrics_of: dict[str, Any]) -> RenderableType:
    keys = ("metric", "actor", "labels")
    shares = ("p50", "p90", "p99", "max")
    values = output.make_table(*keys, "value", numbers=["value"])
    histograms = output.make_table(*keys, "count", *shares, numbers=["count", *shares])
    for name, metric in METRICS.items():
        for actor, found in metrics_of.items():
            for series in ((found or {}).get("metrics") or {}).get(name, []):
                labels = " ".join(series[label] for label in metric.labels if series[label])
                if "value" in series:
                    values.add_row(name, actor, labels, number(series["value"]))
                elif series["count"]:
                    quantiles = (number(series[share]) for share in shares)
                    histograms.add_row(name, actor, labels, f"{series['count']:,}", *quantiles)
    silent = [actor for actor, found in metrics_of.items() if not found]
    lines = [Text(f"no answer from {', '.join(silent)}")] if silent else []
    return Group(values, "", histograms, *lines)


def _prometheus_text(deployment: Deployment) -> str:
    scraped = of_deployment(deployment.scrape(), deployment.namespace)
    if has_samples(scraped):
        return scraped
    own = to_text(read_statuses(deployment.statuses()), deployment.namespace)
    return f"{FALLBACK}\n{scraped}{own}"
