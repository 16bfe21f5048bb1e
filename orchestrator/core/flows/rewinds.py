"""Plans how the victim of a deadlock between holds gives them up and runs again.

A *rewind* is a part that undoes the flow's held steps. Its stage also replaces the stages of those
steps and all later ones, so every replay skips them and sends their steps under new names.

A wait cannot be repeated, so a flow rewinds at most to its latest wait.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from raytx.orchestrator.wire.records import FlowRecords, LoggedStep, Staged


class Rewind(NamedTuple):
    first_stage: int
    undone: list[LoggedStep]


def plan_rewind(records: FlowRecords) -> Rewind | None:
    """Return the rewind that frees all that a flow has held since its latest wait, if any does."""
    replaced, start = records.replaced(), _since_wait(records.stages)
    stages = [stage for stage in records.stages[start:] if stage.number not in replaced]
    earlier = FlowRecords([s for s in records.stages[:start] if s.number not in replaced])
    held = _held_steps(FlowRecords(stages))
    # A later step may have shrunk an earlier hold at its service, and others may have relied on it.
    is_separate = {step.service for step in _held_steps(earlier)}.isdisjoint(
        step.service for step in held
    )
    if not (held and is_separate) or (earlier.parts and earlier.held_part.unsettled != ()):
        return None
    # The calls before the first locking step stay, unless a later stage has rolled them back.
    for first in (next(stage.number for stage in stages if stage.basis or stage.part), start):
        before = (stage for stage in records.stages[:first] if stage.number not in replaced)
        kept = {step.name for stage in before for step in stage.steps}
        if all(kept.isdisjoint(stage.abandoned) for stage in records.stages[first:]):
            return Rewind(first, held)
    return None


def freed_services(records: FlowRecords) -> tuple[str, ...]:
    """Name the services at which a flow would hold nothing after a rewind."""
    rewind = plan_rewind(records)
    return tuple(dict.fromkeys(step.service for step in rewind.undone)) if rewind else ()


def rerun_count(stages: Sequence[Staged]) -> int:
    """Count the replacements since the latest wait that may have cost a further charge."""
    found = (stage.replaces for stage in stages[_since_wait(stages) :] if stage.replaces)
    return sum(not replacement.was_unanswered for replacement in found)


def rewind_count(stages: Sequence[Staged]) -> int:
    return sum(stage.is_rewind for stage in stages[_since_wait(stages) :])


def _since_wait(stages: Sequence[Staged]) -> int:
    return next((stage.number + 1 for stage in reversed(stages) if stage.wait), 0)


def _held_steps(records: FlowRecords) -> list[LoggedStep]:
    undone = {name for part in records.parts for name in part.undone}
    steps = (one.step for part in records.parts for one in part.steps if not one.answer.code)
    return [step for step in steps if step.name not in undone]
