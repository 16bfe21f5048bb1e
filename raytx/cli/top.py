"""`raytx top`: a live view of a deployment's rates, latencies and states.

With `--json`, the field `limit` names the busiest process and what helps. A high "fsync p99" points
to a slow disk, and a high latency at a service that calls a provider points to a slow provider.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from rich.console import Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from raytx.admin.deployed import open_log
from raytx.admin.health.bottleneck import find_bottleneck
from raytx.admin.health.observation import breakers_of, describe_pause
from raytx.admin.health.service_trouble import blocked_counts, troubles_of
from raytx.admin.number_text import UNKNOWN, format_duration, number, size
from raytx.admin.transactions.waits import describe_awaited, lock_waiters
from raytx.cli import output
from raytx.cli.options import DATA_DEFAULT, ActorTimeout, Data, Json
from raytx.cli.output import styled_state
from raytx.deploy.connection.attachment import attach
from raytx.errors import RaytxError
from raytx.rpc.transport import service_of_worker
from raytx.storage.engines import place_at
from raytx.telemetry.event_log import iso
from raytx.telemetry.metrics import MetricsWindow
from raytx.values.redaction import redact
from raytx.wire.statuses import ActorStatus, read_statuses

LOG = "log"
ORCHESTRATOR = "orchestrator"
_BREAKER_STYLES = {"open": "bold red", "half_open": "yellow"}
_CODES_MAX = 4
# The columns of each table, as a header and the frame field that it shows.
_SERVICE_COLUMNS = {
    "service": "service",
    "state": "state",
    "breaker": "breaker",
    "answers/s": "answers_per_s",
    "p50 ms": "p50_ms",
    "p99 ms": "p99_ms",
    "fsync p99": "commit_p99_ms",
    "waiting": "waiting",
    "prepared": "held",
    "undecided": "in_doubt",
    "restarts": "restarts",
}
_SHARD_COLUMNS = {
    "shard": "name",
    "state": "state",
    "epoch": "epoch",
    "partitions": "partitions",
    "open": "open",
    "decided/s": "decided_per_s",
    "p50 ms": "decide_p50_ms",
    "p99 ms": "decide_p99_ms",
    "append p99": "append_p99_ms",
    "restarts": "restarts",
}
_LOG_COLUMNS = {
    "log": "name",
    "state": "state",
    "epoch": "epoch",
    "records/s": "records_per_s",
    "appends/s": "appends_per_s",
    "fsync p50": "commit_p50_ms",
    "fsync p99": "commit_p99_ms",
    "queue": "queue",
    "size": "database_bytes",
    "disk free": "disk_free_bytes",
}
_FLOW_COLUMNS = {
    "flow": "saga",
    "committed/s": "committed_per_s",
    "aborted/s": "aborted_per_s",
    "p50 ms": "decide_p50_ms",
    "p99 ms": "decide_p99_ms",
    "aborts so far": "codes",
}
_LOCK_COLUMNS = {
    "lock waiter": "transaction",
    "step": "step",
    "service": "service",
    "waiting for": "lock",
    "held by": "holder",
    "for": "waited",
}
_LOCK_ROWS_MAX = 5
# Terminals narrower than this omit the columns listed below.
_WIDE = 100
_WIDE_ONLY = {
    "step",
    "fsync p50",
    "fsync p99",
    "prepared",
    "restarts",
    "partitions",
    "append p99",
    "appends/s",
}


def top(
    *,
    data: Data = DATA_DEFAULT,
    every: Annotated[
        float, typer.Option(min=0.1, max=3_600, help="Seconds between updates.")
    ] = 2.0,
    once: Annotated[bool, typer.Option("--once", help="Print one update, then exit.")] = False,
    timeout: ActorTimeout = None,
    as_json: Json = False,
) -> None:
    """Show live rates, latencies and states until Ctrl-C; exit 3 if nothing is running.

    Prints a single update if the output is not a terminal.

    Example: raytx top --every 5
    """
    console = output.console()
    with closing(StatusReader(data, timeout)) as reader:
        heading = f"raytx top  {reader.place.data}"
        frames = reader.frames(every)
        if as_json or once or not console.is_terminal:
            found, remarks = next(frames)
            text = view(found, heading, remarks, console.width)
            output.print_result(found | {"remarks": remarks}, text, as_json=as_json)
            return
        live = Live(console=console, screen=True, auto_refresh=False)
        with suppress(KeyboardInterrupt), live:
            for found, remarks in frames:
                live.update(view(found, heading, remarks, console.width), refresh=True)


class StatusReader:
    """Reads a deployment's statuses repeatedly, even across restarts of the deployment."""

    def __init__(self, data: Path, timeout_s: float | None) -> None:
        self.place = place_at(data)
        self._timeout_s = timeout_s
        self._deployment = attach(self.place.path)

    def frames(self, every_s: float) -> Iterator[tuple[dict[str, Any], list[str]]]:
        """Yield a frame and its remarks (pauses and errors) at every interval, forever."""
        before, _, _ = self._read()
        while True:
            # Rates are computed from two readings, so wait between them.
            time.sleep(every_s)
            after, sleeping, remarks = self._read()
            yield frame(before, after, sleeping), remarks
            before = after

    def close(self) -> None:
        self._deployment.stop()

    def _read(self) -> tuple[Sequence[ActorStatus], int | None, list[str]]:
        """Return the statuses, the number of sleeping flows, and remarks."""
        try:
            record = self.place.record()
            if record is not None and record.run != self._deployment.run:
                self._deployment.stop()
                self._deployment = attach(self.place.path)
            statuses = read_statuses(self._deployment.statuses(self._timeout_s))
            with open_log(self.place) as log:
                paused = [f"paused: {describe_pause(pause)}" for pause in log.pauses().paused]
                return statuses, sum(log.sleeper_counts().values()), paused
        except RaytxError as error:
            return [], None, [f"{error.code}: {error.message}"]


