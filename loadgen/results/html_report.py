"""Write a result as one self-contained HTML page with plots and no scripts.

The plots are drawn as SVG by matplotlib, which the extra `report` installs. The library is imported
only when a page is written.
"""

from __future__ import annotations

import io
import warnings
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from functools import partial
from html import escape
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from hdrh.histogram import HdrHistogram

from raytx.admin.number_text import plain_number, plural
from raytx.errors import config_error, invalid_input
from raytx.extras import install_extra
from raytx.loadgen.results.schema import LoadResult, SecondResult
from raytx.loadgen.results.sweep import Sweep, describe_run

if TYPE_CHECKING:
    from matplotlib.axes import Axes

# The size of a plot in inches, chosen so that its text stays readable on a phone.
SIZE: Final = (4.6, 2.9)
STYLE: Final = {
    "svg.fonttype": "none",
    "svg.hashsalt": "raytx",
    "axes.grid": True,
    "grid.alpha": 0.3,
    "font.size": 10.0,
    # Labels come from users, so a code with two dollar signs must not be parsed as math.
    "text.parse_math": False,
    "axes.formatter.limits": (-9, 15),
    "axes.formatter.useoffset": False,
}
COLOURS: Final = {
    "committed": "#2a7f3f",
    "aborted": "#d9a400",
    "rejected": "#c44e52",
    "unknown": "#7f3f98",
}
MARK: Final = "#c44e52"
# Candidate leading digits for the ticks of a logarithmic axis. The first set that gives few enough
# ticks is used.
DIGITS: Final = (range(1, 10), (1, 2, 5), (1,))
TICKS_MAX: Final = 7
# The number of labels that fit into one row of a legend.
LEGEND_ROW: Final = 4
# The number of bars, and of characters per label, that fit into a plot.
BARS_MAX: Final = 12
LABEL_LENGTH_MAX: Final = 28
PAGE: Final = """<!doctype html>
<html lang="en">
<meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title>
<style>
body{{font:16px/1.45 system-ui,sans-serif;max-width:72em;margin:0 auto;padding:1em}}
h1{{font-size:1.5em;margin:0}} h2{{font-size:1em;margin:0 0 .3em}} .bad{{color:#b00}}
.tables,.plots{{display:grid;gap:1.5em 2em;margin:1.5em 0;
 grid-template-columns:repeat(auto-fit,minmax(min(100%,26em),1fr));align-items:start}}
table{{border-collapse:collapse;width:100%}}
th,td{{border-bottom:1px solid #ddd;padding:.2em .4em;text-align:left;overflow-wrap:anywhere}}
th{{font-weight:normal;color:#555;overflow-wrap:normal}} figure{{margin:0}}
svg{{width:100%;height:auto}}
</style>
<h1>{heading}</h1>
<p>{subtitle}</p>
<p class="{mood}"><b>{verdict}</b></p>
{notes}<div class="tables">{tables}</div>
<div class="plots">{plots}</div>
<details><summary>Settings</summary>{settings}</details>
</html>
"""

Plot = Callable[["Axes", LoadResult], None]


def check_library() -> None:
    """Raise E_CONFIG if matplotlib is missing."""
    try:
        import matplotlib  # noqa: F401, ICN001, PLC0415 - an extra, and slow to import
    except ImportError:
        raise config_error(
            f"--report needs matplotlib: {install_extra('report')}, or pass --save now and "
            "create the report later"
        ) from None


def write_report(results: Sequence[LoadResult], path: Path) -> None:
    """Write or replace the page of one run or of a sweep; raise E_INVALID_INPUT if that fails."""
    check_library()
    first = results[0]
    where = _where(first)
    parts = _parts_of_run(first) if len(results) == 1 else _parts_of_sweep(Sweep(results))
    common = [
        (name, value)
        for name, value in first.settings.items()
        if value not in (None, False) and all(one.settings.get(name) == value for one in results)
    ]
    page = PAGE.format(
        title=escape(", ".join([f"raytx load {first.workload}", *where])),
        heading=escape(", ".join(filter(None, (f"Load test: {first.workload}", parts.load)))),
        subtitle=escape(", ".join(where if len(results) > 1 else [*where, f"run {first.run}"])),
        mood="" if all(result.ok for result in results) else "bad",
        verdict=escape(parts.verdict),
        notes="".join(f"<p>Note: {escape(note)}</p>\n" for note in parts.notes),
        tables=parts.tables,
        plots="".join(
            f"<figure><h2>{escape(title)}</h2>{svg}</figure>" for title, svg in parts.plots
        ),
        settings=_table(common),
    )
    try:
        path.write_text(page, encoding="utf-8")
    except OSError as error:
        raise invalid_input(f"--report: {path} cannot be written: {error.strerror}") from None


