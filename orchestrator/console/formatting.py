"""How the pages write metrics, durations and times; unknown values are a dash."""

from __future__ import annotations

from datetime import UTC, datetime, tzinfo
from typing import TYPE_CHECKING, NamedTuple
from zoneinfo import ZoneInfo

from raytx.orchestrator.admin.number_text import plain_number

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raytx.orchestrator.console.charts import MetricsWindow

UNKNOWN = "\N{EN DASH}"
SERVICE_COLUMNS = ("Waiting", "Prepare p50", "Prepare p99", "Retries/s", "Held", "Undecided")
SHARD_COLUMNS = ("Open", "Decided/s", "Append p99", "Partitions")
SAGA_COLUMNS = ("Decided/s", "Committed", "Aborted", "p50", "p99")
ZONE_LENGTH_MAX = 64
_SIZE_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")
_KIB = 1_024
_TEN = 10
_SECOND_MS, _MINUTE_MS, _HOUR_MS, _DAY_MS = 1_000, 60_000, 3_600_000, 86_400_000


class Value(NamedTuple):
    """One metric of a page."""

    name: str
    value: str
    unit: str = ""


class SagaMetrics(NamedTuple):
    """One saga: the cells of `SAGA_COLUMNS`, and its most frequent reason to abort."""

    name: str
    cells: list[str]
    code: str


def overview_metrics(window: MetricsWindow | None) -> list[Value]:
    """Throughput, failures and latency of the whole deployment."""
    if window is None:
        return []
    committed = window.rate("transactions", "shard-", outcome="committed")
    aborted = window.rate("transactions", "shard-", outcome="aborted")
    decided = None if committed is None or aborted is None else committed + aborted
    share = 100 * aborted / decided if decided and aborted is not None else None
    return [
        Value("Decided", number(decided), "/s"),
        Value("Aborted", number(share), "%"),
        Value("Refused", number(window.rate("rejected", "shard-")), "/s"),
        Value("p50", number(window.quantile("decide_ms", 0.5, "shard-")), "ms"),
        Value("p99", number(window.quantile("decide_ms", 0.99, "shard-")), "ms"),
        Value("Disk free", size(window.total("disk_free_bytes", "log"))),
    ]


def saga_metrics(
    recent: MetricsWindow | None, since_start: MetricsWindow | None, sagas: Iterable[str]
) -> list[SagaMetrics]:
    """Every saga's throughput, outcomes and latency.

    Args:
        recent: the last seconds, for the rates.
        since_start: everything since the start of the shards, for the rest.
        sagas: names that are listed even if they have no metrics.
    """
    if recent is None or since_start is None:
        return []
    names = {*sagas, *since_start.totals("transactions", "saga", "shard-")}
    rows, recents = [], recent.by("saga", names)
    for name, whole in since_start.by("saga", sorted(names)).items():
        outcomes = whole.totals("transactions", "outcome", "shard-")
        codes = whole.totals("transactions", "code", "shard-", outcome="aborted")
        count = outcomes.total()
        share = f" ({number(100 * outcomes['aborted'] / count)} %)" if outcomes["aborted"] else ""
        cells = [
            number(recents[name].rate("transactions", "shard-")),
            number(outcomes["committed"]),
            f"{number(outcomes['aborted'])}{share}",
            milliseconds(whole.quantile("decide_ms", 0.5, "shard-")),
            milliseconds(whole.quantile("decide_ms", 0.99, "shard-")),
        ]
        rows.append(SagaMetrics(name, cells, max(codes, key=codes.__getitem__, default="")))
    return rows


def service_cells(window: MetricsWindow | None, services: Sequence[str]) -> dict[str, list[str]]:
    """The cells of `SERVICE_COLUMNS` by service."""
    if window is None:
        return {}
    return {
        name: [
            number(window.total("waiting", "shard-", service=name)),
            milliseconds(window.quantile("step_ms", 0.5, "shard-", service=name, phase="prepare")),
            milliseconds(window.quantile("step_ms", 0.99, "shard-", service=name, phase="prepare")),
            number(window.rate("retries", "shard-", service=name)),
            number(window.total("held", f"service-{name}", service=name)),
            number(window.total("in_doubt", f"service-{name}", service=name)),
        ]
        for name in services
    }