def frame(
    before: Sequence[ActorStatus], after: Sequence[ActorStatus], sleeping: int | None = None
) -> dict[str, Any]:
    """Compute the output of `top --json`; rates are per second, and unknown values are None."""
    window = MetricsWindow.between(before, after)
    shards = window.shards
    breakers = breakers_of(after)
    troubles = troubles_of(after)
    blocked = blocked_counts(after)
    flows = shards.by("saga", sorted(shards.totals("transactions", "saga")))
    limit = find_bottleneck(before, after)
    return {
        "at_ms": window.at_ms,
        "seconds": window.seconds,
        "totals": _totals(window) | {"sleeping": sleeping},
        "limit": limit and limit._asdict(),
        "lock_waits": [waiter._asdict() for waiter in lock_waiters(after)],
        "sagas": [_flow(name, own) for name, own in flows.items()],
        "services": [
            _service(status, window)
            | {
                "breaker": msgspec.to_builtins(breakers.get(status.role)),
                "trouble": troubles[status.role]._asdict() if status.role in troubles else None,
                "blocked": blocked[status.role],
                "workers": _workers(status.role, after, window),
            }
            for status in after
            if status.role not in (LOG, ORCHESTRATOR) and not service_of_worker(status.name)
        ],
        "shards": [_shard(status, window) for status in after if status.role == ORCHESTRATOR],
        "log": next((_log(status, window.of(LOG)) for status in after if status.role == LOG), None),
    }


def _totals(window: MetricsWindow) -> dict[str, Any]:
    shards = window.shards
    return {
        **_outcome_rates(shards),
        **{f"{name}_per_s": shards.rate(name) for name in ("rejected", "retries", "timeouts")},
        **_quantiles(shards, "decide", "decide_ms", outcome="committed"),
        **_quantiles(shards, "end", "end_ms", outcome="committed"),
        "open": shards.total("open"),
        "parked": window.of(LOG).total("parked"),
        "in_doubt": window.services.total("in_doubt"),
        "fenced": shards.total("fenced"),
        "lock_waiters": window.services.total("lock_waiters"),
    }


def _flow(name: str, own: MetricsWindow) -> dict[str, Any]:
    codes = sorted(
        own.totals("transactions", "code").items(), key=lambda total: (-total[1], total[0])
    )
    return {
        "saga": name,
        **_outcome_rates(own),
        **_quantiles(own, "decide", "decide_ms"),
        "codes": {code: count for code, count in codes if code},
    }


