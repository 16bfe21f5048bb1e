"""The charts of recent metrics and the timeline of a transaction, as SVG geometry.

The templates draw the geometry with attributes and classes, because the content security policy
forbids inline styles.
"""

from __future__ import annotations

import math
import threading
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from raytx.admin.number_text import format_duration, plain_number, plural, short_number
from raytx.admin.timeline.chart import Scale, TimelineTrack, TrackPhase, times_of, tracks
from raytx.admin.timeline.history import Timeline
from raytx.telemetry.event_log import Traceback
from raytx.telemetry.metrics import MetricsWindow
from raytx.wire.statuses import ActorStatus

# Rates and percentiles are computed over a window of this length.
WINDOW_MS = 5_000
KEPT_MS = 10 * 60_000
# The line is broken where two points are further apart than this.
GAP_MS = 8_000
_WINDOW_SAMPLES = 12
_MINUTE_MS = 60_000
# The colour of each line, by the chart's title and unit.
_CHARTS = {
    ("Decided", "transactions/s"): {"committed": "good", "aborted": "bad", "refused": "warn"},
    ("Time to decision", "ms"): {"p50": "accent", "p99": "busy"},
    ("Open", "transactions"): {"open": "accent"},
}

# The size of a chart.
WIDTH = 640
HEIGHT = 180
LEFT = 52
RIGHT = 8
TOP = 10
BOTTOM = 24
# The width of a timeline.
TIMELINE_WIDTH = 1000
_VALUE_TICKS = 4
_TIME_TICKS = 5
# This minimum width keeps a bar visible even if its duration is zero.
_BAR_MIN = 4
# A track marks only this many of its latest failed attempts.
_FAILED_MARKS_MAX = 100


class ChartSample(NamedTuple):
    at_ms: int
    statuses: list[ActorStatus]


class Point(NamedTuple):
    """The value of each line at one time, by its name; None means unknown."""

    at_ms: int
    values: dict[str, float | None]


class RecentMetrics:
    """Keeps the latest samples and ten minutes of points; thread-safe."""

    def __init__(self, points: Sequence[Point] = ()) -> None:
        self._samples: deque[ChartSample] = deque(maxlen=_WINDOW_SAMPLES)
        self._points = deque(points)
        self._lock = threading.Lock()

    def add(self, sample: ChartSample) -> None:
        with self._lock:
            while self._samples and self._samples[0].at_ms < sample.at_ms - 2 * WINDOW_MS:
                self._samples.popleft()
            self._samples.append(sample)
            self._points.append(Point(sample.at_ms, _values(self._window().shards)))
            while self._points[0].at_ms < sample.at_ms - KEPT_MS:
                self._points.popleft()

    def latest(self) -> ChartSample | None:
        with self._lock:
            return self._samples[-1] if self._samples else None

    def window(self) -> MetricsWindow:
        with self._lock:
            return self._window() if self._samples else MetricsWindow({})

    def points(self) -> list[Point]:
        with self._lock:
            return list(self._points)

    def _window(self) -> MetricsWindow:
        newest = self._samples[-1]
        first_ms = newest.at_ms - WINDOW_MS
        # Samples that wait for a frozen actor may be further apart than the window is long.
        earlier = list(self._samples)[:-1] or [newest]
        first = next((sample for sample in earlier if sample.at_ms >= first_ms), earlier[-1])
        return MetricsWindow.between(first.statuses, newest.statuses)


