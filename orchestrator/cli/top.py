"""`raytx top`: a live view of a deployment's rates, latencies and states."""

from __future__ import annotations

import contextlib
import json
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from raytx.orchestrator.admin.health import describe_pause
from raytx.orchestrator.admin.timeline import format_duration
from raytx.orchestrator.cli import output
from raytx.orchestrator.cli.options import DATA_DEFAULT, SECONDS_MAX, Data, Json
from raytx.orchestrator.cli.output import report_errors, styled_state
from raytx.orchestrator.errors import RaytxError
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.telemetry.event_log import iso
from raytx.orchestrator.telemetry.metrics import quantile, rate_per_s, series, total
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.values.redaction import redact

if TYPE_CHECKING:
    from raytx.orchestrator.deploy.attachment import Deployment

Statuses = list[dict[str, Any]]
Status = Mapping[str, Any]
# An actor's metrics at the earlier and at the later reading; None where it did not answer.
Pair = tuple[Any, Any]
LOG, ORCHESTRATOR = "log", "orchestrator"
# From the best to the worst.
BREAKER_STATES = ("closed", "half_open", "open")
UNKNOWN = "-"
_BREAKER_STYLES = {"open": "bold red", "half_open": "yellow"}
_UNITS = ((1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"))
_CODES_MAX = 4
# Terminals of fewer columns have no room for these.
_WIDE = 100
_WIDE_ONLY = {
    "fsync p99",
    "prepared",
    "restarts",
    "partitions",
    "append p99",
    "appends/s",
    "fsync p50",
}
# Smaller rates and times are shown with a decimal.
_DECIMAL_BELOW = 10


def top(
    *,
    data: Data = DATA_DEFAULT,
    every: Annotated[
        float, typer.Option(min=0.1, max=3_600, help="Seconds between two updates.")
    ] = 2.0,
    once: Annotated[bool, typer.Option("--once", help="Print one update, then exit.")] = False,
    timeout: Annotated[
        float, typer.Option(min=0.1, max=SECONDS_MAX, help="Seconds to wait for each actor.")
    ] = 5.0,
    as_json: Json = False,
) -> None:
    """Show rates, latencies and states, live until Ctrl-C; exit 3 if nothing runs.

    Prints one update where the output is no terminal.

    Example: raytx top --every 5
    """
    with report_errors(as_json=as_json):
        reader = StatusReader(data, timeout)
        try:
            console = output.console()
            if as_json or once or not console.is_terminal:
                found, remarks = next(reader.frames(every))
                if as_json:
                    typer.echo(json.dumps(found | {"remarks": remarks}))
                else:
                    console.print(view(found, reader.heading, remarks, console.width))
                return
            with (
                contextlib.suppress(KeyboardInterrupt),
                Live(console=console, screen=True, auto_refresh=False) as live,
            ):
                for found, remarks in reader.frames(every):
                    live.update(view(found, reader.heading, remarks, console.width), refresh=True)
        finally:
            reader.close()


class StatusReader:
    """Reads the statuses of a deployment repeatedly, also after it was restarted.

    Args:
        data: its data directory.
        timeout_s: how long to wait for the slowest actor.

    Raises:
        IndefiniteError: E_UNREACHABLE: nothing runs there.
    """

    def __init__(self, data: Path, timeout_s: float) -> None:
        self._place, self._timeout_s = place_at(data), timeout_s
        self._deployment = self._attach()

    @property
    def heading(self) -> str:
        """The title of the view."""
        return f"raytx top  {self._place.data}"

    def frames(self, every_s: float) -> Iterator[tuple[dict[str, Any], list[str]]]:
        """Yield a frame and remarks to show above it, every so many seconds, endlessly."""
        before, _ = self._read()
        # Never set: rates are measured between two readings, so the time has to pass.
        pause = threading.Event()
        while True:
            pause.wait(every_s)
            after, remarks = self._read()
            yield frame(before, after), remarks
            before = after

    def close(self) -> None:
        """Detach from the deployment."""
        self._deployment.stop()

    def _attach(self) -> Deployment:
        from raytx.orchestrator.deploy.attachment import attach  # noqa: PLC0415

        return attach(self._place.path)

    def _read(self) -> tuple[Statuses, list[str]]:
        """Return every actor's status, with remarks; attach again if the deployment restarted."""
        try:
            record = self._place.record()
            if record is not None and record.run != self._deployment.run:
                self._deployment.stop()
                self._deployment = self._attach()
            return self._deployment.statuses(self._timeout_s), self._paused()
        except RaytxError as error:
            return [], [f"{error.code}: {error.message}"]

    def _paused(self) -> list[str]:
        with closing(LogReader(self._place.read_log())) as log:
            return [f"paused: {describe_pause(one)}" for one in log.pauses().paused]


def frame(before: Sequence[Status], after: Sequence[Status]) -> dict[str, Any]:
    """Compute what happened between two readings of the statuses of all actors.

    Args:
        before: the earlier reading; where it is empty there are no rates, and quantiles are since
            each actor's start.
        after: the later reading.

    Returns:
        `totals`, `sagas`, `services`, `shards` and `log`; rates per second, times in ms; None where
        a value is unknown.
    """
    earlier = {status["name"]: status.get("figures") for status in before}
    pairs = {
        status["name"]: (earlier.get(status["name"]), status.get("figures")) for status in after
    }
    shards = [status for status in after if status["role"] == ORCHESTRATOR]
    of_shards = [pairs[status["name"]] for status in shards]
    services = [status for status in after if status["role"] not in (LOG, ORCHESTRATOR)]
    log = next((status for status in after if status["role"] == LOG), None)
    return {
        "at_ms": max((now["at_ms"] for _, now in pairs.values() if now), default=None),
        "seconds": max(
            (
                (now["at_ms"] - then["at_ms"]) / 1_000
                for then, now in pairs.values()
                if now and then
            ),
            default=None,
        ),
        "totals": _totals(
            of_shards, pairs.get(LOG, (None, None)), [pairs[one["name"]] for one in services]
        ),
        "sagas": _sagas(of_shards),
        "services": [
            _service(status, pairs[status["name"]], of_shards, shards) for status in services
        ],
        "shards": [_shard(status, pairs[status["name"]]) for status in shards],
        "log": None if log is None else _log(log, pairs[LOG]),
    }


def _totals(shards: Sequence[Pair], log: Pair, services: Sequence[Pair]) -> dict[str, Any]:
    return {
        "committed_per_s": _rate(shards, "transactions", outcome="committed"),
        "aborted_per_s": _rate(shards, "transactions", outcome="aborted"),
        "rejected_per_s": _rate(shards, "rejected"),
        "retries_per_s": _rate(shards, "retries"),
        "timeouts_per_s": _rate(shards, "timeouts"),
        **_quantiles(shards, "decide", "decide_ms", outcome="committed"),
        **_quantiles(shards, "end", "end_ms", outcome="committed"),
        "open": _now(shards, "open"),
        "parked": _now([log], "parked"),
        "in_doubt": _now(services, "in_doubt"),
        "fenced": _now(shards, "fenced"),
    }


def _sagas(shards: Sequence[Pair]) -> list[dict[str, Any]]:
    """Compute every saga's rates, latencies and abort codes."""
    names = sorted({one["saga"] for _, now in shards for one in series(now, "transactions")})
    return [
        {
            "saga": name,
            "committed_per_s": _rate(shards, "transactions", saga=name, outcome="committed"),
            "aborted_per_s": _rate(shards, "transactions", saga=name, outcome="aborted"),
            **_quantiles(shards, "decide", "decide_ms", saga=name),
            "codes": _codes(shards, name),
        }
        for name in names
    ]


def _codes(shards: Sequence[Pair], saga: str) -> dict[str, float]:
    """Count a saga's aborts since the start by code, the most frequent first."""
    codes = {
        one["code"]
        for _, now in shards
        for one in series(now, "transactions", saga=saga)
        if one["code"]
    }
    found = {
        code: _now(shards, "transactions", saga=saga, code=code) or 0 for code in sorted(codes)
    }
    return dict(sorted(found.items(), key=lambda item: -item[1]))


def _service(
    status: Status, own: Pair, shards: Sequence[Pair], shard_statuses: Sequence[Status]
) -> dict[str, Any]:
    name = status["role"]
    return {
        **_process(status),
        "service": name,
        "answers_per_s": _rate([own], "answers"),
        **_quantiles(shards, "prepare", "step_ms", service=name, phase="prepare"),
        **_quantiles(shards, "finish", "step_ms", service=name, phase="finish"),
        **_quantiles([own], "commit", "commit_ms"),
        "retries_per_s": _rate(shards, "retries", service=name),
        "timeouts_per_s": _rate(shards, "timeouts", service=name),
        "waiting": _now(shards, "waiting", service=name),
        "held": _now([own], "held"),
        "in_doubt": _now([own], "in_doubt"),
        "breaker": _breaker(shard_statuses, name),
    }


def _breaker(shards: Sequence[Status], service: str) -> dict[str, Any] | None:
    """Return the worst of the shards' circuit breakers for a service."""
    found = [
        shard["breakers"][service] for shard in shards if service in (shard.get("breakers") or {})
    ]
    return max(
        found, key=lambda one: (BREAKER_STATES.index(one["state"]), one["since_ms"]), default=None
    )


def _shard(status: Status, own: Pair) -> dict[str, Any]:
    return {
        **_process(status),
        "partitions": _now([own], "partitions"),
        "open": _now([own], "open"),
        "decided_per_s": _rate([own], "transactions"),
        **_quantiles([own], "decide", "decide_ms", outcome="committed"),
        **_quantiles([own], "append", "append_ms"),
        "append_queue": _now([own], "append_queue"),
        "fenced": _now([own], "fenced"),
    }


def _log(status: Status, own: Pair) -> dict[str, Any]:
    return {
        **_process(status),
        "records_per_s": _rate([own], "log_records"),
        "appends_per_s": _rate([own], "log_appends"),
        **_quantiles([own], "commit", "commit_ms"),
        "queue": _now([own], "log_queue"),
        "open": _now([own], "log_open"),
        "parked": _now([own], "parked"),
        "database_bytes": _now([own], "database_bytes"),
        "disk_free_bytes": _now([own], "disk_free_bytes"),
    }


def _process(status: Status) -> dict[str, Any]:
    return {name: status.get(name) for name in ("name", "state", "pid", "epoch", "restarts")}


def _rate(pairs: Iterable[Pair], metric: str, **labels: str) -> float | None:
    return _sum(rate_per_s(then, now, metric, **labels) for then, now in pairs)


def _now(pairs: Iterable[Pair], metric: str, **labels: str) -> float | None:
    """Sum a gauge, or a counter since the start, over actors; None if none answered."""
    return _sum(total(now, metric, **labels) if now else None for _, now in pairs)


def _sum(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return sum(known) if known else None


def _quantiles(
    pairs: Sequence[Pair], prefix: str, metric: str, **labels: str
) -> dict[str, float | None]:
    """Compute p50 and p99 of what all these actors measured between the two readings."""
    bounds, counts = _measured_between(pairs, metric, labels)
    return {
        f"{prefix}_{name}_ms": quantile(bounds, counts, share)
        for name, share in (("p50", 0.5), ("p99", 0.99))
    }


def _measured_between(
    pairs: Sequence[Pair], metric: str, labels: Mapping[str, str]
) -> tuple[list[float], list[int]]:
    """Return a histogram's bounds and counts: the later counts less the earlier ones."""
    bounds: list[float] = []
    counts: list[int] = []
    for then, now in pairs:
        # An actor that was restarted in between counts from zero again.
        same_process = then and now and then["since_ms"] == now["since_ms"]
        for sign, metrics in ((1, now), (-1, then if same_process else None)):
            for one in series(metrics, metric, **labels):
                bounds = one["bounds"]
                counts = counts or [0] * len(one["counts"])
                counts = [
                    count + sign * more for count, more in zip(counts, one["counts"], strict=True)
                ]
    return bounds, counts


def view(found: Mapping[str, Any], heading: str, remarks: list[str], width: int) -> RenderableType:
    """Render all tables of a frame.

    Args:
        found: the frame.
        heading: the title.
        remarks: shown above the tables: pauses, errors.
        width: columns of the terminal.
    """
    narrow = width < _WIDE
    at = iso(found["at_ms"]) if found["at_ms"] else UNKNOWN
    over = f" over {found['seconds']:.1f} s" if found["seconds"] else ""
    parts: list[RenderableType] = [Text(heading, "bold"), Text(f"{at}{over}")]
    parts += [Text(remark, "bold yellow") for remark in remarks]
    parts += [
        "",
        _totals_text(found["totals"]),
        "",
        _services(found["services"], narrow=narrow),
        "",
    ]
    parts += [_shards(found["shards"], narrow=narrow), ""]
    parts.append(
        Text("no answer from the log", "bold red")
        if found["log"] is None
        else _log_text(found["log"], narrow=narrow)
    )
    if found["sagas"]:
        parts += ["", _sagas_text(found["sagas"], narrow=narrow)]
    return Group(*parts)


def _totals_text(totals: Mapping[str, Any]) -> RenderableType:
    rates = Text("   ").join(
        Text(f"{label} {per_s(totals[f'{name}_per_s'])}")
        for label, name in (
            ("committed", "committed"),
            ("aborted", "aborted"),
            ("refused", "rejected"),
            ("retries", "retries"),
            ("timeouts", "timeouts"),
        )
    )
    latency = Text("   ").join(
        Text(f"{label} p50 {ms(totals[f'{name}_p50_ms'])} p99 {ms(totals[f'{name}_p99_ms'])}")
        for label, name in (("submit to decision", "decide"), ("decision to end", "end"))
    )
    now = Text(f"open {count(totals['open'])}")
    for name, label in (
        ("parked", "parked"),
        ("in_doubt", "prepared but undecided"),
        ("fenced", "fenced"),
    ):
        now.append(f"   {label} {count(totals[name])}", "bold yellow" if totals[name] else "")
    return Group(rates, latency, now)


def _services(services: list[Mapping[str, Any]], *, narrow: bool) -> Table:
    return _table(
        [
            {
                "service": Text(one["service"]),
                "state": styled_state(one["state"]),
                "breaker": _breaker_text(one["breaker"]),
                "answers/s": rate(one["answers_per_s"]),
                "p50 ms": number(_latency(one, "p50")),
                "p99 ms": number(_latency(one, "p99")),
                "fsync p99": number(one["commit_p99_ms"]),
                "waiting": count(one["waiting"]),
                "prepared": count(one["held"]),
                "undecided": count(one["in_doubt"]),
                "restarts": count(one["restarts"]),
            }
            for one in services
        ],
        narrow=narrow,
    )


def _latency(service: Mapping[str, Any], quantile: str) -> float | None:
    """Return the latency of its prepares, or of its performs if it has no prepares."""
    prepare: float | None = service[f"prepare_{quantile}_ms"]
    finish: float | None = service[f"finish_{quantile}_ms"]
    return finish if prepare is None else prepare


def _shards(shards: list[Mapping[str, Any]], *, narrow: bool) -> Table:
    return _table(
        [
            {
                "shard": Text(one["name"]),
                "state": styled_state(one["state"]),
                "epoch": count(one["epoch"]),
                "partitions": count(one["partitions"]),
                "open": count(one["open"]),
                "decided/s": rate(one["decided_per_s"]),
                "p50 ms": number(one["decide_p50_ms"]),
                "p99 ms": number(one["decide_p99_ms"]),
                "append p99": number(one["append_p99_ms"]),
                "restarts": count(one["restarts"]),
            }
            for one in shards
        ],
        narrow=narrow,
    )


def _log_text(log: Mapping[str, Any], *, narrow: bool) -> Table:
    return _table(
        [
            {
                "log": Text(log["name"]),
                "state": styled_state(log["state"]),
                "epoch": count(log["epoch"]),
                "records/s": rate(log["records_per_s"]),
                "appends/s": rate(log["appends_per_s"]),
                "fsync p50": number(log["commit_p50_ms"]),
                "fsync p99": number(log["commit_p99_ms"]),
                "queue": count(log["queue"]),
                "size": size(log["database_bytes"]),
                "disk free": size(log["disk_free_bytes"]),
            }
        ],
        narrow=narrow,
    )


def _sagas_text(sagas: list[Mapping[str, Any]], *, narrow: bool) -> Table:
    return _table(
        [
            {
                "saga": Text(one["saga"]),
                "committed/s": rate(one["committed_per_s"]),
                "aborted/s": rate(one["aborted_per_s"]),
                "p50 ms": number(one["decide_p50_ms"]),
                "p99 ms": number(one["decide_p99_ms"]),
                "aborts so far": _codes_text(one["codes"]),
            }
            for one in sagas
        ],
        narrow=narrow,
    )


def _codes_text(codes: Mapping[str, float]) -> Text:
    counts = [f"{redact(code)} {count(times)}" for code, times in codes.items()]
    more = f", {len(counts) - _CODES_MAX} more" if len(counts) > _CODES_MAX else ""
    return Text(", ".join(counts[:_CODES_MAX]) + more)


def _table(rows: list[dict[str, Text | str]], *, narrow: bool) -> Table:
    """Make a table with numbers aligned right; leaves columns out on a narrow terminal."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    headers = [
        header for header in (rows[0] if rows else {}) if not (narrow and header in _WIDE_ONLY)
    ]
    for header in headers:
        is_number = isinstance(rows[0][header], str)
        table.add_column(
            header, justify="right" if is_number else "left", no_wrap=is_number, overflow="fold"
        )
    for row in rows:
        table.add_row(*(row[header] for header in headers))
    return table


def _breaker_text(breaker: Mapping[str, Any] | None) -> Text:
    if breaker is None:
        return Text(UNKNOWN)
    text = breaker["state"].replace("_", " ")
    if breaker["state"] != "closed":
        for_ms = max(time.time_ns() // 1_000_000 - breaker["since_ms"], 0)
        text += f" {format_duration(for_ms)}, {redact(breaker['last_error'] or breaker['cause'])}"
    return Text(text, _BREAKER_STYLES.get(breaker["state"], ""))


def rate(value: float | None) -> str:
    """Format a rate without its unit."""
    if value is None:
        return UNKNOWN
    return f"{value:,.1f}" if 0 < value < _DECIMAL_BELOW else f"{value:,.0f}"


def per_s(value: float | None) -> str:
    """Format a rate with its unit."""
    return UNKNOWN if value is None else f"{rate(value)}/s"


def number(value: float | None) -> str:
    """Format milliseconds without their unit."""
    if value is None:
        return UNKNOWN
    return f"{value:.1f}" if value < _DECIMAL_BELOW else f"{value:,.0f}"


def ms(value: float | None) -> str:
    """Format milliseconds with their unit."""
    return UNKNOWN if value is None else f"{number(value)} ms"


def count(value: float | None) -> str:
    """Format a whole number."""
    return UNKNOWN if value is None else f"{value:,.0f}"


def size(value: float | None) -> str:
    """Format a number of bytes."""
    if value is None:
        return UNKNOWN
    return next(
        (f"{value / unit:.1f} {name}" for unit, name in _UNITS if value >= unit), f"{value:.0f} B"
    )