def _service(status: ActorStatus, window: MetricsWindow) -> dict[str, Any]:
    name = status.role
    own = window.of(status.name)
    shards = window.shards
    return {
        **_process(status),
        "service": name,
        "answers_per_s": own.rate("answers"),
        **_quantiles(shards, "prepare", "step_ms", service=name, phase="prepare"),
        **_quantiles(shards, "finish", "step_ms", service=name, phase="finish"),
        **_quantiles(own, "commit", "commit_ms"),
        "retries_per_s": shards.rate("retries", service=name),
        "timeouts_per_s": shards.rate("timeouts", service=name),
        "waiting": shards.total("waiting", service=name),
        **{
            gauge: own.total(gauge) for gauge in ("held", "in_doubt", "lock_waiters", "locked_keys")
        },
        **_quantiles(own, "lock_wait", "lock_wait_ms"),
    }


def _workers(
    service: str, statuses: Sequence[ActorStatus], window: MetricsWindow
) -> list[dict[str, Any]]:
    return [
        {
            **_process(status),
            "steps_per_s": window.of(status.name).rate("worker_steps"),
            "open": window.of(status.name).total("worker_transactions"),
        }
        for status in statuses
        if service_of_worker(status.name) == service
    ]


def _shard(status: ActorStatus, window: MetricsWindow) -> dict[str, Any]:
    own = window.of(status.name)
    return {
        **_process(status),
        **{name: own.total(name) for name in ("partitions", "open", "append_queue", "fenced")},
        "decided_per_s": own.rate("transactions"),
        **_quantiles(own, "decide", "decide_ms", outcome="committed"),
        **_quantiles(own, "append", "append_ms"),
    }


def _log(status: ActorStatus, own: MetricsWindow) -> dict[str, Any]:
    return {
        **_process(status),
        "records_per_s": own.rate("log_records"),
        "appends_per_s": own.rate("log_appends"),
        **_quantiles(own, "commit", "commit_ms"),
        "queue": own.total("log_queue"),
        "open": own.total("log_open"),
        **{name: own.total(name) for name in ("parked", "database_bytes", "disk_free_bytes")},
    }


def _process(status: ActorStatus) -> dict[str, Any]:
    return {
        "name": status.name,
        "state": status.state,
        "pid": status.pid,
        "epoch": status.epoch,
        "restarts": status.restarts,
    }


def _outcome_rates(window: MetricsWindow) -> dict[str, float | None]:
    outcomes = ("committed", "aborted")
    return {
        f"{outcome}_per_s": window.rate("transactions", outcome=outcome) for outcome in outcomes
    }


def _quantiles(window: MetricsWindow, prefix: str, metric: str, **labels: str) -> dict[str, Any]:
    return {f"{prefix}_p{n}_ms": window.quantile(metric, n / 100, **labels) for n in (50, 99)}


def view(found: Mapping[str, Any], heading: str, remarks: list[str], width: int) -> RenderableType:
    at = iso(found["at_ms"]) if found["at_ms"] else UNKNOWN
    over = f" over {found['seconds']:.1f} s" if found["seconds"] else ""
    no_log = Text("no answer from the log", "bold red")
    sections = [
        _totals_text(found["totals"]),
        Text(found["limit"]["advice"]) if found["limit"] else None,
        _table(_SERVICE_COLUMNS, list(_service_rows(found)), width),
        _table(_LOCK_COLUMNS, _lock_rows(found), width),
        _table(_SHARD_COLUMNS, found["shards"], width),
        _table(_LOG_COLUMNS, [found["log"]], width) if found["log"] else no_log,
        _table(_FLOW_COLUMNS, found["sagas"], width),
    ]
    return Group(
        Text(heading, "bold"),
        Text(f"{at}{over}"),
        *(Text(remark, "bold yellow") for remark in remarks),
        *_trouble_lines(found),
        *(Group("", section) for section in sections if section is not None),
    )


