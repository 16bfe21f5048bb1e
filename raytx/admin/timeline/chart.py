"""The chart of a timeline: a track of spans for each step, and the scale of its time axis.

Only writes have a stored time, namely a step's vote and the step's completion. The time at which a
prepare was sent is not stored. The span of a prepare therefore starts at the earliest possible
time, when the preceding steps had voted. A phase whose start or end was not measured has no span.
That is true of all steps in a service's own database, and of the prepare that follows one.
"""

from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from itertools import accumulate, pairwise
from math import inf, log1p

import msgspec

from raytx.admin.timeline.history import StageView, Timeline
from raytx.admin.timeline.steps import StepView, position_in_flow

# Gaps are compressed if the longest gap exceeds the sum of the others by this factor. If the chart
# were drawn to scale, that gap would fill it.
_SKEWED = 12


class TrackPhase(StrEnum):
    # The step is waiting for earlier steps.
    WAIT = "waits"
    # This phase lasts from the earliest time the prepare could be sent until the vote is stored.
    PREPARE = "prepare"
    # The step is prepared, but the transaction is undecided.
    HELD = "held"
    # A subflow has committed, and holds nothing, but its order is undecided.
    APPLIED = "applied"
    # This phase lasts from the decision until the commit is stored.
    COMMIT = "commit"
    ROLLBACK = "rollback"
    PERFORM = "perform"
    # A transaction without a caller, or with a delay, waits for its start.
    QUEUED = "queued"
    # A flow waits for an event or a timer.
    SLEEP = "sleep"


_BEFORE_THE_VOTE = (TrackPhase.WAIT, TrackPhase.PREPARE)


class Span(msgspec.Struct, frozen=True):
    """One phase of a step. `going` means that the phase has not ended yet."""

    phase: TrackPhase
    from_ms: int
    to_ms: int
    going: bool = False


class TimelineTrack(msgspec.Struct, frozen=True):
    step: str
    service: str
    spans: list[Span]
    parked_ms: list[int]
    # Instead of a step, a track can show a flow's wait.
    wait: StageView | None = None


def tracks(view: Timeline, now_ms: int) -> list[TimelineTrack]:
    """Return the spans of every step. Spans that have not ended extend to `now_ms`."""
    by_name = {step.step: step for step in view.steps}
    found = []
    untimed = _without_start(view)
    for step in view.steps:
        before = [by_name[name] for name in step.after if name in by_name]
        spans_of = _perform_spans if step.is_performed else _spans
        spans = list(spans_of(step, before, view, now_ms))
        if step.step in untimed:
            spans = [span for span in spans if span.phase not in _BEFORE_THE_VOTE]
        parked = [
            event.at_ms
            for event in view.events
            if (event.what, event.step) == ("parked", step.step)
        ]
        found.append(TimelineTrack(step.step, step.service, _without_overlaps(spans), parked))
    # Insert each wait before the first step that started after that wait.
    for stage in reversed(view.flow.stages if view.flow else []):
        if stage.wait is not None:
            later = (at for at, step in enumerate(view.steps) if _follows(step, stage))
            name = stage.wait.event or "timer"
            phase = TrackPhase.SLEEP
            if view.is_delay(stage):
                name = "start"
                phase = TrackPhase.QUEUED
            span = _span(phase, stage.at_ms, stage.woken_ms, view.decided_ms, now_ms)
            track = TimelineTrack(name, "wait", [span], parked_ms=[], wait=stage)
            found.insert(next(later, len(view.steps)), track)
    return found


def times_of(view: Timeline, drawn: Sequence[TimelineTrack]) -> set[int]:
    """Return all times that a chart of these tracks shows.

    No returned time is earlier than the transaction's start.
    """
    times = {view.began_ms, view.decided_ms, view.ended_ms}
    for track in drawn:
        times.update(track.parked_ms, *((span.from_ms, span.to_ms) for span in track.spans))
    return {max(at_ms, view.began_ms) for at_ms in times}


def _without_start(view: Timeline) -> set[str]:
    """Name a flow's locking steps whose `started_ms` may precede the end of an untimed step."""
    if not view.flow:
        return set()
    found = set()
    known_ms = 0.0
    for step in view.steps:
        if step.is_performed:
            continue
        if step.stage is None and step.started_ms < known_ms:
            found.add(step.step)
        # By this time, all untimed steps so far had been answered.
        known_ms = min(known_ms, step.prepared_ms) if step.prepared_ms else step.answered_ms or inf
    return found


def _has_prepare_end(step: StepView, view: Timeline) -> bool:
    """Whether the time of the vote is known, or the prepare has lasted until now or the abort."""
    if step.state == "ASKED" or (step.prepared_ms and not step.is_tombstone):
        return True
    if step.stage is not None and step.answered_ms:
        # The answer was logged with the next stage, and so perhaps after other steps.
        later = view.steps[view.steps.index(step) + 1 :]
        return not any(one.stage is None and 0 < one.started_ms < step.answered_ms for one in later)
    if not view.decided_ms:
        return not (step.answered_ms or step.code)
    # A prepare that kept failing has left no vote, but the decision counts its attempts.
    return step.step == view.step and view.attempts > 0


def _follows(step: StepView, wait: StageView) -> bool:
    return position_in_flow(step) > wait.number


