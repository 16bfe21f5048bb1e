"""The plots that compare several runs."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from raytx.loadgen.results.drawing import (
    add_legend,
    shade_periods,
    short_label,
    step_points,
    step_times,
    use_log_scale,
)
from raytx.loadgen.results.schema import LoadResult
from raytx.loadgen.results.sweep import Sweep

if TYPE_CHECKING:
    from matplotlib.axes import Axes

Plot = Callable[["Axes", Sweep], None]
# More lines than this cannot be told apart by their colours.
LINES_MAX: Final = 10
# A longer label would not fit above a plot.
LINE_LABEL_CHARS_MAX: Final = 60


def plots_of_sweep(sweep: Sweep) -> list[tuple[str, Plot]]:
    """Return the title and the function of each plot that suits the settings that differ."""
    runs = sweep.runs
    has_loads = len({run.load for run in runs}) > 1
    setting = _swept_number(sweep)
    plots: list[tuple[str, Plot]] = []
    if setting:
        figures: list[tuple[str, str, Callable[[LoadResult], float | None]]] = [
            ("Committed orders", "committed/s", attrgetter("committed_per_s")),
            ("Orders that did not commit", "%", lambda run: 100 * run.failed_share),
            ("Latency (p99) of commits", "ms", lambda run: run.latency_of_commits_ms.get("p99")),
        ]
        plots += [
            (f"{title} against {setting}", partial(_against, setting, unit, value))
            for title, unit, value in figures
        ]
    if has_loads or not sweep.varied:
        plots += [
            (f"Latency ({name}) against throughput", partial(_curves, name))
            for name in ("p50", "p99")
        ]
    has_times = any(run.timeline for run in runs) or not (has_loads or setting)
    if has_times and (len(runs) <= LINES_MAX or not plots):
        plots += [
            ("Committed orders", partial(_by_second, "committed", "committed/s")),
            ("Orders in flight", partial(_by_second, "in_flight", "in flight")),
        ]
    return plots


def _swept_number(sweep: Sweep) -> str:
    """Return the numeric setting with the most values, or ""."""
    counts = {
        name: len(set(values))
        for name, values in sweep.varied.items()
        if name != "seed" and all(type(value) in (int, float) for value in values)
    }
    return max(counts, key=counts.__getitem__, default="")


def _lines(sweep: Sweep, along: str) -> dict[str, list[int]]:
    """Group the numbers of the runs that differ only in one setting, by their label."""
    lines: dict[str, list[int]] = {}
    for index in range(len(sweep.runs)):
        lines.setdefault(sweep.label(index, without=along), []).append(index)
    return lines


def _against(
    setting: str, unit: str, value: Callable[[LoadResult], float | None], axes: Axes, sweep: Sweep
) -> None:
    for label, indexes in _lines(sweep, setting).items():
        found = [(sweep.varied[setting][index], value(sweep.runs[index])) for index in indexes]
        if points := sorted((x, y) for x, y in found if y is not None):
            axes.plot(*zip(*points, strict=True), "o-", label=_line_label(label), clip_on=False)
    axes.set_xlabel(setting)
    axes.set_ylabel(unit)
    axes.set_ylim(0, 1.05 * axes.get_ylim()[1])
    add_legend(axes)


def _curves(percentile: str, axes: Axes, sweep: Sweep) -> None:
    """Draw one line through the runs that differ only in their load, which the first line names."""
    drawn: list[tuple[float, float]] = []
    for label, indexes in _lines(sweep, "load").items():
        runs = [sweep.runs[index] for index in indexes]
        runs = [run for run in runs if run.latency_of_commits_ms.get(percentile)]
        points = [(run.committed_per_s, run.latency_of_commits_ms[percentile]) for run in runs]
        if points:
            axes.plot(*zip(*points, strict=True), "o-", label=_line_label(label))
        for run, point in () if drawn else zip(runs, points, strict=True):
            axes.annotate(run.load, point, (5, -11), textcoords="offset points", fontsize=8)
        drawn += points
    axes.set_xlabel("committed/s")
    axes.set_ylabel(f"{percentile} ms")
    if drawn:
        axes.set_xlim(0, 1.3 * max(1, *(rate for rate, _ in drawn)))
        use_log_scale(axes, [latency_ms for _, latency_ms in drawn])
        add_legend(axes)


def _by_second(field: str, unit: str, axes: Axes, sweep: Sweep) -> None:
    """Shade only the faults that all runs had."""
    for index, run in enumerate(sweep.runs):
        if run.seconds:
            values = step_points(run, attrgetter(field))
            axes.step(step_times(run), values, where="post", label=_line_label(sweep.label(index)))
    if not {"at", "chaos"} & sweep.varied.keys():
        faults = [fault for fault in sweep.runs[0].timeline if fault.strikes]
        shade_periods(axes, [(fault.begin_s, fault.end_s, fault.fault) for fault in faults])
    axes.set_xlabel("seconds")
    axes.set_ylabel(unit)
    axes.set_ylim(bottom=0)
    add_legend(axes)


def _line_label(text: str) -> str:
    # matplotlib leaves a label that begins with an underscore out of the legend.
    return short_label(text.lstrip("_"), LINE_LABEL_CHARS_MAX)