def shard_cells(window: MetricsWindow | None, actors: Sequence[str]) -> dict[str, list[str]]:
    """The cells of `SHARD_COLUMNS` by actor."""
    if window is None:
        return {}
    return {
        name: [
            number(window.total("open", name)),
            number(window.rate("transactions", name)),
            milliseconds(window.quantile("append_ms", 0.99, name)),
            number(window.total("partitions", name)),
        ]
        for name in actors
    }


def log_metrics(window: MetricsWindow | None) -> list[Value]:
    """Throughput, latency and size of the transaction log."""
    if window is None:
        return []
    return [
        Value("Records written", number(window.rate("log_records", "log")), "/s"),
        Value("Records per commit", number(window.mean("log_commit_records", "log"))),
        Value("Commit p99", number(window.quantile("commit_ms", 0.99, "log")), "ms"),
        Value("Waiting for the writer", number(window.total("log_queue", "log"))),
        Value("Size", size(window.total("database_bytes", "log"))),
        Value("Disk free", size(window.total("disk_free_bytes", "log"))),
    ]


def number(value: float | None) -> str:
    """A number with two or more digits, and without needless ones."""
    if value is None:
        return UNKNOWN
    if value == int(value) or value >= _TEN:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 1 else plain_number(value, 2)


def milliseconds(value: float | None) -> str:
    """A duration in ms."""
    return UNKNOWN if value is None else f"{number(value)} ms"


def size(value: float | None) -> str:
    """A number of bytes in the unit that fits."""
    if value is None:
        return UNKNOWN
    for unit in _SIZE_UNITS:
        if value < _KIB or unit == _SIZE_UNITS[-1]:
            break
        value /= _KIB
    return f"{number(value)} {unit}"


def duration(value_ms: float) -> str:
    """A duration such as 12 ms, 3.4 s, 5 min, 2 h, 3 d; negative if clocks differ."""
    if value_ms < 0:
        return f"-{duration(-value_ms)}"
    if value_ms < _SECOND_MS:
        return f"{value_ms:.0f} ms"
    if value_ms < _MINUTE_MS:
        return f"{value_ms / _SECOND_MS:.1f} s"
    for unit_ms, name, until_ms in ((_MINUTE_MS, "min", _HOUR_MS), (_HOUR_MS, "h", 2 * _DAY_MS)):
        if value_ms < until_ms:
            return f"{value_ms // unit_ms:.0f} {name}"
    return f"{value_ms // _DAY_MS:.0f} d"


def age(at_ms: int, now_ms: int) -> str:
    """How long ago a time was, in whole seconds or more."""
    past_ms = max(now_ms - at_ms, 0)
    if past_ms < _SECOND_MS:
        return "just now"
    return f"{duration(past_ms // _SECOND_MS * _SECOND_MS).replace('.0 s', ' s')} ago"


def zone_of(name: str) -> tzinfo:
    """The time zone with an IANA name such as Europe/London; UTC if this machine has none."""
    if name and len(name) <= ZONE_LENGTH_MAX:
        try:
            return ZoneInfo(name)
        except (OSError, ValueError, KeyError):
            return UTC
    return UTC


def local_time(at_ms: int, zone: tzinfo, now_ms: int) -> str:
    """A time with its zone, such as 13:05:11 CET; with the date unless it is today."""
    at, now = (datetime.fromtimestamp(ms / 1_000, zone) for ms in (at_ms, now_ms))
    day = "" if at.date() == now.date() else f"{at:%Y-%m-%d} "
    return f"{day}{at:%H:%M:%S} {zone_label(at)}"


def zone_label(at: datetime) -> str:
    """The abbreviation of a time's zone; UTC+03 where the zone has numbers only."""
    label = at.tzname() or ""
    return f"UTC{label}" if label[:1] in "+-" else label
