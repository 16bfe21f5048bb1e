"""Runs flows up to their decision: logs each stage, sends its steps, and collects their answers.

`FlowRun` drives the flow's function and says what comes next. A compensating step is added to the
transaction's steps only when its stage is durable, so that any succeeding shard can roll the step
back. A locking step is added at once, because it has no effect before the decision. If a locking
step leaves a lock row behind, the service's inquiries remove the row.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from raytx.orchestrator.core.chains import may_be_misled, rests_on_others
from raytx.orchestrator.core.decisions import STEP_TIMEOUTS
from raytx.orchestrator.core.delivery import Delivery
from raytx.orchestrator.core.effects import CoreCall
from raytx.orchestrator.core.executions import execution_of
from raytx.orchestrator.core.flows import abandoned_steps, resident_flows
from raytx.orchestrator.core.flows.progress import UNLOGGED, FlowProgress, StagedStep, logged_step
from raytx.orchestrator.core.flows.run import Commit, Fail, FlowRun, Next, Send, Sleep
from raytx.orchestrator.core.recovery import Recovery
from raytx.orchestrator.core.states import Phase, StepEvent
from raytx.orchestrator.core.transaction import NEVER_MS, StepProgress, Transaction
from raytx.orchestrator.core.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.definitions.asked import FlowStep
from raytx.orchestrator.definitions.flow import Flow
from raytx.orchestrator.definitions.saga import Saga, Step
from raytx.orchestrator.wire.messages import Caution
from raytx.orchestrator.wire.records import UNANSWERED, Decided, Decision, Staged, StepAnswer

# How long to wait for a failed step's siblings before the function sees the failure.
SIBLINGS_WAIT_MS = 1_000
# How long a flow stays awake to wait for the rollbacks of its abandoned steps.
ROLLBACK_WAIT_MS = 1_000


class FlowStages:
    """Passes the steps that flows request to the commit protocol."""

    def __init__(
        self,
        call: CoreCall,
        delivery: Delivery,
        protocol: TwoPhaseCommit,
        recovery: Recovery,
        newest: Mapping[str, Saga],
    ) -> None:
        self._call, self._delivery, self._newest = call, delivery, newest
        self._protocol, self._recovery = protocol, recovery
        protocol.prepares.flows = self

    def start(self, txn: Transaction) -> None:
        """Run the flow's function from the start, or resume it if it stayed open during a wait."""
        flow, wall_ms = _flow_of(txn), self._call.wall_ms
        if flow.unreleased:
            self._roll_back(txn)
        records = flow.ordered_records()
        if flow.run is not None:
            run = flow.run
            if not run.is_asleep:
                run.forget_unlogged(len(records.stages))
            following = run.wake(records, wall_ms) if run.is_asleep else run.restart(wall_ms)
            self._follow(txn, following)
            return
        assert isinstance(txn.saga, Flow)
        flow.run = FlowRun(
            txn.saga,
            txn.begun,
            txn.input,
            records,
            self._newest,
            limit=self._call.limit,
            new_context=self._call.new_context,
        )
        flow.run.has_log = True
        flow.run.stays_open = len(flow.records.stages) >= resident_flows.STAGES_MIN
        # The function may modify the input, so steps after an abort must read the stored copy.
        txn.input = None
        self._follow(txn, flow.run.start(wall_ms))

    def replay(self, txn: Transaction) -> None:
        """Run the function again on the latest votes; restart if it asks for different steps."""
        flow, execution, wall_ms = _flow_of(txn), execution_of(txn), self._call.wall_ms
        run, sent = flow.run, execution.sent
        assert run is not None
        run.forget_unlogged(len(flow.records.stages))
        following = run.restart(wall_ms)
        while sent:
            steps = following.steps if isinstance(following, Send) else []
            stage, sent = sent[: len(steps)], sent[len(steps) :]
            if not steps or [*map(_request_of, steps)] != [_request_of(one.step) for one in stage]:
                self._protocol.executions.restart(txn)
                return
            flow.answers = {one.step.name: _answer_of(one) for one in stage}
            answers = [answer for answer in flow.answers.values() if answer is not None]
            flow.unanswered = len(stage) - len(answers)
            if refused := next((one for one in stage if one.refusal), None):
                self._protocol.prepares.conclude_refusal(txn, refused)
            elif flow.unanswered and sent:
                self._protocol.executions.restart(txn)
            if flow.unanswered:
                return
            following = self._resume(txn, run, answers)
        self._follow(txn, following)

    def on_staged(self, txn: Transaction, record: Staged) -> None:
        """Continue once a stage without a wait is durable, unless the flow has been stopped."""
        flow = _flow_of(txn)
        flow.records.stages.append(record)
        steps, flow.staging = flow.staging, None
        if steps is None:
            for step in record.steps:
                txn.add_step(logged_step(step, record.number))
            return
        if record.abandoned:
            flow.unreleased |= dict.fromkeys(record.abandoned, True)
            self._roll_back(txn)
        if steps:
            self._send(txn, steps)
        else:
            assert flow.run is not None
            self._follow(txn, flow.run.answer([], self._call.wall_ms))

    def on_answer(self, txn: Transaction, progress: StepProgress, answer: StepAnswer) -> None:
        """Resume the function once all steps that it awaits have voted or failed."""
        flow = _flow_of(txn)
        progress.timeout_ms = NEVER_MS
        # A timeout must not replace an earlier refusal.
        is_timeout = answer.code in STEP_TIMEOUTS
        if is_timeout and flow.has_new_refusal and self._answer_early(txn):
            return
        flow.answers[answer.step] = answer
        flow.unanswered -= 1
        if flow.unanswered:
            flow.has_failure |= bool(answer.code)
            flow.has_new_refusal |= bool(answer.code) and not is_timeout
            if flow.has_failure and not flow.due_ms:
                self._set_timer(txn, min(self._call.now_ms + SIBLINGS_WAIT_MS, txn.expires_ms))
            return
        flow.due_ms = 0
        if txn.waits:
            # Update the waits first, because the flow may leave memory after its next record.
            self._protocol.attempts.review_waits(txn)
        assert flow.run is not None
        answers = [one for one in flow.answers.values() if one is not None]
        self._follow(txn, self._resume(txn, flow.run, answers))

    def on_rollback_reply(self, txn: Transaction, progress: StepProgress) -> None:
        """Continue the rollbacks, steps or sleep that were waiting for an abandoned step."""
        flow, service = _flow_of(txn), progress.step.service
        abandoned_steps.note_reply(flow, progress)
        if txn.deciding is not None:
            return
        self._roll_back(txn)
        if flow.sleep is not None and not flow.unreleased:
            self._sleep(txn, flow.sleep)
        held_up = [
            one
            for one in map(txn.steps.get, flow.answers)
            if one and one.phase is Phase.WAITING and one.due_ms == NEVER_MS
            if one.step.service == service
        ]
        if not abandoned_steps.must_wait(txn, flow, service):
            for one in held_up:
                self._protocol.prepares.send(txn, one)
        elif any(one.timeout_ms == NEVER_MS for one in held_up):
            self._protocol.decisions.hold_if_failing(txn, progress)

    def on_due(self, txn: Transaction) -> None:
        """Handle the flow's own timer; see `FlowProgress.due_ms`."""
        flow = _flow_of(txn)
        flow.due_ms = 0
        if flow.sleep is not None:
            self._sleep(txn, flow.sleep)
        else:
            self._answer_early(txn)

    def _resume(self, txn: Transaction, run: FlowRun, answers: list[StepAnswer]) -> Next:
        if txn.execution is not None and may_be_misled(txn.execution):
            return run.answer_speculatively(answers, self._call.wall_ms)
        return run.answer(answers, self._call.wall_ms)

    def _answer_early(self, txn: Transaction) -> bool:
        """Abandon the unanswered steps if a failure ends their `gather`; return True if so."""
        flow = _flow_of(txn)
        assert flow.run is not None
        flow.has_new_refusal = False
        why = "another step in the same gather failed first"
        answers = [
            one or StepAnswer(name, b"", UNANSWERED, why) for name, one in flow.answers.items()
        ]
        following = flow.run.answer_early(answers, self._call.wall_ms)
        if following is None:
            return False
        for name in (name for name, answer in flow.answers.items() if answer is None):
            if txn.steps[name].phase is not Phase.REFUSED:
                txn.move_step(txn.steps[name], StepEvent.FAIL)
            self._delivery.withdraw(txn, txn.steps[name])
        flow.due_ms = 0
        self._protocol.attempts.review_waits(txn)
        self._follow(txn, following)
        return True

    def _follow(self, txn: Transaction, following: Next) -> None:
        """Do what the function asks for, unless that would reveal results that are not final."""
        execution, executions = txn.execution, self._protocol.executions
        if execution is None or not execution.sent:
            self._obey(txn, following)
        elif not isinstance(following, Send):
            if isinstance(following, Fail) and following.is_fault and may_be_misled(execution):
                executions.restart(txn, Caution.STRICT)
                return
            executions.remember_pattern(txn, freezes=execution.is_frozen)
            self._protocol.prepares.conclude(txn, partial(self._obey, txn, following))
        elif execution.is_frozen or following.steps[0].locking:
            self._obey(txn, following)
        elif rests_on_others(execution):
            executions.remember_pattern(txn, freezes=True)
            executions.restart(txn, Caution.ALONE)
        else:
            executions.remember_pattern(txn, freezes=True)
            executions.chains.freeze(execution)
            self._obey(txn, following)

    def _obey(self, txn: Transaction, following: Next) -> None:
        flow = _flow_of(txn)
        if isinstance(following, Commit):
            self._commit(txn, following)
        elif isinstance(following, Fail):
            self._fail(txn, following)
        elif isinstance(following, Sleep) and flow.unreleased:
            flow.sleep, now_ms = following.record, self._call.now_ms
            # Wait for the rollbacks, but not so long that the deadline passes.
            self._set_timer(txn, min(now_ms + ROLLBACK_WAIT_MS, (now_ms + txn.expires_ms) // 2))
        elif isinstance(following, Sleep):
            self._sleep(txn, following.record)
        elif following.record is None:
            self._send(txn, following.steps)
        else:
            flow.staging = following.steps
            self._log_stage(flow, following.record)

    def _sleep(self, txn: Transaction, record: Staged) -> None:
        flow = _flow_of(txn)
        flow.sleep, flow.due_ms = None, 0
        self._recovery.acquit(txn)
        self._protocol.decisions.clear_fault(txn)
        self._log_stage(flow, record)

    def _log_stage(self, flow: FlowProgress, record: Staged) -> None:
        self._call.append(abandoned_steps.with_released(flow, record) if flow.released else record)

    def _set_timer(self, txn: Transaction, due_ms: int) -> None:
        _flow_of(txn).due_ms = due_ms
        self._delivery.arm(txn, due_ms)

    def _roll_back(self, txn: Transaction) -> None:
        for progress in abandoned_steps.rollbacks_due(txn, _flow_of(txn)):
            self._protocol.finishing.roll_back_abandoned(txn, progress)

    def _send(self, txn: Transaction, steps: Sequence[FlowStep]) -> None:
        flow = _flow_of(txn)
        flow.answers, flow.unanswered = {step.name: None for step in steps}, len(steps)
        flow.has_failure = flow.has_new_refusal = False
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
            progress = txn.add_step(staged)
            # After recovery, a step that was waiting on `NotYet` continues to wait.
            progress.waits = step.name in txn.waits
            if step.timeout_ms:
                progress.timeout_ms = self._call.now_ms + step.timeout_ms
                self._delivery.arm(txn, progress.timeout_ms)
            if not flow.unreleased or not abandoned_steps.must_wait(txn, flow, step.service):
                self._protocol.prepares.send(txn, progress)

    def _commit(self, txn: Transaction, commit: Commit) -> None:
        decided = Decided(
            txn.id,
            Decision.COMMIT,
            self._call.wall_ms,
            execution=txn.execution_number,
            commits=commit.commits,
            flow=commit.end,
        )
        self._protocol.decisions.decide(txn, decided)

    def _fail(self, txn: Transaction, fail: Fail) -> None:
        if not fail.is_fault:
            self._protocol.decisions.decide_abort(
                txn, fail.code, fail.message, txn.steps.get(fail.step)
            )
            return
        self._delivery.log(
            txn,
            "flow_failed",
            "ERROR",
            code=fail.code,
            message=fail.message,
            traceback=fail.traceback,
        )
        self._protocol.decisions.on_fault(txn, fail.code, fail.message)


def _request_of(step: FlowStep | StagedStep | Step) -> tuple[object, ...]:
    return step.name, step.service, step.operation, step.request


def _answer_of(progress: StepProgress) -> StepAnswer | None:
    return None if progress.result is None else StepAnswer(progress.step.name, progress.result)


def _flow_of(txn: Transaction) -> FlowProgress:
    assert txn.flow is not None
    return txn.flow