class _Parts(NamedTuple):
    """`tables` is HTML, and each plot is a title with its SVG."""

    load: str
    verdict: str
    notes: Sequence[str]
    tables: str
    plots: Sequence[tuple[str, str]]


def _parts_of_run(result: LoadResult) -> _Parts:
    failure = f"NOT OK: {'; '.join(result.wrong_outcomes) or 'see audit and notes'}"
    return _Parts(
        describe_run(result),
        "audit ok, history ok" if result.ok else failure,
        result.notes,
        _table(_outcomes(result)) + _table(_speed(result)),
        [(title, _svg(plot, result)) for title, plot in _plots(result)],
    )


def _parts_of_sweep(sweep: Sweep) -> _Parts:
    rows = sweep.rows()
    head = "".join(f"<th>{escape(name)}</th>" for name in rows[0])
    cells = ("".join(f"<td>{escape(cell)}</td>" for cell in row.values()) for row in rows)
    table = "".join(f"<tr>{row}</tr>" for row in (head, *cells))
    plots = [
        (f"Latency ({name}) against throughput", _svg(partial(_curves, name), sweep))
        for name in ("p50", "p99")
    ]
    return _Parts(
        f"{len(rows)} runs", sweep.verdict, sweep.notes(), f"<table>{table}</table>", plots
    )


def _where(result: LoadResult) -> list[str]:
    """Return the date and machine of the run. Results of older versions lack both."""
    found = []
    if result.began_at:
        found.append(f"{datetime.fromisoformat(result.began_at):%Y-%m-%d %H:%M %Z}")
    if result.machine:
        found.append(f"{result.machine} ({result.processors} processors)")
    return found


def _outcomes(result: LoadResult) -> list[tuple[str, Any]]:
    return [
        *((name, f"{getattr(result, name):,}") for name in ("orders", *COLOURS)),
        ("retried submits", f"{result.repeats:,}"),
        ("actor restarts", f"{result.restarts:,}"),
    ]


def _speed(result: LoadResult) -> list[tuple[str, Any]]:
    cost = result.cpu_us_per_order.get("total")
    rows = {
        "orders/s": f"{result.orders_per_s:,.1f}",
        "measured": f"{result.window_s:,.2f} s of {result.wall_s:,.2f} s",
        **{f"latency {_percentile(at)}": f"{ms:,.1f} ms" for at, ms in result.latency_ms.items()},
        **{f"lateness {at}": f"{ms:,.1f} ms" for at, ms in (result.lateness_ms or {}).items()},
        "CPU per order": "none" if cost is None else f"{cost:,.1f} µs",
    }
    if capacity := result.capacity:
        bound = f"p99 within {capacity.p99_ms_max:g} ms"
        rows["capacity"] = f"{capacity.rate_per_s:,.0f}/s with {bound}"
    return list(rows.items())


def _percentile(name: str) -> str:
    return "p99.9" if name == "p999" else name


def _table(rows: Sequence[tuple[str, Any]]) -> str:
    cells = "".join(
        f"<tr><th>{escape(name)}</th><td>{escape(str(value))}</td></tr>" for name, value in rows
    )
    return f"<table>{cells}</table>"


def _plots(result: LoadResult) -> list[tuple[str, Plot]]:
    seconds = result.seconds
    plots: list[tuple[str, Plot, object]] = [
        ("Outcomes by second", _throughput, seconds),
        ("Latency by second", _latency, seconds),
        ("Orders in flight", _in_flight, seconds),
        ("Latency distribution", _distribution, True),
        ("Aborted and refused orders by reason", _reasons, result.aborted or result.rejected),
        ("CPU per order by role", _cpu, True),
        ("Processors used", _utilisation, any(second.cpu_share for second in seconds)),
        ("Capacity search", _capacity, result.capacity),
    ]
    return [(title, plot) for title, plot, has_data in plots if has_data]


