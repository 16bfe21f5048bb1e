"""Shows where a transaction's time went, as a bar for each step.

Only writes have a stored time: when a vote was stored, and when the step was finished. It is not
stored when a prepare was sent; its span begins at the earliest possible time, which is when the
steps before it had voted.
"""

from __future__ import annotations

from enum import StrEnum
from math import log1p
from typing import TYPE_CHECKING

import msgspec
from rich.console import Group
from rich.table import Table
from rich.text import Text

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from rich.console import Console, ConsoleOptions, RenderableType, RenderResult

    from raytx.orchestrator.admin.timeline import StepView, Timeline

BAR_MIN, BAR_MAX = 16, 64
# Width of the columns beside names and bar.
_OTHER_COLUMNS = 44
# Where the longest gap is so many times the sum of all others, a true scale would show only it.
_SKEWED = 12
_SECOND_MS, _MINUTE_MS, _HOUR_MS, _DAY_MS = 1_000, 60_000, 3_600_000, 86_400_000


class Phase(StrEnum):
    """What a step does during a span."""

    # For the steps before it.
    WAIT = "waits"
    # From when the prepare could be sent to the stored vote.
    PREPARE = "prepare"
    # Prepared, but undecided.
    HELD = "held"
    # From the decision to the stored commit.
    COMMIT = "commit"
    ROLLBACK = "rollback"
    PERFORM = "perform"


class Span(msgspec.Struct, frozen=True):
    """A part of a step's time, in Unix ms; `going` where it has not ended yet."""

    phase: Phase
    from_ms: int
    to_ms: int
    going: bool = False


class Lane(msgspec.Struct, frozen=True):
    """One step's spans in the order of time, and when it was parked, in Unix ms."""

    step: str
    service: str
    spans: list[Span]
    parked_ms: list[int]


class _Times(msgspec.Struct, frozen=True):
    """The transaction's own times, in Unix ms; 0 = not yet."""

    begun_ms: int
    decided_ms: int
    ended_ms: int
    now_ms: int
    committed: bool


def lanes(view: Timeline, now_ms: int) -> list[Lane]:
    """Return the spans of every step, in the order of the steps.

    Args:
        view: the transaction.
        now_ms: Unix ms, the end of what has not ended yet.
    """
    times = _Times(view.began_ms, view.decided_ms, view.ended_ms, now_ms, view.decision == "COMMIT")
    by_name = {one.step: one for one in view.steps}
    return [
        Lane(
            one.step,
            one.service,
            _without_overlaps(_spans(one, by_name, times)),
            _parked_ms(view, one.step),
        )
        for one in view.steps
    ]


def format_duration(duration_ms: float) -> str:
    """Format a duration for a person: 35 ms, 2.10 s, 3m20s, 2h05m, 3d04h."""
    if duration_ms < _SECOND_MS:
        return f"{duration_ms:.0f} ms"
    if duration_ms < _MINUTE_MS:
        return f"{duration_ms / _SECOND_MS:.2f} s"
    whole = int(duration_ms)
    for unit_ms, name, below_ms, below in (
        (_DAY_MS, "d", _HOUR_MS, "h"),
        (_HOUR_MS, "h", _MINUTE_MS, "m"),
        (_MINUTE_MS, "m", _SECOND_MS, "s"),
    ):
        if whole >= unit_ms:
            return f"{whole // unit_ms}{name}{whole % unit_ms // below_ms:02d}{below}"
    raise AssertionError(whole)


def _parked_ms(view: Timeline, step: str) -> list[int]:
    return [event.at_ms for event in view.events if event.what == "parked" and event.step == step]


def _spans(step: StepView, steps: Mapping[str, StepView], times: _Times) -> Iterator[Span]:
    if step.after_commit:
        yield from _perform_spans(step, steps, times)
        return
    before = [steps[name] for name in step.after if name in steps]
    votes = [one.prepared_ms for one in before if one.state != "ASKED"]
    could_start = all(_voted_yes(one) for one in before)
    ready_ms = (
        max(votes, default=times.begun_ms) if could_start else times.decided_ms or times.now_ms
    )
    if ready_ms > times.begun_ms:
        yield Span(Phase.WAIT, times.begun_ms, ready_ms, not could_start and not times.decided_ms)
    if could_start and not _tombstone(step):
        voted_ms = 0 if step.state == "ASKED" else step.prepared_ms
        yield _span(Phase.PREPARE, ready_ms, voted_ms, times.decided_ms, times.now_ms)
    if step.state in ("PREPARED", "COMMITTED", "ROLLED_BACK"):
        if _voted_yes(step):
            yield _span(Phase.HELD, step.prepared_ms, times.decided_ms, 0, times.now_ms)
        if times.decided_ms:
            phase = Phase.COMMIT if times.committed else Phase.ROLLBACK
            finished_ms = 0 if step.state == "PREPARED" else step.finished_ms
            yield _span(phase, times.decided_ms, finished_ms, times.ended_ms, times.now_ms)


