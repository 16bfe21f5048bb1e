"""Plans how a flow gives up its holds and runs again; see `policy/yielding`.

A *rewind* is a part that undoes the flow's held steps. Its stage also replaces the stages of those
steps and all later ones, so every replay skips them and sends their steps under new names.

A wait, a pivot and a turn cannot be repeated, so a flow rewinds at most to the latest of them.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import NamedTuple

from raytx.shared_policy.call_budget import count_to_wait
from raytx.wire.records import FlowRecords, LoggedStep, Staged


class RewindPlan(NamedTuple):
    first_stage: int
    undone: list[LoggedStep]


def plan_rewind(records: FlowRecords) -> RewindPlan | None:
    """Return the rewind that frees all that a flow has held since its latest wait, if any does."""
    replaced = records.replaced()
    start = count_to_wait(records.stages)
    stages = _not_replaced(records.stages[start:], replaced)
    held = _held_steps(FlowRecords(stages))
    earlier = FlowRecords(_not_replaced(records.stages[:start], replaced))
    if not held or not _is_separate(held, earlier):
        return None
    # The calls before the first locking step stay, unless a later stage has rolled them back.
    first_locking = next(stage.number for stage in stages if stage.basis or stage.part)
    for first in (first_locking, start):
        before = _not_replaced(records.stages[:first], replaced)
        kept = {step.name for stage in before for step in stage.steps}
        if all(kept.isdisjoint(stage.abandoned) for stage in records.stages[first:]):
            return RewindPlan(first, held)
    return None


def freed_services(records: FlowRecords) -> tuple[str, ...]:
    """Name the services at which a flow would hold nothing after a rewind."""
    rewind = plan_rewind(records)
    return tuple(dict.fromkeys(step.service for step in rewind.undone)) if rewind else ()


def _not_replaced(stages: Sequence[Staged], replaced: Container[int]) -> list[Staged]:
    return [stage for stage in stages if stage.number not in replaced]


def _is_separate(held: list[LoggedStep], earlier: FlowRecords) -> bool:
    """Whether these holds can be undone without touching those from before the wait."""
    if earlier.parts and earlier.held_part.unsettled != ():
        return False
    # A later step may have shrunk an earlier hold at its service, and others may have relied on it.
    services = {step.service for step in _held_steps(earlier)}
    return services.isdisjoint(step.service for step in held)


def _held_steps(records: FlowRecords) -> list[LoggedStep]:
    undone = {name for part in records.parts for name in part.undone}
    steps = (one.step for part in records.parts for one in part.steps if not one.answer.code)
    return [step for step in steps if step.name not in undone]
