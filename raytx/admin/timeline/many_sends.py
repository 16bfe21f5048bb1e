"""Sums up the starts and signals of a flow that has too many to list."""

from collections import Counter, defaultdict
from typing import Final

from msgspec.structs import replace

from raytx.admin.timeline.history import Timeline
from raytx.admin.timeline.steps import StepView

LISTED_MAX: Final = 10


def summed_up(view: Timeline) -> tuple[Timeline, list[str]]:
    """Return the timeline without its many sends, and a line for each flow or event among them.

    The first few sends that are in trouble, or whose child is, stay in the timeline.
    """
    sends = [step for step in view.steps if step.is_send]
    if len(sends) <= LISTED_MAX:
        return view, []
    troubled = {one.step for one in (*view.parked, *view.waiting)}
    troubled.update(one.step for one in view.failing)
    troubled.update(child.step for child in view.children if child.parked or child.is_aborted)
    listed = [step.step for step in sends if step.step in troubled][:LISTED_MAX]
    hidden = {step.step for step in sends}.difference(listed)
    children = {child.step: child.state.lower() for child in view.children if child.transaction}
    counts = defaultdict[str, Counter[str]](Counter)
    for step in sends:
        state = children.get(step.step, "delivered") if step.target else "without effect"
        counts[_kind_of(step)][state] += 1
    lines = [f"{kind}: {_describe(states)}" for kind, states in counts.items()]
    steps = [step for step in view.steps if step.step not in hidden]
    events = [event for event in view.events if event.step not in hidden]
    return replace(view, steps=steps, events=events), lines


def _kind_of(step: StepView) -> str:
    flow = step.request.get("saga")
    return f"starts of {flow}" if flow else f"signals of {step.request['event']}"


def _describe(states: Counter[str]) -> str:
    parts = ", ".join(f"{count:,} {state}" for state, count in states.most_common())
    return f"{states.total():,} ({parts})"