def _perform_spans(step: StepView, steps: Mapping[str, StepView], times: _Times) -> Iterator[Span]:
    if not times.committed:
        return
    finished = [steps[name].finished_ms or times.now_ms for name in step.after if name in steps]
    ready_ms = max([times.decided_ms, *finished])
    if step.finished_ms:
        # It waits only for the steps whose results it reads.
        ready_ms = min(ready_ms, step.finished_ms)
    yield Span(Phase.WAIT, times.begun_ms, ready_ms)
    yield _span(Phase.PERFORM, ready_ms, step.finished_ms, times.ended_ms, times.now_ms)


def _voted_yes(step: StepView) -> bool:
    return step.state in ("PREPARED", "COMMITTED", "ROLLED_BACK") and not _tombstone(step)


def _tombstone(step: StepView) -> bool:
    """Return whether the step was rolled back before any prepare arrived."""
    return step.state == "ROLLED_BACK" and step.request is None


def _span(phase: Phase, from_ms: int, to_ms: int, cut_ms: int, now_ms: int) -> Span:
    """Return a span up to its own end, or to what cut it off; without either it is still going."""
    if to_ms or cut_ms:
        return Span(phase, from_ms, max(to_ms or cut_ms, from_ms))
    return Span(phase, from_ms, max(now_ms, from_ms), going=True)


def _without_overlaps(spans: Iterable[Span]) -> list[Span]:
    """Begin each span where the one before it ended: the clocks of processes differ."""
    found: list[Span] = []
    for span in spans:
        from_ms = max(span.from_ms, found[-1].to_ms) if found else span.from_ms
        found.append(Span(span.phase, from_ms, max(span.to_ms, from_ms), span.going))
    return found


class Scale:
    """Maps times to columns; shortens long gaps where one of them would leave no room.

    Args:
        times: every time to show, in Unix ms.
        width: columns.

    Attributes:
        compressed: whether gaps are shortened, so that columns do not measure time.
    """

    def __init__(self, times: Iterable[int], width: int) -> None:
        self._times = sorted(set(times))
        gaps: list[float] = [
            later - earlier for earlier, later in zip(self._times, self._times[1:], strict=False)
        ]
        longest = max(gaps, default=0.0)
        self.compressed = len(gaps) > 1 and longest > _SKEWED * (sum(gaps) - longest)
        if self.compressed:
            gaps = [log1p(gap) for gap in gaps]
        whole, passed = sum(gaps) or 1.0, 0.0
        self._columns = [0]
        for gap in gaps:
            passed += gap
            self._columns.append(round(passed / whole * width))

    def column(self, at_ms: int) -> int:
        """Return the column of one of the times."""
        return self._columns[self._times.index(at_ms)]


_GLYPHS = {
    Phase.WAIT: ("·", "."),
    Phase.PREPARE: ("░", "-"),
    Phase.HELD: ("▒", "="),
    Phase.COMMIT: ("█", "#"),
    Phase.ROLLBACK: ("◄", "<"),
    Phase.PERFORM: ("■", "*"),
}
_STYLES = {
    Phase.WAIT: "dim",
    Phase.PREPARE: "cyan",
    Phase.HELD: "blue",
    Phase.COMMIT: "green",
    Phase.ROLLBACK: "red",
    Phase.PERFORM: "magenta",
}
_PARKED = ("!", "bold yellow")


