"""Bugs in the core that reorder effects or add code, or that only one check can find."""

from __future__ import annotations

from typing import Final

from seeded.patching import Bug, Edit

_COORDINATOR = "raytx.orchestrator.core.coordinator:Coordinator"
_SAGA_DRIVER = "raytx.orchestrator.core.sagas.driver:SagaDriver"
_FLOW_DRIVER = "raytx.orchestrator.core.flows.driver:FlowDriver"
_ORDER = "raytx.orchestrator.core.commit.rollback_order"
_RECOVERY = "raytx.orchestrator.core.recovery.recovery:Recovery"
_FINISHING = "raytx.orchestrator.core.commit.finishing:Finishing"

CORE: Final = (
    Bug(
        "prepares are sent before Begun is durable",
        "the first prepares leave while Begun is on its way to the log",
        (
            Edit(
                f"{_COORDINATOR}._submit",
                "self._call.append(admitted.begun)",
                "self._call.append(admitted.begun)\n        self._protocol.start(admitted)",
            ),
        ),
    ),
    Bug(
        "commits are sent before COMMIT is durable",
        "commits leave while COMMIT is on its way to the log",
        (
            Edit(
                f"{_SAGA_DRIVER}._commit",
                "self._decisions.decide(txn, decided)",
                "self._decisions.decide(txn, decided)\n"
                "    for each in txn.steps.values():\n"
                "        if not each.step.is_performed:\n"
                "            self._decisions._finishing._send_finish(txn, each, "
                "type(each.kind).COMMIT)",
            ),
        ),
    ),
    Bug(
        "the outcome is reported before it is durable",
        "the caller gets COMMITTED while COMMIT is on its way to the log",
        (
            Edit(
                f"{_SAGA_DRIVER}._commit",
                "self._decisions.decide(txn, decided)",
                "from raytx.wire.messages import OutcomeMessage, OutcomeStatus\n"
                "    self._decisions.decide(txn, decided)\n"
                "    for caller in txn.audience.callers:\n"
                "        self._call.effects.outcomes.append((caller, "
                "OutcomeMessage(caller.number, txn.id, OutcomeStatus.COMMITTED)))",
            ),
        ),
    ),
    Bug(
        "a flow's steps are undone all at once",
        "after the decision, an earlier step is undone while a later one still has its effect",
        (Edit(f"{_ORDER}:LatestStageFirst.must_wait", "self._current_stage(txn)", "UNLOGGED"),),
        "generated",
    ),
    Bug(
        "a failed block is undone all at once",
        "before the decision, an earlier step is undone while a later one still has its effect",
        (
            Edit(
                "raytx.orchestrator.core.flows.abandoned_steps:rollbacks_due",
                "waits_for_stage(progress, latest)",
                "False",
            ),
        ),
        "generated",
    ),
    Bug(
        "a parked rollback lets earlier ones go ahead",
        "a step is undone during the outage that keeps a dependent step in effect",
        (
            Edit(
                f"{_SAGA_DRIVER}.is_undone_after",
                "if is_unsent or",
                "if other.parked or is_unsent or",
            ),
            Edit(f"{_FINISHING}.park_finish", "self.performs.send_ready(txn)", "self.finish(txn)"),
        ),
        "trip",
    ),
    Bug(
        "a stage is sent before it is durable",
        "its prepares leave while the stage is on its way to the log",
        (
            Edit(
                f"{_FLOW_DRIVER}._obey",
                "flow.staging = following.steps",
                "flow.records.stages.append(following.record)\n"
                "        self._send(txn, following.steps) if following.steps else None",
            ),
            Edit(f"{_FLOW_DRIVER}.on_staged", "flow = flow_of(txn)", "return"),
        ),
        "generated",
    ),
    Bug(
        "a participant in doubt learns a decision that is not durable",
        "a participant that asks gets the decision that is on its way to the log",
        (
            Edit(
                "raytx.orchestrator.core.commit.inquiries:answer_open",
                "if _is_orphan(txn, inquiry):",
                "if txn.deciding:\n"
                "        return settle(inquiry, txn.deciding, txn.epoch)\n"
                "    if _is_orphan(txn, inquiry):",
            ),
        ),
    ),
    Bug(
        "a wound takes locks away while the decision is in flight",
        "a step is rolled back although the log may store a COMMIT",
        (
            Edit(
                "raytx.orchestrator.core.commit.inquiries:answer_open",
                "if _is_orphan(txn, inquiry):",
                "if _is_orphan(txn, inquiry) or (inquiry.wound and txn.deciding):",
            ),
        ),
        "generated",
    ),
    Bug(
        "a turn ends before the earlier steps",
        "the next holder runs before the commit or rollback of a step that came before the turn",
        (
            Edit(
                "raytx.orchestrator.core.commit.turns:is_turn_over",
                "if _is_ungranted(txn, progress):",
                "if progress is txn.turn:",
            ),
        ),
        "mixed",
    ),
    Bug(
        "the deadline begins again",
        "every recovery allows the whole duration again",
        (
            Edit(
                f"{_RECOVERY}.restore",
                "now_ms + _time_left_ms(txn, stored, self._call.wall_ms)",
                "now_ms + begun.duration_ms",
            ),
        ),
    ),
    Bug(
        "other input after a restart",
        "a recovered transaction builds its requests from a default, not from the stored input",
        (
            Edit(
                f"{_RECOVERY}._load_input",
                "txn.definition.decode_input(txn.begun.input)",
                "txn.definition.sample(0)",
            ),
        ),
    ),
    Bug(
        "outcome without results",
        "after a recovery, COMMITTED is reported before the results are known",
        (Edit(f"{_FINISHING}.report_outcome", "_awaits_results(txn)", "False"),),
    ),
    Bug(
        "executions do not contain the epoch",
        "a new shard repeats the execution numbers of its predecessor",
        (
            Edit(
                "raytx.orchestrator.core.locks.locking_steps:execution_of",
                "first_execution(txn.epoch)",
                "first_execution(1)",
            ),
        ),
        "generated",
    ),
    Bug(
        "a bad release aborts a flow that has slept",
        "the flow is aborted instead of parked",
        (
            Edit(
                "raytx.orchestrator.core.policy.failures:on_fault",
                "parks(RuleName.FAULT, order.standing) and not is_tried_again",
                "False",
            ),
        ),
        "generated",
    ),
)