def _svg[Data](plot: Callable[[Axes, Data], None], result: Data) -> str:
    from matplotlib import style  # noqa: PLC0415 - see check_library
    from matplotlib.figure import Figure  # noqa: PLC0415

    # Start from the default style, since a user's matplotlibrc may send all text through TeX.
    with style.context(["default", STYLE]), warnings.catch_warnings():
        # Missing glyphs do not matter, because the browser draws the text with its own fonts.
        warnings.filterwarnings("ignore", "Glyph .* missing from|Matplotlib currently does not")
        figure = Figure(figsize=SIZE, layout="constrained")
        plot(figure.subplots(), result)
        text = io.StringIO()
        figure.savefig(text, format="svg", metadata={"Date": None, "Creator": None})
    svg = text.getvalue()
    return svg[svg.index("<svg") :]


def _times(axes: Axes, result: LoadResult, label: str) -> list[int]:
    """Set up a time axis that marks the warm-up and the deployment's events."""
    axes.set_xlabel("seconds")
    axes.set_ylabel(label)
    axes.locator_params(axis="x", integer=True)
    warm_up_s = result.settings.get("warm_up_s") or 0
    if warm_up_s:
        axes.axvspan(0, warm_up_s, color="#888888", alpha=0.12, label="warm-up")
    for mark in result.marks:
        axes.axvline(mark.at_s, color=MARK, linestyle="--", linewidth=0.9)
        axes.annotate(
            _label(mark.what),
            (mark.at_s, 1),
            xycoords=("data", "axes fraction"),
            rotation=90,
            fontsize=8,
            va="top",
            ha="right",
        )
    return [*(second.at_s for second in result.seconds), result.seconds[-1].at_s + 1]


def _legend(axes: Axes) -> None:
    """Put the legend above the plot, so that it hides no data."""
    _, labels = axes.get_legend_handles_labels()
    axes.legend(
        loc="lower left",
        bbox_to_anchor=(0.0, 1.0),
        ncols=4 if len(labels) <= LEGEND_ROW else 3,
        fontsize=9,
        frameon=False,
        handlelength=1.2,
        columnspacing=1.0,
    )


def _steps(result: LoadResult, value: Callable[[SecondResult], float | None]) -> list[float]:
    """Return step-plot points with one value per second. A missing value leaves a gap."""
    found = map(value, [*result.seconds, result.seconds[-1]])
    return [float("nan") if value is None else value for value in found]


def _log_scale(axes: Axes, values: Sequence[float]) -> None:
    bounds = _ticks((1, 2, 5))
    low = max((tick for tick in bounds if tick < min(values)), default=bounds[0])
    high = min((tick for tick in bounds if tick > max(values)), default=bounds[-1])
    for digits in DIGITS:
        ticks = [tick for tick in _ticks(digits) if low <= tick <= high]
        if len(ticks) <= TICKS_MAX:
            break
    axes.set_yscale("log")
    axes.set_ylim(low, high)
    axes.set_yticks(ticks, [plain_number(tick) for tick in ticks])
    axes.set_yticks([], minor=True)


def _ticks(digits: Iterable[int]) -> list[float]:
    return [digit * 10.0**power for power in range(-3, 7) for digit in digits]


def _throughput(axes: Axes, result: LoadResult) -> None:
    times = _times(axes, result, "orders/s")
    outcomes = {kind: _steps(result, attrgetter(kind)) for kind in COLOURS}
    if shown := {kind: values for kind, values in outcomes.items() if any(values)}:
        colours = [COLOURS[kind] for kind in shown]
        axes.stackplot(times, *shown.values(), labels=list(shown), colors=colours, step="post")
    offered = _steps(result, attrgetter("offered"))
    if any(offered):
        axes.step(times, offered, where="post", color="black", linewidth=0.9, label="offered")
    axes.set_ylim(bottom=0)
    _legend(axes)


def _latency(axes: Axes, result: LoadResult) -> None:
    """Draw the higher percentile as a wider line underneath, so both lines show if they overlap."""
    times = _times(axes, result, "ms")
    drawn: list[float] = []
    for name, width, opacity in (("max", 8.0, 0.3), ("p99", 3.5, 1.0), ("p50", 1.2, 1.0)):
        values = _steps(result, attrgetter(f"{name}_ms"))
        drawn += [value for value in values if value > 0]
        axes.step(times, values, where="post", label=name, linewidth=width, alpha=opacity)
    if drawn:
        _log_scale(axes, drawn)
    _legend(axes)


def _in_flight(axes: Axes, result: LoadResult) -> None:
    times = _times(axes, result, "in flight")
    axes.step(times, _steps(result, attrgetter("in_flight")), where="post")
    axes.set_ylim(bottom=0)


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
        _log_scale(axes, values)


