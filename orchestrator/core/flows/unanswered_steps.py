"""Lets a flow go on without the answers of some steps.

If one step of a `gather` fails, its siblings get a short time to answer. A compensating step is
then abandoned. A locking step without a vote is *left out* of a new execution.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

from msgspec.structs import replace

from raytx.orchestrator.core.commit.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.core.flows.final_votes import resume_with
from raytx.orchestrator.core.flows.moves import Fail, Next
from raytx.orchestrator.core.flows.parts import ANY_REQUEST
from raytx.orchestrator.core.flows.progress import StagedStep
from raytx.orchestrator.core.flows.run import FlowRun
from raytx.orchestrator.core.flows.step_answers import NOT_NEEDED, flow_of, given_up_answers
from raytx.orchestrator.core.policy import isolation
from raytx.orchestrator.core.policy.failures import STEP_TIMEOUTS
from raytx.orchestrator.core.state.states import Phase, StepEvent
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.ids import fingerprint_of
from raytx.wire.records import UNANSWERED, StepAnswer

# How long to wait for a failed step's siblings before the function sees the failure.
SIBLINGS_WAIT_MS = 1_000


class UnansweredSteps:
    """`follow` and `fail` are the driver's; they act on what the function does next."""

    def __init__(
        self,
        protocol: TwoPhaseCommit,
        follow: Callable[[Transaction, Next], None],
        fail: Callable[[Transaction, Fail], None],
    ) -> None:
        self._call = protocol.call
        self._protocol = protocol
        self._follow = follow
        self._fail = fail

    def on_partial_answer(self, txn: Transaction, answer: StepAnswer, *, is_timeout: bool) -> None:
        """Handle an answer that leaves other steps of the same `gather` unanswered."""
        flow = flow_of(txn)
        if answer.code:
            flow.has_failure = True
            flow.has_new_refusal |= not is_timeout
        if flow.has_failure and not flow.due_ms:
            self.await_siblings(txn)

    def await_siblings(self, txn: Transaction) -> None:
        flow = flow_of(txn)
        flow.due_ms = min(self._call.now_ms + SIBLINGS_WAIT_MS, txn.expires_ms)
        self._protocol.delivery.arm(txn, flow.due_ms)

    def on_due(self, txn: Transaction) -> None:
        """Give up on the siblings of a failed step, which have not answered in time."""
        execution = txn.execution
        if execution is None or execution.is_frozen or not execution.sent:
            # The siblings are compensating steps, unless the execution is suspended.
            if execution is None or execution.stalled is None:
                self.answer_early(txn)
        elif execution.has_changed or execution.conclusion:
            # The failure itself is not final yet.
            self.await_siblings(txn)
        else:
            self.leave_out(txn, {})

    def answer_early(self, txn: Transaction) -> bool:
        """Abandon the unanswered steps if a failure ends their `gather`; return True if so."""
        flow = flow_of(txn)
        assert flow.run is not None
        flow.has_new_refusal = False
        answers = [
            answer or StepAnswer(name, code=UNANSWERED, message=NOT_NEEDED)
            for name, answer in flow.answers.items()
        ]
        following = flow.run.answer_early(answers, self._call.wall_ms)
        if following is None:
            return False
        for name in (name for name, answer in flow.answers.items() if answer is None):
            if txn.steps[name].phase is not Phase.REFUSED:
                txn.move_step(txn.steps[name], StepEvent.FAIL)
            self._protocol.delivery.withdraw(txn, txn.steps[name])
        flow.due_ms = 0
        self._protocol.attempts.review_waits(txn)
        self._follow(txn, following)
        return True

    def leave_out(self, txn: Transaction, failed: dict[str, StepAnswer]) -> None:
        """Begin a new execution without the locking steps that have failed without a vote.

        Their services may still run them, so the current execution can never commit. The function
        is first tried on the answers so far. That shows whether it catches the failure, and whether
        it still needs the unanswered steps.
        """
        flow = flow_of(txn)
        run = flow.run
        awaited = flow.answers
        assert run is not None
        if failed.keys() <= awaited.keys():
            given_up = given_up_answers(flow) | failed
            end = resume_with(self._call, txn, run, given_up)
            # The function does not catch the failure, so there is no point in running it again.
            if isinstance(end, Fail) and end.step in failed and not end.is_fault:
                self._fail(txn, end)
                return
            failed = failed if run.is_premature else given_up
        if not failed:
            txn.driver.replay(txn)
            return
        self._note_left_out(txn, run, failed)
        self._call.enforce(txn, isolation.FAILED_LOCKING_STEP)

    def _note_left_out(self, txn: Transaction, run: FlowRun, failed: dict[str, StepAnswer]) -> None:
        for name, answer in failed.items():
            # A suspended execution has forgotten all steps but the stalled one.
            if (progress := txn.steps.get(name)) is not None:
                step = cast("StagedStep", progress.step)
                fingerprint = fingerprint_of(step.operation, step.request)
                if txn.databases and answer.code in (*STEP_TIMEOUTS, UNANSWERED):
                    # The rerun may put other generated ids into the request.
                    fingerprint = ANY_REQUEST
                identity = name, step.service, step.operation, fingerprint
                run.left_out[identity] = replace(answer, is_left_out=True)
                self._protocol.delivery.withdraw(txn, progress)
