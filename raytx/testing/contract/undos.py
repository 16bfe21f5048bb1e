"""Finds an `undo` that forgets a service, or that erases the changes of other orders.

The subflows of all examples commit first. Then the examples are undone, the oldest first, so that
each `undo` meets the changes of the later orders.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from raytx.app_code.user_code import location_of
from raytx.application.app import App
from raytx.definitions.asked import FlowStep
from raytx.definitions.flow import Flow
from raytx.errors import ErrorCode
from raytx.hazards.rules import Hazard
from raytx.orchestrator.core.flows.moves import Commit, Next
from raytx.testing.contract.clean_run import CleanRun
from raytx.testing.contract.flows import FlowCheck, Path
from raytx.testing.contract.subflows import Undone
from raytx.testing.contract.suspicions import Suspicion
from raytx.wire.messages import NO_FIELDS
from raytx.wire.records import Staged, StepAnswer
from raytx.wire.step_names import OWN_SERVICE

Cells = Mapping[str, Any]
# The old and new value of each cell that has changed.
Changes = dict[str, tuple[Any, Any]]
# Reads a service's contents, and returns the function that finds the changes since then.
Watch = Callable[[], Callable[[], Changes]]
# A subflow, the input of its undo, and its changes.
_Done = tuple[Undone, bytes, Changes]
# A missing key is usually read, and so written back, as one of these.
_EMPTY: tuple[Any, ...] = (None, 0, "0", "", [], {})


def check_undos(
    app: App, service: str, orders: Sequence[Sequence[Undone]], rerun: Rerun, watch: Watch
) -> Iterator[Suspicion]:
    """Compare a service's contents before and after each `do` and `undo`."""
    # Another order with the same id may already have been undone, so one change is enough.
    idle = list[Undone]()
    effective = set[str]()
    for pair, payload, changes in _commit_all(app, orders, rerun, watch):
        since = watch()
        if not (rerun.repeat(pair.undo, payload) and changes):
            continue
        if undone := since():
            effective.add(pair.undo.begun.flow)
        else:
            idle.append(pair)
        for text in overwritten_cells(service, changes, undone):
            yield _suspect(app, pair, Hazard.OVERWRITING_UNDO, text)
    for pair in idle:
        if pair.undo.begun.flow not in effective or not calls(pair.undo, service):
            yield from untouched(app, service, pair)


def overwritten_cells(service: str, changes: Changes, undone: Changes) -> Iterator[str]:
    for key in sorted(changes.keys() & undone.keys()):
        (old, own) = changes[key]
        (found, left) = undone[key]
        if found not in (old, own) and (left == old or (old is None and left in _EMPTY)):
            yield (
                f"this undo writes the old value of {key} at {service} back over a later "
                "order's change: reverse only its own change, for example by adding the amount"
            )


def _commit_all(
    app: App, orders: Sequence[Sequence[Undone]], rerun: Rerun, watch: Watch
) -> list[_Done]:
    """Run every `do`, and return them in the order in which they are to be undone."""
    done: list[_Done] = []
    for order in orders:
        first = len(done)
        for pair in order:
            since = watch()
            if commit := rerun.repeat(pair.do):
                value = flow_of(app, pair.do).read_value(commit.end.value)
                payload = flow_of(app, pair.undo).encode_input(value)
                done.insert(first, (pair, payload, since()))
    return done


def untouched(app: App, service: str, pair: Undone) -> Iterator[Suspicion]:
    """Blame an undo, unless it leaves the work to a later step or to a flow that it starts."""
    if not {service, OWN_SERVICE} & pair.performs_at:
        text = (
            f"this undo changes nothing at {service}, so the changes of {pair.do.begun.flow} stay "
            "there when an order aborts: add a step that reverses them"
        )
        yield _suspect(app, pair, Hazard.PARTIAL_UNDO, text)


def changes_between(before: Cells, after: Cells) -> Changes:
    pairs = {key: (before.get(key), after.get(key)) for key in before.keys() | after.keys()}
    return {key: (old, new) for key, (old, new) in pairs.items() if old != new}


def _suspect(app: App, pair: Undone, hazard: Hazard, text: str) -> Suspicion:
    undo = flow_of(app, pair.undo)
    return Suspicion(undo.name, hazard, location_of(undo.run), text)


class Rerun:
    """The `Services` of such runs. `live` has only that service, and its findings are ignored."""

    def __init__(self, app: App, service: str, live: CleanRun) -> None:
        self._app = app
        self._service = service
        self._live = live
        self._answers: dict[str, StepAnswer] = {}
        # If this is false when the flow returns, its transaction is rolled back.
        self.may_commit = True

    def repeat(self, path: Path, payload: bytes = b"") -> Commit | None:
        """Run a path's flow, possibly with another input; return None unless it has committed."""
        self._answers = path.answers
        self.may_commit = True
        check = FlowCheck(self._app, flow_of(self._app, path), services=self, seed=0)
        last = check.transact(payload or path.begun.input)
        return last if isinstance(last, Commit) and self.may_commit else None

    def begin(self) -> str:
        return self._live.begin()

    def prepare(self, step: FlowStep, *, unconditional: bool) -> StepAnswer:
        if step.service == self._service:
            return self._live.prepare(step, unconditional=unconditional)
        if step.name not in self._answers:
            self.may_commit = False
        return self._answers.get(step.name) or StepAnswer(step.name, code=ErrorCode.TIMEOUT)

    def note_refusal(self, step: FlowStep) -> None:
        """A rerun refuses no steps."""

    def run_built_in(self, step: FlowStep) -> StepAnswer:
        is_live = step.service == self._service
        return self._live.run_built_in(step) if is_live else StepAnswer(step.name, NO_FIELDS)

    def on_stage(self, stage: Staged) -> None:
        self._live.on_stage(stage)

    def end(self, flow: Flow, payload: bytes, last: Next, *, keep: bool) -> None:
        if isinstance(last, Commit) and self.may_commit:
            self._live.end(flow, payload, last, keep=keep)
        else:
            self._live.discard()


def flow_of(app: App, path: Path) -> Flow:
    flow = app.flow_named(path.begun.flow, path.begun.version)
    assert isinstance(flow, Flow)
    return flow


def calls(path: Path, service: str) -> bool:
    return any(asked[0] == service for asked in path.asked.values())