def _spans(step: StepView, before: list[StepView], view: Timeline, now_ms: int) -> Iterator[Span]:
    votes = [step.prepared_ms for step in before if step.state != "ASKED"]
    could_start = all(_voted_yes(step) for step in before)
    ready_ms = view.decided_ms or now_ms
    if could_start:
        ready_ms = max(votes, default=step.started_ms or view.began_ms)
    is_timed = step.prepared_ms or step.finished_ms or _has_prepare_end(step, view)
    if ready_ms > view.began_ms and (is_timed or not view.flow):
        yield Span(
            TrackPhase.WAIT, view.began_ms, ready_ms, not could_start and not view.decided_ms
        )
    if could_start and _has_prepare_end(step, view):
        voted_ms = step.prepared_ms if step.has_vote else 0
        yield _span(
            TrackPhase.PREPARE, ready_ms, voted_ms, step.answered_ms or view.decided_ms, now_ms
        )
    if view.has_committed(step.step, "do"):
        yield from _subflow_spans(step, view, now_ms)
    elif step.state in ("PREPARED", "COMMITTED", "ROLLED_BACK") and step.prepared_ms:
        # A flow rolls back an abandoned step without waiting for the transaction's decision.
        is_early = step.abandoned and 0 < step.finished_ms < (view.decided_ms or inf)
        if _voted_yes(step):
            until_ms = step.finished_ms if is_early else view.decided_ms
            yield _span(TrackPhase.HELD, step.prepared_ms, until_ms, cut_ms=0, now_ms=now_ms)
        if view.decided_ms and not (is_early or step.resolved_by or step.is_tombstone):
            phase = (
                TrackPhase.COMMIT
                if view.decision == "COMMIT" and not step.abandoned
                else TrackPhase.ROLLBACK
            )
            finished_ms = 0 if step.state == "PREPARED" else step.finished_ms
            yield _span(phase, view.decided_ms, finished_ms, view.ended_ms, now_ms)


def _subflow_spans(step: StepView, view: Timeline, now_ms: int) -> Iterator[Span]:
    """Show the time after a subflow's `do` has committed. Only an `undo` takes any more time."""
    if not step.prepared_ms or step.state == "ASKED":
        return
    is_undone = step.state in ("ROLLED_BACK", "ABORTING")
    is_early = is_undone and 0 < step.finished_ms < (view.decided_ms or inf)
    until_ms = step.finished_ms if is_early else view.decided_ms
    yield _span(TrackPhase.APPLIED, step.prepared_ms, until_ms, cut_ms=0, now_ms=now_ms)
    if is_undone and view.decided_ms and not is_early:
        finished_ms = step.finished_ms if step.state == "ROLLED_BACK" else 0
        yield _span(TrackPhase.ROLLBACK, view.decided_ms, finished_ms, view.ended_ms, now_ms)


def _perform_spans(
    step: StepView, before: list[StepView], view: Timeline, now_ms: int
) -> Iterator[Span]:
    if view.decision != ("ABORT" if step.after_abort else "COMMIT"):
        return
    if view.ended_ms and not step.finished_ms:
        # The row has been purged, or an operator has resolved the step.
        return
    if step.after_abort:
        before = [step for step in view.steps if step.state in ("ROLLED_BACK", "KEPT")]
    finished = [step.finished_ms or now_ms for step in before if step.prepared_ms or not view.flow]
    ready_ms = max([view.decided_ms, *finished])
    if step.finished_ms:
        # A perform waits only for the steps whose results it reads.
        ready_ms = min(ready_ms, step.finished_ms)
    yield Span(TrackPhase.WAIT, view.began_ms, ready_ms)
    yield _span(TrackPhase.PERFORM, ready_ms, step.finished_ms, view.ended_ms, now_ms)


def _voted_yes(step: StepView) -> bool:
    return step.state in ("PREPARED", "COMMITTED", "ROLLED_BACK") and step.has_vote


def _span(phase: TrackPhase, from_ms: int, to_ms: int, cut_ms: int, now_ms: int) -> Span:
    """Return a span that ends at `to_ms`, or at `cut_ms` if `to_ms` is 0.

    If both are 0, the span is ongoing.
    """
    if to_ms or cut_ms:
        return Span(phase, from_ms, max(to_ms or cut_ms, from_ms))
    return Span(phase, from_ms, max(now_ms, from_ms), going=True)


def _without_overlaps(spans: Iterable[Span]) -> list[Span]:
    """Remove overlaps caused by clock skew, so that no span starts before the previous one ends."""
    found: list[Span] = []
    for span in spans:
        from_ms = max(span.from_ms, found[-1].to_ms) if found else span.from_ms
        found.append(Span(span.phase, from_ms, max(span.to_ms, from_ms), span.going))
    return found


class Scale:
    """Maps times to the columns of a chart.

    Long gaps between the times are compressed if one gap would otherwise dominate the chart.
    """

    def __init__(self, times: Iterable[int], width: int) -> None:
        self._times = sorted(set(times))
        gaps: list[float] = [later - earlier for earlier, later in pairwise(self._times)]
        longest = max(gaps, default=0.0)
        self.compressed = len(gaps) > 1 and longest > _SKEWED * (sum(gaps) - longest)
        if self.compressed:
            gaps = [log1p(gap) for gap in gaps]
        whole = sum(gaps) or 1.0
        columns = (round(passed / whole * width) for passed in accumulate(gaps, initial=0.0))
        self._columns = dict(zip(self._times, columns, strict=False))

    def column(self, at_ms: int) -> int:
        return self._columns[max(at_ms, self._times[0])]
