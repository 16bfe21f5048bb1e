"""The style, axes and legends that the plots of a report share.

The plots are drawn by matplotlib, which the extra `report` installs. The library is imported only
when a plot is drawn.
"""

from __future__ import annotations

import io
import warnings
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final

from raytx.admin.number_text import plain_number
from raytx.loadgen.results.schema import LoadResult, SecondResult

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
# The width of a legend, and of the mark before each label, in characters.
LEGEND_CHARS: Final = 50
LEGEND_HANDLE_CHARS: Final = 4
LEGEND_ROW_INCHES: Final = 0.19
# The number of bars, and of characters per label, that fit into a plot.
BARS_MAX: Final = 12
LABEL_LENGTH_MAX: Final = 28
# A plot with more faults has no room for their names.
NAMED_FAULTS_MAX: Final = 8


def as_svg[Data](plot: Callable[[Axes, Data], None], result: Data) -> str:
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


def time_axis(axes: Axes, result: LoadResult, label: str) -> list[int]:
    """Set up a time axis that marks the warm-up, the faults and the deployment's events."""
    axes.set_xlabel("seconds")
    axes.set_ylabel(label)
    axes.locator_params(axis="x", integer=True)
    warm_up_s = result.settings.get("warm_up_s") or 0
    if warm_up_s:
        axes.axvspan(0, warm_up_s, color="#888888", alpha=0.12, label="warm-up")
    periods = [(one.begin_s, one.end_s, one.fault) for one in result.timeline if one.strikes]
    shade_periods(axes, periods or [(mark.at_s, mark.at_s, mark.what) for mark in result.marks])
    times = step_times(result)
    axes.set_xlim(0, times[-1])
    return times


def shade_periods(axes: Axes, periods: Sequence[tuple[float, float, str]]) -> None:
    """Shade and name each period. One without a length becomes a line."""
    names: dict[float, list[str]] = {}
    for begin_s, end_s, name in periods:
        if end_s > begin_s:
            axes.axvspan(begin_s, end_s, color=MARK, alpha=0.13, linewidth=0)
        else:
            axes.axvline(begin_s, color=MARK, linestyle="--", linewidth=0.9)
        names.setdefault(round(begin_s, 1), []).append(short_label(name))
    for begin_s, together in names.items() if len(periods) <= NAMED_FAULTS_MAX else ():
        axes.annotate(
            "\n".join(together),
            (begin_s, 1),
            (2, -3),
            xycoords=("data", "axes fraction"),
            textcoords="offset points",
            rotation=90,
            fontsize=8,
            va="top",
            ha="left",
            bbox={"facecolor": "white", "alpha": 0.6, "linewidth": 0, "pad": 0.5},
        )


def step_times(result: LoadResult) -> list[int]:
    return [*(second.at_s for second in result.seconds), result.seconds[-1].at_s + 1]


def add_legend(axes: Axes) -> None:
    """Put the legend above the plot, so that it hides no data."""
    _, labels = axes.get_legend_handles_labels()
    if not labels:
        return
    columns = max(1, LEGEND_CHARS // (max(map(len, labels)) + LEGEND_HANDLE_CHARS))
    # Keep the height of the plot, however many rows its legend has.
    figure = axes.figure.figure
    figure.set_figheight(
        figure.get_figheight() + LEGEND_ROW_INCHES * ((len(labels) - 1) // columns)
    )
    axes.legend(
        loc="lower left",
        bbox_to_anchor=(0.0, 1.0),
        ncols=columns,
        fontsize=9,
        frameon=False,
        handlelength=1.2,
        columnspacing=1.0,
    )


def step_points(result: LoadResult, value: Callable[[SecondResult], float | None]) -> list[float]:
    """Return step-plot points with one value per second. A missing value leaves a gap."""
    found = map(value, [*result.seconds, result.seconds[-1]])
    return [float("nan") if value is None else value for value in found]


def use_log_scale(axes: Axes, values: Sequence[float]) -> None:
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


def draw_bars(axes: Axes, bars: Sequence[tuple[str, float, str]], label: str) -> None:
    if len(bars) > BARS_MAX:
        bars = sorted(bars, key=lambda bar: -bar[1])
        others = bars[BARS_MAX - 1 :]
        total = sum(value for _, value, _ in others)
        bars = [*bars[: BARS_MAX - 1], (f"{len(others):,} others", total, "#888888")]
    names, values, colours = zip(*bars, strict=True) if bars else ((), (), ())
    # Place the bars by position, because two bars may have the same name.
    drawn = axes.barh(range(len(bars)), values, color=colours)
    axes.set_yticks(range(len(bars)), [short_label(name) for name in names])
    axes.bar_label(drawn, fmt="{:,.0f}", padding=3)
    axes.invert_yaxis()
    axes.margins(x=0.18)
    axes.set_xlabel(label)


def short_label(text: str, length_max: int = LABEL_LENGTH_MAX) -> str:
    line = "".join(mark if mark.isprintable() else " " for mark in text)
    return line if len(line) <= length_max else f"{line[: length_max - 1]}…"
