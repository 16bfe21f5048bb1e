from __future__ import annotations

import pytest

from raytx.admin.number_text import UNKNOWN, number, size
from raytx.console.charts import (
    HEIGHT,
    KEPT_MS,
    LEFT,
    RIGHT,
    TOP,
    WIDTH,
    ChartSample,
    RecentMetrics,
    Series,
    axis_end,
    plot,
    plots,
)
from raytx.console.pages import flow_metrics
from raytx.histogram import Histogram
from raytx.telemetry.metrics import MetricsSnapshot, MetricsWindow
from raytx.wire.statuses import ActorStatus
from unit.growth import LINEAR, growth


def test_a_line_fills_its_plot_and_breaks_at_gaps():
    points = [(0, 0.0), (500, None), (600, 1.0), (1_000, 10.0)]
    drawn = plot("Rate", "/s", [Series("a", "good", points)], begin_ms=0, end_ms=1_000)
    (line,) = drawn.lines
    assert line.path.count("M") == 2
    assert line.path.endswith(f"L{WIDTH - RIGHT:.1f} {TOP:.1f}")
    assert line.path.startswith(f"M{LEFT:.1f} ")
    assert line.last == "10"
    assert [tick.label for tick in drawn.y_ticks] == ["0", "2.5", "5", "7.5", "10"]
    assert drawn.summary == "Rate, now, in /s: a 10"


def test_a_plot_without_data_is_drawn():
    drawn = plot("Rate", "/s", [Series("a", "good", [])], begin_ms=0, end_ms=600_000)
    assert drawn.lines[0].path == ""
    assert drawn.summary.endswith("a unknown")
    assert [tick.label for tick in drawn.x_ticks][:2] == ["now", "-2 min"]
    assert all(0 <= tick.at <= max(HEIGHT, WIDTH) for tick in (*drawn.x_ticks, *drawn.y_ticks))


@pytest.mark.parametrize(
    ("value", "expected"),
    [(0, 1), (0.3, 0.4), (1, 1), (7, 8), (11, 20), (41, 50), (999, 1_000), (1_001, 2_000)],
)
def test_axes_end_at_round_numbers(value, expected):
    assert axis_end(value) == pytest.approx(expected)


def shard_status(at_ms, committed, since_ms=0, name="shard-0", slow=0):
    took_ms = Histogram()
    for _ in range(committed):
        took_ms.observe(3.0)
    for _ in range(slow):
        took_ms.observe(900.0)
    figures = MetricsSnapshot(since_ms)
    figures.value("transactions", committed, saga="s", outcome="committed", code="")
    figures.value("open", 7)
    figures.histogram("decide_ms", took_ms, saga="s", outcome="committed")
    return ActorStatus(name=name, figures=figures.plain() | {"at_ms": at_ms})


def test_rates_and_percentiles_cover_the_last_few_seconds():
    metrics = RecentMetrics()
    metrics.add(ChartSample(10_000, [shard_status(10_000, 1_000, slow=50)]))
    metrics.add(ChartSample(12_000, [shard_status(12_000, 1_200, slow=50)]))
    point = metrics.points()[-1]
    assert point.values["committed"] == pytest.approx(100)
    assert point.values["open"] == 7
    assert point.values["p99"] < 10
    assert metrics.window().quantile("decide_ms", 0.99) == point.values["p99"]


def test_shard_metrics_add_up_and_a_restarted_shard_counts_from_zero():
    metrics = RecentMetrics()
    metrics.add(
        ChartSample(
            10_000, [shard_status(10_000, 1_000), shard_status(10_000, 500, name="shard-1")]
        )
    )
    metrics.add(
        ChartSample(
            12_000,
            [
                shard_status(12_000, 1_200),
                shard_status(12_000, 50, since_ms=11_000, name="shard-1"),
            ],
        )
    )
    assert metrics.points()[-1].values["committed"] == pytest.approx(100 + 50)


def test_an_unreported_metric_is_unknown_and_not_zero():
    metrics = RecentMetrics()
    assert metrics.window().total("open") is None
    metrics.add(ChartSample(10_000, [ActorStatus(name="shard-0", state="unreachable")]))
    point = metrics.points()[-1]
    assert point.values["committed"] is None
    assert point.values["p50"] is None
    assert point.values["open"] is None
    assert metrics.window().total("open") is None


def test_old_points_are_dropped_and_outages_interrupt_the_line():
    metrics = RecentMetrics()
    for at_ms in (0, 1_000, KEPT_MS // 2, KEPT_MS + 500, KEPT_MS + 1_500):
        metrics.add(ChartSample(at_ms, [shard_status(at_ms, 1 + at_ms)]))
    assert [point.at_ms for point in metrics.points()] == [
        KEPT_MS // 2,
        KEPT_MS + 500,
        KEPT_MS + 1_500,
    ]
    opened = plots(metrics.points(), KEPT_MS + 1_500)[2]
    assert opened.lines[0].path.count("M") == 2


@pytest.mark.parametrize(
    ("value", "text"),
    [(None, UNKNOWN), (0, "0"), (0.123, "0.12"), (3.21, "3.2"), (12.7, "13"), (12_345.6, "12,346")],
)
def test_numbers_are_formatted_for_reading(value, text):
    assert number(value) == text


@pytest.mark.parametrize(
    ("value", "text"), [(None, UNKNOWN), (512, "512 B"), (1_536, "1.5 KiB"), (3 * 1024**3, "3 GiB")]
)
def test_sizes_are_formatted_with_units(value, text):
    assert size(value) == text


@pytest.mark.parametrize(
    ("value", "labels", "summary"),
    [
        (345_678.9, ["0", "100k", "200k", "300k", "400k"], "345,679"),
        (9_999.9, ["0", "2,500", "5,000", "7,500", "10k"], "10,000"),
        (5e6, ["0", "1.25M", "2.5M", "3.75M", "5M"], "5,000,000"),
        (8e-5, ["0", "0.00002", "0.00004", "0.00006", "0.00008"], "0.00008"),
    ],
)
def test_numbers_have_no_exponent(value, labels, summary):
    drawn = plot("Rate", "/s", [Series("a", "good", [(0, value)])], begin_ms=0, end_ms=1_000)
    assert [tick.label for tick in drawn.y_ticks] == labels
    assert drawn.summary.endswith(f"a {summary}")


def test_the_cost_of_the_saga_table_grows_linearly():
    def prepare(count):
        def sample(at_ms):
            figures = MetricsSnapshot(0)
            took_ms = Histogram()
            took_ms.observe(3.0)
            for saga in range(count):
                labels = {"saga": f"s{saga:03}", "outcome": "aborted"}
                figures.value("transactions", saga * at_ms // 1_000, **labels, code=f"NO_{saga}")
                figures.histogram("decide_ms", took_ms, **labels)
            status = ActorStatus(name="shard-0", figures=figures.plain() | {"at_ms": at_ms})
            return [status]

        recent = MetricsWindow.between(sample(1_000), sample(2_000))
        whole = MetricsWindow.between([], sample(2_000))

        def draw():
            rows = flow_metrics(recent, whole, ["idle"])
            cells, code = rows.pop("idle")
            assert list(cells.values()) == ["0", "0", "0", UNKNOWN, UNKNOWN]
            assert code == ""
            cells, code = rows["s007"]
            assert len(rows) == count
            assert code == "NO_7"
            assert list(cells.values())[:3] == ["7", "0", "14 (100 %)"]

        return draw

    assert growth(prepare, 10) < LINEAR