class Waterfall:
    """A rich renderable with a bar for each step, as wide as the console has room for.

    Args:
        view: the transaction.
        now_ms: Unix ms, the end of what has not ended yet.
    """

    def __init__(self, view: Timeline, now_ms: int) -> None:
        self._view, self._lanes = view, lanes(view, now_ms)
        times = {
            time
            for lane in self._lanes
            for span in lane.spans
            for time in (span.from_ms, span.to_ms)
        }
        times |= {time for lane in self._lanes for time in lane.parked_ms}
        times |= {view.began_ms, view.decided_ms or view.began_ms, view.ended_ms or view.began_ms}
        self._times = {max(time, view.began_ms) for time in times}

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render for the console's width, without Unicode where it has none."""
        plain = not options.encoding.lower().startswith("utf")
        longest = [
            max((len(text) for text in texts), default=0)
            for texts in ([one.step for one in self._lanes], [one.service for one in self._lanes])
        ]
        yield self._bars(
            min(max(options.max_width - _OTHER_COLUMNS - sum(longest), BAR_MIN), BAR_MAX),
            plain=plain,
        )

    def _bars(self, width: int, *, plain: bool) -> RenderableType:
        # Every phase gets a column, however short it was; the last ones need room for that.
        scale = Scale(self._times, width - 4)
        end = format_duration(max(self._times) - self._view.began_ms)
        table = Table(box=None, pad_edge=False, header_style="bold")
        table.add_column("step", no_wrap=True)
        table.add_column("service", no_wrap=True)
        table.add_column(f"0{end:>{width - 1}}", no_wrap=True, width=width)
        for header in ("voted", "done", "tries"):
            table.add_column(header, no_wrap=True, justify="right")
        table.add_column("state", overflow="fold")
        table.add_row("", "", self._marks(scale, width), "", "", "", "")
        for lane, step in zip(self._lanes, self._view.steps, strict=True):
            table.add_row(
                Text(lane.step),
                Text(lane.service),
                _bar(lane, scale, width, self._view.began_ms, plain=plain),
                *self._details(step),
            )
        return Group(table, self._legend(compressed=scale.compressed, plain=plain))

    def _marks(self, scale: Scale, width: int) -> Text:
        """Mark when it was decided and ended; where these are close, one label is on the left."""
        decision = self._view.decision
        decided, ended = (
            scale.column(max(at_ms, self._view.began_ms)) if at_ms else None
            for at_ms in (self._view.decided_ms, self._view.ended_ms)
        )
        if decided is None:
            return Text()
        if ended is None:
            return Text(" " * min(decided, width - len(f"|{decision}")) + f"|{decision}", "dim")
        ended = min(ended, width - len("|ended"))
        if decided + len(decision) < ended:
            marks = " " * decided + f"|{decision}"
        else:
            decided = max(min(decided, ended), len(decision))
            ended = max(decided, ended)
            marks = f"{decision:>{decided}}" + "|" * (decided < ended)
        return Text(f"{marks:<{ended}}|ended", "dim")

    def _details(self, step: StepView) -> list[Text]:
        began_ms = self._view.began_ms
        voted = (
            step.prepared_ms
            and step.state != "ASKED"
            and not step.after_commit
            and not _tombstone(step)
        )
        done_ms = 0 if step.state in ("", "ASKED", "PREPARED", "REFUSED") else step.finished_ms
        done = f"+{format_duration(done_ms - began_ms)}" if done_ms else ""
        waits = any(one.step == step.step for one in self._view.waiting)
        mark = "parked" if self._is_parked(step.step) else "waiting" if waits else ""
        state = " ".join(filter(None, (step.state or ("" if waits else "-"), step.code, mark)))
        return [
            Text(f"+{format_duration(step.prepared_ms - began_ms)}" if voted else ""),
            Text(done),
            Text(str(step.attempts or "")),
            Text(state),
        ]

    def _is_parked(self, step: str) -> bool:
        return any(one.step == step for one in self._view.parked)

    def _legend(self, *, compressed: bool, plain: bool) -> Text:
        present = {span.phase for lane in self._lanes for span in lane.spans}
        legend = Text()
        for phase in Phase:
            if phase in present:
                legend.append(_GLYPHS[phase][plain], _STYLES[phase])
                legend.append(f" {phase.value}  ")
        if any(lane.parked_ms for lane in self._lanes):
            legend.append(*_PARKED)
            legend.append(" parked  ")
        if compressed:
            legend.append("(not to scale: long gaps are shortened)", "dim")
        return legend


def _bar(lane: Lane, scale: Scale, width: int, began_ms: int, *, plain: bool) -> Text:
    cells: list[tuple[str, str]] = [(" ", "")] * width
    cursor = 0
    for span in lane.spans:
        first = max(scale.column(max(span.from_ms, began_ms)), cursor)
        last = max(scale.column(max(span.to_ms, began_ms)), first + (span.phase is not Phase.WAIT))
        cursor = min(last, width)
        cells[first:cursor] = [(_GLYPHS[span.phase][plain], _STYLES[span.phase])] * (cursor - first)
    for at_ms in lane.parked_ms:
        cells[min(scale.column(max(at_ms, began_ms)), width - 1)] = _PARKED
    return Text.assemble(*cells[:width])
