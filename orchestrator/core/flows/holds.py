"""What a flow does with its holds: takes them, and gives them up for others.

Only state in raytx can be held, so a flow without such state passes through here unchanged.
`locks/held_keys` queues the steps that meet a hold, and `policy/yielding` has the rules.
"""

from __future__ import annotations

from raytx.errors import ErrorCode
from raytx.orchestrator.core.commit.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.core.flows.abandoned_steps import AbandonedSteps
from raytx.orchestrator.core.flows.final_votes import resume_with
from raytx.orchestrator.core.flows.moves import Fail
from raytx.orchestrator.core.flows.rewinds import freed_services, plan_rewind
from raytx.orchestrator.core.flows.run import FlowRun
from raytx.orchestrator.core.flows.step_answers import abort_reason, flow_of, given_up_answers
from raytx.orchestrator.core.policy import calls, deadlines, failures, holds, yielding
from raytx.orchestrator.core.policy.facts import OrderFacts
from raytx.orchestrator.core.policy.verdicts import AbortOrder, AnyVerdict, ParkOrder
from raytx.orchestrator.core.state import views
from raytx.orchestrator.core.state.driver import HoldDriver
from raytx.orchestrator.core.state.hold_waits import HeirWait, HoldWait
from raytx.orchestrator.core.state.snapshots import order_facts, step_facts
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.records import UNANSWERED, Part, Staged, StepAnswer


