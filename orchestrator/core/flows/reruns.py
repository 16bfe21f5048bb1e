"""Brings a flow's function up to date after its locking steps have given other results.

The function is replayed on the new votes. If it then asks for other locking steps, a new execution
begins. If it makes other calls than those in the log, a stage *replaces* the old ones.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from raytx.definitions.asked import FlowStep
from raytx.definitions.definition import Step
from raytx.orchestrator.core.commit.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.core.flows.final_votes import resume
from raytx.orchestrator.core.flows.moves import Fail, Next, Send
from raytx.orchestrator.core.flows.progress import StagedStep
from raytx.orchestrator.core.flows.step_answers import answer_of, flow_of
from raytx.orchestrator.core.flows.unanswered_steps import UnansweredSteps
from raytx.orchestrator.core.locks.locking_steps import execution_of
from raytx.orchestrator.core.policy import calls, isolation
from raytx.orchestrator.core.policy.verdicts import RuleName, StopReplacing
from raytx.orchestrator.core.state import views
from raytx.orchestrator.core.state.snapshots import first_failing
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.reasons import Reason
from raytx.wire.records import Staged, StepAnswer
from raytx.wire.subflows import earlier_keys


class Reruns:
    """`follow` is the driver's; it acts on what the function does next."""

    def __init__(
        self,
        protocol: TwoPhaseCommit,
        unanswered: UnansweredSteps,
        follow: Callable[[Transaction, Next], None],
    ) -> None:
        self._call = protocol.call
        self._protocol = protocol
        self._unanswered = unanswered
        self._follow = follow

    def replay(self, txn: Transaction) -> None:
        """Run the function again on the latest votes; restart if it asks for different steps."""
        flow = flow_of(txn)
        execution = execution_of(txn)
        wall_ms = self._call.wall_ms
        run = flow.run
        sent = execution.sent
        assert run is not None
        run.forget_unlogged(len(flow.records.stages))
        following = run.restart(wall_ms)
        flow.due_ms = 0
        while sent:
            steps = following.steps if isinstance(following, Send) else []
            stage = sent[: len(steps)]
            sent = sent[len(steps) :]
            if not steps or not _are_same_requests(steps, stage):
                self._call.enforce(txn, isolation.CHANGED_VOTE)
                return
            answers = self._take_votes(txn, stage, has_later_steps=bool(sent))
            if answers is None:
                return
            following = resume(self._call, txn, run, answers)
        self._follow(txn, following)

    def on_stale_call(self, txn: Transaction, stale: Fail) -> None:
        """Ask whether to replace a logged call, for which the function now has another request."""
        flow = flow_of(txn)
        assert flow.run is not None
        record = flow.run.replacement(
            stale, self._call.wall_ms, flow.unanswered_calls, txn.trouble.stale_at
        )
        if isinstance(record, Fail):
            self._follow(txn, record)
            return
        call = calls.StaleCall(
            stages=flow.records.stages,
            record=record,
            code=stale.code,
            message=stale.message,
            has_reached_limit=flow.has_reached_limit,
            stale_at=txn.trouble.stale_at,
            frees_rows=txn.driver.frees_rows(txn),
            failing=first_failing(txn),
            earlier_keys=earlier_keys(txn.begun),
            kept_after=txn.trouble.parked_by[1] if _must_keep_call(txn, stale) else "",
        )
        self._call.enforce(txn, calls.on_stale_flow_call(views.standing(txn), call))

    def on_calls_replaced(self, txn: Transaction, record: Staged) -> None:
        """Continue once the stage that replaces calls is durable."""
        flow = flow_of(txn)
        assert flow.run is not None
        assert record.replaces is not None
        flow.run.note_replacement(record)
        execution_of(txn).thaw()
        txn.trouble.note_stale("")
        flow.awaits_rollbacks = bool(record.replaces.stale_at)
        if flow.awaits_rollbacks:
            self._call.enforce(txn, isolation.LOST_DATABASE_TRANSACTION)
        else:
            self.replay(txn)

    def end_at_limit(self, txn: Transaction, limit: StopReplacing) -> None:
        service, step = (limit.blamed.service, limit.blamed.name) if limit.blamed else ("", "")
        fail = Fail(
            limit.code,
            limit.message,
            service,
            step,
            is_fault=limit.is_fault,
            is_limit=True,
            reason=Reason.SIXTH_CALL if limit.rule is RuleName.SIXTH_CALL else Reason.OTHER,
        )
        self._follow(txn, fail)

    def _take_votes(
        self, txn: Transaction, stage: list[StepProgress], *, has_later_steps: bool
    ) -> list[StepAnswer] | None:
        """Return the latest answers to steps that are replayed, or None if the replay ends here."""
        flow = flow_of(txn)
        flow.answers = {progress.step.name: answer_of(progress) for progress in stage}
        answers = [answer for answer in flow.answers.values() if answer is not None]
        flow.unanswered = len(stage) - len(answers)
        refused = [progress for progress in stage if progress.vote.refusal]
        fatal = [progress for progress in refused if not txn.driver.takes_refusal(txn, progress)]
        if fatal:
            self._protocol.prepares.conclude_refusal(txn, fatal[0])
        elif not flow.unanswered:
            return answers
        elif has_later_steps:
            self._call.enforce(txn, isolation.CHANGED_VOTE)
        elif refused:
            self._unanswered.await_siblings(txn)
        return None


def _must_keep_call(txn: Transaction, stale: Fail) -> bool:
    assert stale.first_stale is not None
    return txn.trouble.fault is not None and stale.first_stale < txn.trouble.fault.kept_stages


def _are_same_requests(steps: Sequence[FlowStep], sent: Sequence[StepProgress]) -> bool:
    return [*map(_request_of, steps)] == [_request_of(progress.step) for progress in sent]


def _request_of(step: FlowStep | StagedStep | Step) -> tuple[object, ...]:
    return step.name, step.service, step.operation, step.request
