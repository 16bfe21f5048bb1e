"""The plots of a single run."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING

from hdrh.histogram import HdrHistogram

from raytx.loadgen.results.drawing import (
    COLOURS,
    MARK,
    add_legend,
    draw_bars,
    short_label,
    step_points,
    time_axis,
    use_log_scale,
)
from raytx.loadgen.results.schema import LoadResult, SecondResult

if TYPE_CHECKING:
    from matplotlib.axes import Axes

Plot = Callable[["Axes", LoadResult], None]


def plots_of_run(result: LoadResult) -> list[tuple[str, Plot]]:
    """Return the title and the function of each plot for which the result has data."""
    seconds = result.seconds
    has_failed = result.aborted or result.rejected
    plots: list[tuple[str, Plot, object]] = [
        ("Committed orders", plot_commits, seconds),
        ("Aborted and rejected orders", plot_failures, seconds),
        ("Latency", plot_latency, seconds),
        ("Orders in flight", plot_in_flight, seconds),
        ("Latency distribution", _distribution, True),
        ("Aborted and rejected orders by reason", _reasons, has_failed),
        ("CPU per order by role", _cpu, True),
        ("Processors used", _utilisation, any(second.cpu_share for second in seconds)),
        ("Capacity search", _capacity, result.capacity),
    ]
    return [(title, plot) for title, plot, has_data in plots if has_data]


def plot_commits(axes: Axes, result: LoadResult) -> None:
    times = time_axis(axes, result, "orders/s")
    committed = step_points(result, attrgetter("committed"))
    axes.stackplot(
        times, committed, labels=["committed"], colors=[COLOURS["committed"]], step="post"
    )
    offered = step_points(result, attrgetter("offered"))
    if any(offered):
        axes.step(times, offered, where="post", color="black", linewidth=0.9, label="offered")
    _count_from_zero(axes)
    add_legend(axes)


def plot_failures(axes: Axes, result: LoadResult) -> None:
    times = time_axis(axes, result, "orders/s")
    kinds = ("aborted", "rejected", "unknown")
    outcomes = {kind: step_points(result, attrgetter(kind)) for kind in kinds}
    shown = {kind: values for kind, values in outcomes.items() if any(values) or kind == "aborted"}
    colours = [COLOURS[kind] for kind in shown]
    axes.stackplot(times, *shown.values(), labels=list(shown), colors=colours, step="post")
    _count_from_zero(axes)
    add_legend(axes)


def plot_latency(axes: Axes, result: LoadResult) -> None:
    """Draw the higher percentile as a wider line underneath, so both lines show if they overlap."""
    times = time_axis(axes, result, "ms")
    lines = {"all": ""}
    if result.committed_latency_ms is not None:
        lines = {"committed": "committed_", "aborted": "aborted_"}
    drawn: list[float] = []
    for outcome, prefix in lines.items():
        for name, width, opacity in (("p99", 3.5, 0.35), ("p50", 1.2, 1.0)):
            values = step_points(result, attrgetter(f"{prefix}{name}_ms"))
            if known := [value for value in values if value > 0]:
                drawn += known
                style = {"color": COLOURS.get(outcome, "#4c72b0"), "lw": width, "alpha": opacity}
                axes.step(times, values, where="post", label=f"{outcome} {name}", **style)
    if drawn:
        use_log_scale(axes, drawn)
    add_legend(axes)


def plot_in_flight(axes: Axes, result: LoadResult) -> None:
    times = time_axis(axes, result, "in flight")
    axes.step(times, step_points(result, attrgetter("in_flight")), where="post")
    _count_from_zero(axes)


def _count_from_zero(axes: Axes) -> None:
    axes.set_ylim(0, max(1, axes.get_ylim()[1]))
    axes.locator_params(axis="y", integer=True)


def _distribution(axes: Axes, result: LoadResult) -> None:
    """Draw the percentiles on a scale where 90, 99, 99.9 and so on are evenly spaced."""
    histogram = HdrHistogram.decode(result.latency_histogram)
    points = [100 - 100 / 10 ** (nines / 8) for nines in range(33)]
    count = histogram.get_total_count()
    # Percentiles above 1 - 1/count have no data.
    kept = [point for point in points if count and (100 - point) / 100 * count >= 1]
    values = [histogram.get_value_at_percentile(point) / 1_000 for point in kept]
    axes.plot([100 / (100 - point) for point in kept], values)
    axes.set_xscale("log")
    axes.set_xticks([1, 2, 10, 100, 1_000, 10_000], ["0", "50", "90", "99", "99.9", "99.99"])
    axes.set_xticks([], minor=True)
    axes.set_xlabel(f"percentile of {count:,} orders")
    axes.set_ylabel("ms")
    if values:
        axes.set_xlim(1, max(100 / (100 - kept[-1]), 2))
        use_log_scale(axes, values)


def _reasons(axes: Axes, result: LoadResult) -> None:
    by_code = {"aborted": result.aborted_by_code, "rejected": result.rejected_by_code}
    bars = [(*bar, COLOURS[kind]) for kind, numbers in by_code.items() for bar in numbers.items()]
    draw_bars(axes, bars, "orders")


def _cpu(axes: Axes, result: LoadResult) -> None:
    costs = dict(result.cpu_us_per_order)
    total = costs.pop("total", 0)
    draw_bars(axes, [(*cost, "#4c72b0") for cost in costs.items()], f"µs, {total:,.0f} in total")


def _share(role: str, second: SecondResult) -> float | None:
    # A second without CPU shares was not measured, so it must not be drawn as 0.
    return second.cpu_share.get(role, 0.0) if second.cpu_share else None


def _utilisation(axes: Axes, result: LoadResult) -> None:
    times = time_axis(axes, result, f"of {result.processors} processors")
    roles = sorted({role for second in result.seconds for role in second.cpu_share})
    shares = [step_points(result, partial(_share, role)) for role in roles]
    axes.stackplot(times, *shares, labels=map(short_label, roles), step="post")
    busy = [share * result.processors for share in step_points(result, attrgetter("busy"))]
    axes.step(times, busy, where="post", color="black", linewidth=0.9, label="whole machine")
    axes.set_ylim(0, result.processors * 1.05)
    add_legend(axes)


def _capacity(axes: Axes, result: LoadResult) -> None:
    assert result.capacity is not None
    steps = [step for step in result.capacity.steps if step.rate_per_s]
    for holds, colour in ((True, COLOURS["committed"]), (False, COLOURS["rejected"])):
        some = [step for step in steps if step.holds is holds]
        rates = [step.rate_per_s for step in some]
        latencies = [step.p99_ms for step in some]
        axes.scatter(rates, latencies, color=colour, label="holds" if holds else "too high")
    axes.axhline(result.capacity.p99_ms_max, color=MARK, linestyle="--", linewidth=0.9)
    use_log_scale(
        axes, [result.capacity.p99_ms_max, *(step.p99_ms for step in steps if step.p99_ms)]
    )
    axes.set_xlabel("arrivals/s")
    axes.set_ylabel("p99 ms")
    add_legend(axes)
