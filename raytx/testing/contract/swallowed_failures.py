"""Finds a step's failure that a flow has caught without naming it, as a bare `except:` does.

The part of the flow is run again, and the step raises an error that no clause can name. If the flow
still goes on, it catches everything. This needs no source, so it finds `suppress(BaseException)`
and a `return` in a `finally` block too.
"""

from collections.abc import Mapping
from typing import Any

from raytx.orchestrator.app_code.cpu_limit import thread_limit
from raytx.orchestrator.application.app import App
from raytx.orchestrator.core.flows.moves import Commit, Send, Sleep
from raytx.orchestrator.core.flows.run import FlowRun
from raytx.orchestrator.definitions.asked import Asked, FlowStep
from raytx.orchestrator.definitions.flow import Flow
from raytx.orchestrator.definitions.tx import Tx
from raytx.orchestrator.wire.records import Begun, FlowRecords, StepAnswer


class _UnnamedError(BaseException):
    pass


class _ProbingTx(Tx):
    def __init__(self, transaction: str, asked: Asked, step: str, error: _UnnamedError) -> None:
        super().__init__(transaction, asked)
        self._step = step
        self._error = error

    def _error_of(self, step: FlowStep, code: str, message: str) -> Any:
        return self._error if step.name == self._step else super()._error_of(step, code, message)


class SwallowProbe(FlowRun):
    """Runs the part of a flow that follows `records`, in which `step` has failed."""

    def __init__(
        self, app: App, flow: Flow, begun: Begun, records: FlowRecords, step: FlowStep
    ) -> None:
        self._probed = step
        self._unnamed = _UnnamedError()
        super().__init__(
            flow, begun, data=None, records=records, flows=app.by_flow, limit=thread_limit()
        )

    def problem(self, answers: Mapping[str, StepAnswer], now_ms: int) -> str:
        """Describe the clause that swallows the failure, or return "" if there is none."""
        try:
            move = self.start(now_ms)
            while isinstance(move, Send) and all(step.name in answers for step in move.steps):
                move = self.answer([answers[step.name] for step in move.steps], now_ms)
        finally:
            self.close()
        # A traceback begins at the outermost frame that its error has reached.
        caught = self._unnamed.__traceback__
        if caught is None or not isinstance(move, Commit | Sleep):
            return ""
        code = caught.tb_frame.f_code
        return (
            f"{code.co_name} swallows the failure of {self._probed.service}."
            f"{self._probed.operation} ({code.co_filename}, line {caught.tb_lineno}) with a bare "
            "`except:`, `except BaseException` or the like, so the flow goes on without that "
            "step: write `except StepError` if that is intended"
        )

    def _new_tx(self) -> Tx:
        return _ProbingTx(self._begun.transaction, self._asked, self._probed.name, self._unnamed)