class FlowHolds(HoldDriver[Transaction]):
    """The part of `FlowDriver` that deals with holds."""

    def __init__(self, protocol: TwoPhaseCommit, abandoned: AbandonedSteps) -> None:
        self._call = protocol.call
        self._protocol = protocol
        self._abandoned = abandoned

    def take(self, txn: Transaction, part: Part) -> None:
        """Turn the locks of a part that the log has stored into holds."""
        self._protocol.executions.release(txn, self._protocol.executions.hold(txn, part))

    def are_given_up_by(self, txn: Transaction, record: Staged) -> bool:
        """Whether a stage frees keys for others: by a rewind, or by a victim's fallback."""
        return record.is_rewind or bool(
            record.part and record.part.undone and txn.holds.lost_deadlock
        )

    def on_given_up(self, txn: Transaction, record: Staged, part: Part) -> None:
        """Stop a flow that has freed keys for others, so that they get them first."""
        now_ms = self._call.now_ms
        lost = txn.holds.lost_deadlock
        heir = lost.heir if lost and txn.holds.aside is None else None
        ended = self._protocol.executions.hold(txn, part)
        if heir is None:
            self._protocol.executions.release(txn, ended)
        self._abandoned.roll_back(txn)
        flow_of(txn).stop()
        if heir is not None:
            self._protocol.held_keys.await_heir(txn, HeirWait(ended, heir, now_ms, record))
            return
        self._protocol.attempts.review_waits(txn)
        facts = txn.holds.aside.facts if txn.holds.aside else None
        self._call.enforce(txn, yielding.after_stepping_aside(facts, now_ms))

    def stops_after_rewind(self, txn: Transaction) -> bool:
        """End a run that may not repeat its calls after another rewind; return True if so."""
        flow = flow_of(txn)
        if flow.has_reached_limit or not flow.records.stages[-1].is_rewind:
            return False
        limit = calls.after_rewind(views.standing(txn), views.call_budget(txn))
        self._call.enforce(txn, limit)
        return limit is not None

    def averts_failure(self, txn: Transaction, order: OrderFacts, fail: Fail) -> bool:
        """Let a flow that has met a hold wait or rewind instead of ending; return True if so."""
        verdict = self._instead_of_failing(txn, order, fail) if txn.holds.waits else None
        self._call.enforce(txn, verdict)
        return verdict is not None

    def delays_decision(self, txn: Transaction) -> bool:
        """Delay the decision of a deadlock's victim for its heir, once; return True if so."""
        wait = txn.holds.lost_deadlock if txn.holds.waits else None
        execution = txn.execution
        if not (wait and wait.heir and execution) or wait.has_awaited_heir:
            return False
        # Only an end that rests on votes alone is reached again by a replay.
        can_replay = execution.is_concluding and not execution.unvoted
        if not (can_replay and yielding.has_time_for_heir(order_facts(txn, self._call))):
            return False
        wait.has_awaited_heir = True
        now_ms = self._call.now_ms
        self._protocol.held_keys.await_heir(
            txn, HeirWait(execution, wait.heir, now_ms, record=None)
        )
        return True

    def on_pause_due(self, txn: Transaction) -> None:
        if txn.holds.aside is not None:
            self._call.enforce(txn, yielding.on_time_aside(txn.holds.aside.facts))
        else:
            flow_of(txn).is_yielding = False
            txn.driver.proceed(txn)

    def awaited_waits(self, txn: Transaction) -> list[HoldWait]:
        answers = flow_of(txn).answers.items()
        steps = (step for step, answer in answers if answer is None or answer.code)
        return list(filter(None, map(txn.holds.wait_of, steps)))

    def rewind_terms(self, txn: Transaction) -> tuple[tuple[str, ...], int]:
        budget = views.call_budget(txn)
        records = flow_of(txn).records
        frees = freed_services(records) if budget.allows_rewind(views.standing(txn)) else ()
        return frees, budget.answered_since_wait

    def begin_rewind(self, txn: Transaction) -> None:
        flow = flow_of(txn)
        assert flow.run is not None
        flow.run.rewind = plan_rewind(flow.records)

    def pause_flow(self, txn: Transaction, pause_ms: int) -> None:
        flow = flow_of(txn)
        flow.is_yielding = True
        flow.due_ms = self._call.now_ms + pause_ms
        self._protocol.delivery.arm(txn, flow.due_ms)

    def is_pausing(self, txn: Transaction) -> bool:
        return flow_of(txn).is_yielding

    def end_of_timeout(self, txn: Transaction, step: str) -> AbortOrder | ParkOrder | None:
        """Try the function on the timeout. A replay just to find that out would charge again."""
        flow = flow_of(txn)
        progress = txn.steps.get(step)
        # A timeout matters only for a step that the function awaits, and that has no answer yet.
        if flow.run is None or progress is None or flow.answers.get(step, True) is not None:
            return None
        failure = failures.on_step_timeout(step_facts(txn, progress))
        failed = {step: StepAnswer(step, code=str(failure.code), message=failure.message)}
        flow.run.has_log = False
        end = resume_with(self._call, txn, flow.run, given_up_answers(flow) | failed)
        # The timeout ends the flow only if the function aborts without needing other answers.
        if not isinstance(end, Fail) or end.is_fault or flow.run.is_premature:
            return None
        order = order_facts(txn, self._call)
        where = (end.service, end.step)
        return failures.on_failure(
            order,
            end.code,
            end.message,
            rule=failure.rule,
            where=where,
            reason=abort_reason(txn, end),
            is_own=end.is_own,
        )

    def resume_flow(self, txn: Transaction) -> None:
        assert txn.holds.aside is not None
        facts = txn.holds.aside.facts
        has_rewound = txn.holds.is_waiting(txn.execution)
        if timeouts := flow_of(txn).timeouts:
            timeouts.keep(facts.timed_step, facts.timeout_ms)
        txn.holds.aside = None
        self._protocol.attempts.review_waits(txn)
        order = order_facts(txn, self._call)
        self._call.enforce(txn, deadlines.after_hold(order, has_waiting_step=False))
        if has_rewound:
            self._call.enforce(txn, yielding.after_stepping_aside(None, self._call.now_ms))

    def forget_failure(self, txn: Transaction, step: str) -> None:
        run = flow_of(txn).run
        assert run is not None
        for identity in [identity for identity in run.left_out if identity[0] == step]:
            del run.left_out[identity]

    def _instead_of_failing(
        self, txn: Transaction, order: OrderFacts, fail: Fail
    ) -> AnyVerdict | None:
        if (run := flow_of(txn).run) is None:
            return None
        # There is no wait if the refusal is in a logged part: the flow caught it, and raised later.
        wait = txn.holds.wait_of(fail.step) if fail.code == ErrorCode.HELD else None
        if wait:
            verdict = holds.on_uncaught_refusal(
                order.standing,
                wait.facts,
                fail.message,
                is_deadlock=wait.has_reported_deadlock,
                can_rewind=bool(self.rewind_terms(txn)[0]),
            )
            if verdict:
                return verdict
        if fail.is_fault:
            return None
        return holds.on_aborted_fallback(order, _caught_refusals(txn, run))


def _caught_refusals(txn: Transaction, run: FlowRun) -> list[holds.CaughtRefusal]:
    called = {step.name for stage in run.stages for step in stage.steps}
    caught = []
    has_failed_call = False
    for step, answer in reversed(run.answers.items()):
        has_failed_call |= step in called and answer.code not in ("", UNANSWERED)
        # A refusal's cause outlives its execution, so the step may have succeeded since.
        wait = txn.holds.wait_of(step) if answer.code == ErrorCode.HELD else None
        if wait:
            caught.append(holds.CaughtRefusal(wait.facts, has_failed_call))
    return caught[::-1]