def _totals_text(totals: Mapping[str, Any]) -> RenderableType:
    rates = (
        f"{name.replace('rejected', 'refused')} {number(totals[f'{name}_per_s'], '/s')}"
        for name in ("committed", "aborted", "rejected", "retries", "timeouts")
    )
    latencies = (
        f"{label} p50 {number(totals[f'{name}_p50_ms'], ' ms')} "
        f"p99 {number(totals[f'{name}_p99_ms'], ' ms')}"
        for label, name in (("submit to decision", "decide"), ("decision to end", "end"))
    )
    now = Text(f"open {number(totals['open'])}")
    for name in ("parked", "in_doubt", "fenced"):
        label = "prepared but undecided" if name == "in_doubt" else name
        now.append(f"   {label} {number(totals[name])}", "bold yellow" if totals[name] else "")
    for name, label in (("sleeping", "sleeping"), ("lock_waiters", "waiting for locks")):
        now.append(f"   {label} {number(totals[name])}" if totals[name] else "")
    return Group(Text("   ".join(rates)), Text("   ".join(latencies)), now)


def _service_rows(found: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    for service in found["services"]:
        yield service | _latency(service) | _trouble(service)
        for index, worker in enumerate(service["workers"]):
            own = {"service": f"  worker {index}", "answers_per_s": worker["steps_per_s"]}
            yield dict.fromkeys(_SERVICE_COLUMNS.values()) | worker | own


def _trouble(service: Mapping[str, Any]) -> dict[str, Any]:
    """A service is not fine just because its process serves, or because nothing is sent to it."""
    shown = {}
    if service["trouble"] and service["state"] == "serving":
        shown["state"] = service["trouble"]["state"]
    if service["blocked"]:
        shown["waiting"] = max(service["waiting"], service["blocked"])
    return shown


def _trouble_lines(found: Mapping[str, Any]) -> Iterator[Text]:
    for service in found["services"]:
        if trouble := service["trouble"]:
            yield Text(f"service {service['service']}: {trouble['reason']}", "yellow")


def _latency(service: Mapping[str, Any]) -> dict[str, Any]:
    phase = "finish" if service["prepare_p50_ms"] is None else "prepare"
    return {name: service[f"{phase}_{name}"] for name in ("p50_ms", "p99_ms")}


def _lock_rows(found: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [
        wait
        | {name: wait[name][: output.ID_CHARS] for name in ("transaction", "holder")}
        | {"lock": describe_awaited(wait["key"])}
        | {"waited": format_duration(max((found["at_ms"] or 0) - wait["since_ms"], 0))}
        for wait in found["lock_waits"][:_LOCK_ROWS_MAX]
    ]


def _table(columns: Mapping[str, str], rows: list[dict[str, Any]], width: int) -> Table | None:
    if not rows:
        return None
    headers = [header for header in columns if width >= _WIDE or header not in _WIDE_ONLY]
    cells = [[_cell(columns[header], row[columns[header]]) for header in headers] for row in rows]
    numbers = [name for name, cell in zip(headers, cells[0], strict=True) if isinstance(cell, str)]
    return output.make_table(*headers, numbers=numbers, rows=cells)


def _cell(field: str, value: Any) -> Text | str:
    if field == "breaker":
        return _breaker_text(value)
    if field == "codes":
        return _codes_text(value)
    if isinstance(value, str):
        return styled_state(value) if field == "state" else Text(value)
    return size(value) if field.endswith("_bytes") else number(value)


def _codes_text(codes: Mapping[str, float]) -> Text:
    counts = [f"{redact(code)} {number(times)}" for code, times in codes.items()]
    more = f", {len(counts) - _CODES_MAX} more" if len(counts) > _CODES_MAX else ""
    return Text(", ".join(counts[:_CODES_MAX]) + more)


def _breaker_text(breaker: Mapping[str, Any] | None) -> Text:
    if breaker is None:
        return Text(UNKNOWN)
    text = breaker["state"].replace("_", " ")
    if breaker["state"] != "closed":
        since_ms = breaker["failing_since_ms"] or breaker["since_ms"]
        for_ms = max(time.time_ns() // 1_000_000 - since_ms, 0)
        text += f" {format_duration(for_ms)}, {redact(breaker['last_error'] or breaker['cause'])}"
    return Text(text, _BREAKER_STYLES.get(breaker["state"], ""))