def _reasons(axes: Axes, result: LoadResult) -> None:
    by_code = {"aborted": result.aborted_by_code, "rejected": result.rejected_by_code}
    bars = [(*bar, COLOURS[kind]) for kind, numbers in by_code.items() for bar in numbers.items()]
    _bars(axes, bars, "orders")


def _cpu(axes: Axes, result: LoadResult) -> None:
    costs = dict(result.cpu_us_per_order)
    total = costs.pop("total", 0)
    _bars(axes, [(*cost, "#4c72b0") for cost in costs.items()], f"µs, {total:,.0f} in total")


def _share(role: str, second: SecondResult) -> float | None:
    # A second without CPU shares was not measured, so it must not be drawn as 0.
    return second.cpu_share.get(role, 0.0) if second.cpu_share else None


def _utilisation(axes: Axes, result: LoadResult) -> None:
    times = _times(axes, result, f"of {result.processors} processors")
    roles = sorted({role for second in result.seconds for role in second.cpu_share})
    shares = [_steps(result, partial(_share, role)) for role in roles]
    axes.stackplot(times, *shares, labels=map(_label, roles), step="post")
    busy = [share * result.processors for share in _steps(result, attrgetter("busy"))]
    axes.step(times, busy, where="post", color="black", linewidth=0.9, label="whole machine")
    axes.set_ylim(0, result.processors * 1.05)
    _legend(axes)


def _capacity(axes: Axes, result: LoadResult) -> None:
    assert result.capacity is not None
    steps = [step for step in result.capacity.steps if step.rate_per_s]
    for holds, colour in ((True, COLOURS["committed"]), (False, COLOURS["rejected"])):
        some = [step for step in steps if step.holds is holds]
        rates = [step.rate_per_s for step in some]
        latencies = [step.p99_ms for step in some]
        axes.scatter(rates, latencies, color=colour, label="holds" if holds else "too high")
    axes.axhline(result.capacity.p99_ms_max, color=MARK, linestyle="--", linewidth=0.9)
    _log_scale(axes, [result.capacity.p99_ms_max, *(step.p99_ms for step in steps if step.p99_ms)])
    axes.set_xlabel("arrivals/s")
    axes.set_ylabel("p99 ms")
    _legend(axes)


def _curves(percentile: str, axes: Axes, sweep: Sweep) -> None:
    """Draw one line for each number of shards. The first line's points name their load."""
    measured = [run for run in sweep.runs if run.latency_ms[percentile]]
    for index, shards in enumerate(dict.fromkeys(run.shards for run in measured)):
        runs = [run for run in measured if run.shards == shards]
        points = [(run.orders_per_s, run.latency_ms[percentile]) for run in runs]
        axes.plot(*zip(*points, strict=True), "o-", label=plural(shards or 0, "shard"))
        for run, point in zip(runs, points, strict=True) if index == 0 else ():
            axes.annotate(run.load, point, (5, -11), textcoords="offset points", fontsize=8)
    axes.set_xlabel("orders/s")
    axes.set_ylabel(f"{percentile} ms")
    if measured:
        axes.set_xlim(0, 1.3 * max(1, *(run.orders_per_s for run in measured)))
        _log_scale(axes, [run.latency_ms[percentile] for run in measured])
        _legend(axes)


def _bars(axes: Axes, bars: Sequence[tuple[str, float, str]], label: str) -> None:
    if len(bars) > BARS_MAX:
        bars = sorted(bars, key=lambda bar: -bar[1])
        others = bars[BARS_MAX - 1 :]
        total = sum(value for _, value, _ in others)
        bars = [*bars[: BARS_MAX - 1], (f"{len(others):,} others", total, "#888888")]
    names, values, colours = zip(*bars, strict=True) if bars else ((), (), ())
    # Place the bars by position, because two bars may have the same name.
    drawn = axes.barh(range(len(bars)), values, color=colours)
    axes.set_yticks(range(len(bars)), [_label(name) for name in names])
    axes.bar_label(drawn, fmt="{:,.0f}", padding=3)
    axes.invert_yaxis()
    axes.margins(x=0.12)
    axes.set_xlabel(label)


def _label(text: str) -> str:
    line = "".join(mark if mark.isprintable() else " " for mark in text)
    return line if len(line) <= LABEL_LENGTH_MAX else f"{line[: LABEL_LENGTH_MAX - 1]}…"
