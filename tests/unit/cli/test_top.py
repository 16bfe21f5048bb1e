"""The frame that `raytx top` computes from two readings, and its tables."""

from __future__ import annotations

import io
from typing import Any

import pytest
from rich.console import Console

from raytx.cli.top import frame, view
from raytx.histogram import Histogram
from raytx.telemetry.metrics import MetricsSnapshot
from raytx.wire.statuses import ActorStatus, read_status

SILENT = {"pid": None, "epoch": None, "restarts": None, "state": "unreachable"}


def status(
    name: str, role: str, figures: MetricsSnapshot | None, at_ms: int, **more: Any
) -> ActorStatus:
    plain = None if figures is None else figures.plain() | {"at_ms": at_ms}
    return read_status(
        {
            "name": name,
            "role": role,
            "pid": 1,
            "epoch": 3,
            "state": "serving",
            "restarts": 0,
            "figures": plain,
            **more,
        }
    )


def histogram(*values: float) -> Histogram:
    found = Histogram()
    for value in values:
        found.observe(value)
    return found


def shard(
    number: int,
    committed: int,
    aborted: int,
    took_ms: list[float],
    at_ms: int,
    *,
    since_ms: int = 5,
) -> ActorStatus:
    figures = MetricsSnapshot(since_ms)
    figures.value("transactions", committed, saga="order", outcome="committed", code="")
    figures.value("transactions", aborted, saga="order", outcome="aborted", code="NONE_LEFT")
    figures.histogram("decide_ms", histogram(*took_ms), saga="order", outcome="committed")
    figures.value("open", 10 * number)
    figures.value("waiting", number, service="stock")
    closed = {"state": "closed", "since_ms": 0, "cause": "", "last_error": "", "retry_after_ms": 0}
    broken = {
        "state": "open",
        "since_ms": 1,
        "cause": "silent",
        "last_error": "no answer",
        "retry_after_ms": 100,
    }
    return status(
        f"shard-{number}",
        "orchestrator",
        figures,
        at_ms,
        breakers={"stock": broken if number == 2 else closed},
    )


def service(answers: int, at_ms: int) -> dict[str, Any]:
    figures = MetricsSnapshot(5)
    figures.value("answers", answers, service="stock", message="PREPARE", status="YES")
    figures.value("in_doubt", 4, service="stock")
    return status("service-stock", "stock", figures, at_ms)


def readings() -> tuple[list[ActorStatus], list[ActorStatus]]:
    log = status("log", "log", None, 0, **SILENT)
    before = [
        log,
        service(100, 1_000),
        shard(1, 10, 1, [1.0] * 10, 1_000),
        shard(2, 0, 0, [], 1_000),
    ]
    after = [
        log,
        service(300, 3_000),
        shard(1, 50, 5, [1.0] * 10 + [40.0] * 30, 3_000),
        shard(2, 20, 0, [40.0], 3_000),
    ]
    return before, after


def test_rates_are_sums_over_the_shards() -> None:
    found = frame(*readings())
    assert found["seconds"] == 2
    assert found["totals"]["committed_per_s"] == 30
    assert found["totals"]["aborted_per_s"] == 2
    assert found["totals"]["open"] == 30
    assert found["totals"]["in_doubt"] == 4
    assert found["sagas"][0]["codes"] == {"NONE_LEFT": 5}
    assert [one["decided_per_s"] for one in found["shards"]] == [22, 10]


def test_quantiles_cover_the_interval_between_two_readings() -> None:
    before, after = readings()
    # The ten fast decisions were counted before this interval.
    assert frame(before, after)["totals"]["decide_p50_ms"] > 20
    assert frame([], after)["shards"][0]["decide_p50_ms"] > 1
    assert frame(before, before)["totals"]["decide_p50_ms"] is None


def test_the_counters_of_a_restarted_shard_start_from_zero() -> None:
    before, after = readings()
    after[2] = shard(1, 8, 0, [1.0], 3_000, since_ms=2_000)
    found = frame(before, after)
    assert found["shards"][0]["decided_per_s"] == pytest.approx(8)
    assert found["totals"]["committed_per_s"] == pytest.approx(8 + 10)


def test_a_services_row_combines_service_metrics_and_shard_metrics() -> None:
    (found,) = frame(*readings())["services"]
    assert found["answers_per_s"] == 100
    assert found["waiting"] == 3
    assert found["in_doubt"] == 4
    # The row shows the worst state among all shards.
    assert found["breaker"]["state"] == "open"


def test_unknown_values_are_none() -> None:
    found = frame(*readings())
    assert found["log"]["records_per_s"] is None
    assert found["totals"]["parked"] is None
    empty = frame([], [])
    assert empty["log"] is None
    assert empty["services"] == []
    assert empty["totals"]["open"] is None
    assert empty["at_ms"] is None


def drawn(found: dict[str, Any], width: int, remarks: tuple[str, ...] = ()) -> list[str]:
    sheet = io.StringIO()
    Console(file=sheet, width=width).print(view(found, "raytx top", list(remarks), width))
    return [line.rstrip() for line in sheet.getvalue().splitlines()]


@pytest.mark.parametrize("width", [80, 120])
def test_the_tables_show_the_metrics(width: int) -> None:
    lines = drawn(frame(*readings()), width, ("paused: flow order by ann",))
    assert max(map(len, lines)) <= width
    text = "\n".join(lines)
    assert "paused: flow order by ann" in text
    assert "committed 30/s   aborted 2/s   refused 0/s   retries 0/s   timeouts 0/s" in text
    assert "open 30   parked -   prepared but undecided 4" in text
    (stock,) = [line for line in lines if line.startswith("stock")]
    assert "failing" in stock
    assert "open " in stock
    (first,) = [line.split() for line in lines if line.startswith("shard-1")]
    assert first[:2] == ["shard-1", "serving"]
    assert ("append p99" in text) == (width > 100)
    (log,) = [line.split() for line in lines if line.startswith("log ") and "unreachable" in line]
    assert set(log[2:]) == {"-"}


def test_the_tables_render_without_any_metrics() -> None:
    assert "no answer from the log" in drawn(frame([], []), 80)


def test_workers_are_listed_under_their_service_and_the_limit_is_named() -> None:
    def reading(at_s: int) -> list[dict[str, Any]]:
        figures = MetricsSnapshot(5)
        figures.value("worker_steps", 70 * at_s, service="stock")
        cpu = {"at_s": at_s, "used_s": at_s, "idle_s": at_s / 2}
        return [
            service(0, at_s * 1_000),
            status("service-stock-worker-0", "stock-worker-0", figures, at_s * 1_000, cpu=cpu),
            status("service-stock-worker-1", "stock-worker-1", None, 0, **SILENT),
        ]

    found = frame(reading(1), reading(3))
    console = Console(file=io.StringIO(), width=160)
    assert [row["service"] for row in found["services"]] == ["stock"]
    assert [row["steps_per_s"] for row in found["services"][0]["workers"]] == [70, None]
    console.print(view(found, "", [], 160))
    text = " ".join(console.file.getvalue().split())
    assert "service-stock-worker-0 uses 100% of a core, and limits throughput: raise `work" in text
    assert "worker 1 unreachable" in text
