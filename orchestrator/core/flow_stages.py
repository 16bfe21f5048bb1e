"""Runs flows up to their decision: logs each stage, sends its steps, and collects their answers.

`FlowRun` drives the function and says what comes next. A compensating step joins the transaction's
steps when its stage is durable, so that any successor can roll it back. A locking step joins them
at once: it has no effect before the decision, and inquiries remove a row that it leaves behind.
"""

from __future__ import annotations

from collections.abc import Sequence

from raytx.orchestrator.core.delivery import Delivery
from raytx.orchestrator.core.effects import CoreCall
from raytx.orchestrator.core.flow import Flow
from raytx.orchestrator.core.flow_progress import UNLOGGED, FlowProgress, StagedStep, logged_step
from raytx.orchestrator.core.flow_run import Commit, Fail, FlowRun, Next, Sleep
from raytx.orchestrator.core.records import Decided, Decision, Staged, StepAnswer
from raytx.orchestrator.core.recovery import Recovery
from raytx.orchestrator.core.transaction import NEVER_MS, StepProgress, Transaction
from raytx.orchestrator.core.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.core.tx import FlowStep


class FlowStages:
    """Feeds the commit protocol with the steps that flows ask for."""

    def __init__(
        self, call: CoreCall, delivery: Delivery, protocol: TwoPhaseCommit, recovery: Recovery
    ) -> None:
        self._call, self._delivery = call, delivery
        self._protocol, self._recovery = protocol, recovery
        protocol.flows = self

    def start(self, txn: Transaction) -> None:
        """Run the function from its first line, also for a new execution."""
        flow, wall_ms = _flow_of(txn), self._call.wall_ms
        if flow.run is not None:
            self._follow(txn, flow.run.restart(wall_ms))
            return
        assert isinstance(txn.saga, Flow)
        flow.run = FlowRun(txn.saga, txn.begun, txn.input, flow.records, self._call.new_context)
        # The function may modify it, so the steps after an abort read the stored one
        txn.input = None
        self._follow(txn, flow.run.start(wall_ms))

    def on_staged(self, txn: Transaction, record: Staged) -> None:
        """A stage with steps is durable: send them, unless the flow was stopped meanwhile."""
        flow = _flow_of(txn)
        flow.records.stages.append(record)
        steps, flow.staging = flow.staging, []
        if steps:
            self._send(txn, steps)
        else:
            for step in record.steps:
                txn.steps[step.name] = StepProgress(logged_step(step, record.number))

    def on_answer(self, txn: Transaction, progress: StepProgress, answer: StepAnswer) -> None:
        """Resume the function once all steps that it awaits have voted or failed."""
        flow = _flow_of(txn)
        progress.timeout_ms = NEVER_MS
        flow.answers[answer.step] = answer
        flow.unanswered -= 1
        if flow.unanswered:
            return
        if txn.waits:
            # Before the next record, with which the flow may leave memory
            self._protocol.review_waits(txn)
        assert flow.run is not None
        answers = [one for one in flow.answers.values() if one is not None]
        self._follow(txn, flow.run.answer(answers, self._call.wall_ms))

    def _follow(self, txn: Transaction, following: Next) -> None:
        if isinstance(following, Commit):
            self._commit(txn, following)
        elif isinstance(following, Fail):
            self._fail(txn, following)
        elif isinstance(following, Sleep):
            self._recovery.acquit(txn)
            self._protocol.unmark_flow(txn)
            self._call.append(following.record)
        elif following.record is None:
            self._send(txn, following.steps)
        else:
            _flow_of(txn).staging = following.steps
            self._call.append(following.record)

    def _send(self, txn: Transaction, steps: Sequence[FlowStep]) -> None:
        flow = _flow_of(txn)
        flow.answers, flow.unanswered = {step.name: None for step in steps}, len(steps)
        stage = UNLOGGED if steps[0].locking else len(flow.records.stages) - 1
        for step in steps:
            staged = StagedStep(
                step.name,
                step.service,
                step.operation,
                stage,
                step.finish_retry,
                step.prepare_retry,
                step.request,
            )
            progress = txn.steps[step.name] = StepProgress(staged)
            # After a recovery, it continues its wait on `NotYet`
            progress.waits = step.name in txn.waits
            if step.timeout_ms:
                progress.timeout_ms = self._call.now_ms + step.timeout_ms
                self._delivery.arm(txn, progress.timeout_ms)
            self._protocol.send_prepare(txn, progress)

    def _commit(self, txn: Transaction, commit: Commit) -> None:
        decided = Decided(
            txn.id,
            Decision.COMMIT,
            self._call.wall_ms,
            execution=txn.execution_number,
            commits=commit.commits,
            flow=commit.end,
        )
        self._protocol.decide(txn, decided)

    def _fail(self, txn: Transaction, fail: Fail) -> None:
        if not fail.is_fault:
            self._protocol.decide_abort(txn, fail.code, fail.message, txn.steps.get(fail.step))
            return
        self._delivery.log(
            txn,
            "flow_failed",
            "ERROR",
            code=fail.code,
            message=fail.message,
            traceback=fail.traceback,
        )
        self._protocol.on_fault(txn, fail.code, fail.message)


def _flow_of(txn: Transaction) -> FlowProgress:
    assert txn.flow is not None
    return txn.flow