def plots(points: Sequence[Point], now_ms: int, *, is_current: bool = True) -> list[Plot]:
    """Draw the last ten minutes, or the time since the first point if that is shorter.

    Unless the figures are current, each line ends in a gap, and so has no present value.
    """
    if points and not is_current:
        points = [*points, Point(now_ms, dict.fromkeys(points[-1].values))]
    sampled_ms = now_ms - points[0].at_ms if points else 0
    minutes = max(-(-sampled_ms // _MINUTE_MS), 1)
    begin_ms = now_ms - min(minutes * _MINUTE_MS, KEPT_MS)
    drawn = []
    for (title, unit), lines in _CHARTS.items():
        series = [Series(name, kind, _line(points, name)) for name, kind in lines.items()]
        drawn.append(plot(title, unit, series, begin_ms=begin_ms, end_ms=now_ms))
    return drawn


def last_figures_ms(points: Sequence[Point]) -> int:
    """Return when the shards last reported their figures, or 0."""
    known = (point.at_ms for point in reversed(points) if point.values["open"] is not None)
    return next(known, 0)


def _values(window: MetricsWindow) -> dict[str, float | None]:
    return {
        "committed": window.rate("transactions", outcome="committed"),
        "aborted": window.rate("transactions", outcome="aborted"),
        "refused": window.rate("rejected"),
        "p50": window.quantile("decide_ms", 0.5),
        "p99": window.quantile("decide_ms", 0.99),
        "open": window.total("open"),
    }


def _line(points: Iterable[Point], name: str) -> list[tuple[int, float | None]]:
    line: list[tuple[int, float | None]] = []
    for point in points:
        if line and point.at_ms - line[-1][0] > GAP_MS:
            line.append((point.at_ms, None))
        line.append((point.at_ms, point.values[name]))
    return line


class Series(NamedTuple):
    """A line's (Unix ms, value) points, where None is a gap. `kind` selects the line's colour."""

    name: str
    kind: str
    points: Sequence[tuple[int, float | None]]


class Tick(NamedTuple):
    at: float
    label: str


class Line(NamedTuple):
    name: str
    kind: str
    path: str
    last: str


class Plot(NamedTuple):
    """A chart; `summary` describes it for screen readers."""

    title: str
    unit: str
    lines: list[Line]
    x_ticks: list[Tick]
    y_ticks: list[Tick]
    summary: str


class Bar(NamedTuple):
    x: int
    width: int
    kind: str
    title: str


class DrawnTrack(NamedTuple):
    name: str
    detail: str
    bars: list[Bar]
    marks: list[Bar]
    # The durations of the phases, and the number of failed attempts.
    summary: str


class Picture(NamedTuple):
    tracks: list[DrawnTrack]
    phases: list[str]
    span: str
    compressed: bool


def plot(title: str, unit: str, series: Sequence[Series], *, begin_ms: int, end_ms: int) -> Plot:
    values = [value for plotted in series for _, value in plotted.points if value is not None]
    top = axis_end(max(values, default=0.0))
    lines = []
    for curve in series:
        last = curve.points[-1][1] if curve.points else None
        text = "" if last is None else plain_number(last)
        lines.append(Line(curve.name, curve.kind, _path(curve, begin_ms, end_ms, top), text))
    steps = (top * number / _VALUE_TICKS for number in range(_VALUE_TICKS + 1))
    y_ticks = [Tick(_y(value, top), short_number(value)) for value in steps]
    now = "; ".join(f"{line.name} {line.last or 'unknown'}" for line in lines)
    summary = f"{title}, now, in {unit}: {now}"
    return Plot(title, unit, lines, _time_ticks(begin_ms, end_ms), y_ticks, summary)


def picture(found: Timeline, now_ms: int, failed: Sequence[Traceback]) -> Picture:
    """Draw a transaction. `failed` has the attempts that raised, according to the log files."""
    drawn = tracks(found, now_ms)
    until_ms = found.ended_ms or max(now_ms, found.began_ms)
    decided_ms = found.decided_ms or until_ms
    by_step: defaultdict[str, list[Traceback]] = defaultdict(list)
    for attempt in sorted(failed, key=lambda attempt: attempt.at_ms):
        at_ms = min(max(attempt.at_ms, found.began_ms), until_ms)
        by_step[attempt.step].append(attempt._replace(at_ms=at_ms))
    times = times_of(found, drawn) | {until_ms}
    times.update(last.at_ms for own in by_step.values() for last in own[-_FAILED_MARKS_MAX:])
    scale = Scale(times, TIMELINE_WIDTH - _BAR_MIN)
    whole = [_bar(scale, found.began_ms, decided_ms, "decide", going=not found.decided_ms)]
    if found.decided_ms:
        ending = TrackPhase.COMMIT if found.decision == "COMMIT" else TrackPhase.ROLLBACK
        whole.append(_bar(scale, decided_ms, until_ms, ending, going=not found.ended_ms))
    own = DrawnTrack(
        "transaction", "log", whole, marks=[], summary=", ".join(bar.title for bar in whole)
    )
    rows = [_with_failures(own, scale, by_step[""], found.began_ms)]
    for track in drawn:
        row = _drawn_track(scale, track, found.began_ms)
        attempts = by_step[track.step]
        rows.append(row if track.wait else _with_failures(row, scale, attempts, found.began_ms))
    present = {bar.kind.split()[0] for row in rows for bar in (*row.bars, *row.marks)}
    return Picture(
        rows,
        [str(kind) for kind in ("decide", *TrackPhase, "failed", "parked") if kind in present],
        format_duration(max(times) - found.began_ms),
        scale.compressed,
    )


def _drawn_track(scale: Scale, track: TimelineTrack, began_ms: int) -> DrawnTrack:
    bars = [
        _bar(scale, span.from_ms, span.to_ms, span.phase, going=span.going) for span in track.spans
    ]
    marks = [
        Bar(scale.column(at), _BAR_MIN, "parked", f"parked after {format_duration(at - began_ms)}")
        for at in track.parked_ms
    ]
    summary = ", ".join(bar.title for bar in bars if not bar.kind.startswith(TrackPhase.WAIT))
    return DrawnTrack(track.step, track.service, bars, marks, summary if bars else "not measured")


def _with_failures(
    track: DrawnTrack, scale: Scale, failed: Sequence[Traceback], began_ms: int
) -> DrawnTrack:
    if not failed:
        return track
    marks = []
    for attempt in failed[-_FAILED_MARKS_MAX:]:
        title = f"failed after {format_duration(attempt.at_ms - began_ms)}: {attempt.error}"
        marks.append(Bar(scale.column(attempt.at_ms), _BAR_MIN, "failed", title))
    summary = ", ".join(filter(None, (plural(len(failed), "failed attempt"), track.summary)))
    return track._replace(marks=marks + track.marks, summary=summary)


def _bar(scale: Scale, from_ms: int, to_ms: int, kind: str, *, going: bool) -> Bar:
    x = scale.column(from_ms)
    end = scale.column(to_ms)
    title = f"{kind} {format_duration(max(to_ms - from_ms, 0))}{' so far' if going else ''}"
    return Bar(x, max(end - x, _BAR_MIN), f"{kind} going" if going else str(kind), title)


def axis_end(value: float) -> float:
    if value <= 0:
        return 1.0
    power: float = 10.0 ** math.floor(math.log10(value))
    return next(factor * power for factor in (1, 2, 4, 5, 8, 10, 20) if factor * power >= value)


def _x(at_ms: float, begin_ms: int, end_ms: int) -> float:
    return round(LEFT + (at_ms - begin_ms) * (WIDTH - LEFT - RIGHT) / (end_ms - begin_ms), 1)


def _y(value: float, top: float) -> float:
    return round(HEIGHT - BOTTOM - value * (HEIGHT - TOP - BOTTOM) / top, 1)


def _path(series: Series, begin_ms: int, end_ms: int, top: float) -> str:
    parts = []
    command = "M"
    for at_ms, value in series.points:
        if value is None or at_ms < begin_ms:
            command = "M"
            continue
        parts.append(f"{command}{_x(at_ms, begin_ms, end_ms)} {_y(value, top)}")
        command = "L"
    return "".join(parts)


def _time_ticks(begin_ms: int, end_ms: int) -> list[Tick]:
    minutes = (end_ms - begin_ms) // 60_000
    step = max(1, math.ceil(minutes / _TIME_TICKS))
    return [
        Tick(_x(end_ms - ago * 60_000, begin_ms, end_ms), f"-{ago} min" if ago else "now")
        for ago in range(0, minutes + 1, step)
    ]
