"""Runs the examples again on one service, while the others repeat their recorded answers."""

from __future__ import annotations

from raytx.orchestrator.application.app import App
from raytx.orchestrator.core.flows.moves import Commit, Next
from raytx.orchestrator.definitions.asked import FlowStep
from raytx.orchestrator.definitions.flow import Flow
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.wire.messages import NO_FIELDS
from raytx.orchestrator.wire.records import Staged, StepAnswer
from raytx.testing.contract.clean_run import CleanRun
from raytx.testing.contract.flows import FlowCheck, Path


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
    flow = app.flow_named(path.begun.saga, path.begun.version)
    assert isinstance(flow, Flow)
    return flow


def calls(path: Path, service: str) -> bool:
    return any(asked[0] == service for asked in path.asked.values())
