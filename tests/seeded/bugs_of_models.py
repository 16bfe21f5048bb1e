"""One bug for each rule of locks and flows that bugs_of_locks_and_flows.py does not cover."""

from __future__ import annotations

from typing import Final

from seeded.patching import Bug, Edit

_CORE = "raytx.orchestrator.core"
_PROTOCOL = f"{_CORE}.two_phase_commit:TwoPhaseCommit"
_RUN = f"{_CORE}.flow_run:FlowRun"
_STAGES = f"{_CORE}.flow_stages:FlowStages"
_RUNNER = "raytx.actors.runtime.serializable:SerializableRunner"
_APPEND = "raytx.orchestrator.transaction_log.append"
_WATERMARK = "raytx.orchestrator.transaction_log.watermark:Watermark"
_STAGE_DIFFERS = "[*map(_identity, logged)] != [*map(_identity, stored)]"


def _bug(name: str, rule: str, workload: str, *edits: Edit) -> Bug:
    return Bug(name, f"breaks the rule {rule}", edits, workload)


BY_SCHEDULE: Final = (
    _bug(
        "a commit applies only its own step",
        "together",
        "settle",
        Edit(
            f"{_RUNNER}._apply",
            "batch.state.writes.update(entry.held.writes)",
            "batch.state.writes.update(entry.rows.get(commits[0].command.step, entry.held).writes)",
        ),
    ),
    _bug(
        "a commit applies its rows in reverse",
        "together",
        "settle",
        Edit(
            f"{_RUNNER}._apply",
            "batch.state.writes.update(entry.held.writes)",
            "[batch.state.writes.update(one.writes) for one in reversed(entry.rows.values())]",
        ),
    ),
    _bug(
        "a wound takes locks away while the decision is in flight",
        "frozen",
        "swap",
        Edit(
            f"{_CORE}.inquiries:answer_open",
            "if _is_orphan(txn, inquiry):",
            "if _is_orphan(txn, inquiry) or (inquiry.wound and txn.deciding):",
        ),
    ),
    _bug(
        "a prepare of an earlier execution runs",
        "prepare_round",
        "swap",
        Edit(f"{_RUNNER}._accept", "entry.execution > command.execution", "False"),
    ),
    _bug(
        "executions do not contain the epoch",
        "epoch_round",
        "trade",
        Edit(
            f"{_CORE}.executions:execution_of", "first_execution(txn.epoch)", "first_execution(1)"
        ),
    ),
    _bug(
        "a stage is sent before it is durable",
        "log_first",
        "trade",
        Edit(
            f"{_STAGES}._obey",
            "flow.staging = following.steps",
            "flow.records.stages.append(following.record)\n"
            "        self._send(txn, following.steps) if following.steps else None",
        ),
        Edit(f"{_STAGES}.on_staged", "flow = _flow_of(txn)", "return"),
    ),
    _bug(
        "a replay asks the services again",
        "answers_logged",
        "trade",
        Edit(f"{_RUN}.__init__", "for stage in self.stages[1:]", "for stage in ()"),
    ),
    _bug(
        "a repeated stage is stored twice",
        "round_numbered",
        "trade",
        Edit(
            f"{_APPEND}:AppendBatch._stage", "if record.number < transaction.stages:", "if False:"
        ),
    ),
    _bug(
        "a failed gather keeps its steps",
        "gather_gives_up",
        "trade",
        Edit(f"{_CORE}.tx:Asked.abandon", "step.abandoned = True", "pass"),
    ),
    _bug(
        "a step that failed is not rolled back",
        "rollback_the_rest",
        "trade",
        Edit(
            f"{_CORE}.finishing:Finishing.finish",
            "progress.phase is not Phase.WAITING or txn.recovered or _may_hold(txn, progress)",
            "not (commit and progress.phase is Phase.REFUSED) and ("
            "progress.phase is not Phase.WAITING or txn.recovered or _may_hold(txn, progress))",
        ),
    ),
    _bug(
        "a cancelled sleeper sleeps on",
        "decision_wakes",
        "trade",
        Edit(
            f"{_APPEND}:AppendBatch._decided",
            "self._make_due(record.transaction, WAKE_CANCELLED)",
            "pass",
        ),
    ),
    _bug(
        "another body of an event is accepted",
        "first_event_wins",
        "trade",
        Edit(f"{_APPEND}:AppendBatch._store_event", "if is_repeat else", "if True else"),
    ),
    _bug(
        "an event is accepted after its timeout",
        "timeout_closes",
        "trade",
        Edit(f"{_APPEND}:_untimely", "if _is_late(flow, event):", "if False:"),
    ),
    _bug(
        "a step is rolled back before a stage abandons it",
        "abandoned_first",
        "trade",
        Edit(
            f"{_STAGES}._log_stage",
            "self._call.append(",
            "flow.unreleased |= dict.fromkeys(record.abandoned, True)\n"
            "    record = __import__('msgspec').structs.replace(record, abandoned=[])\n"
            "    self._call.append(",
        ),
        Edit(f"{_STAGES}.on_staged", "if record.abandoned:", "if flow.unreleased:"),
    ),
)

# Random schedules rarely or never expose these bugs, so each workload names a directed test, which
# test_model_rules.py runs.
BY_TEST: Final = (
    _bug(
        "a vote of an earlier execution counts",
        "vote_round",
        "test_votes_waits_and_wounds_of_an_earlier_execution_are_ignored",
        Edit(f"{_PROTOCOL}.on_reply", "or reply.execution != progress.execution", ""),
        Edit(
            f"{_CORE}.locking_votes:LockingVotes.on_reply",
            "or execution.number != reply.execution",
            "",
        ),
    ),
    _bug(
        "a lock row gets the fate of its step",
        "fate_by_round",
        "test_a_lock_row_of_an_ended_transaction_follows_the_decided_execution",
        Edit(f"{_CORE}.transaction:fate_of", "if is_locking or", "if"),
    ),
    _bug(
        "a parked transaction keeps its locks",
        "idle_releases",
        "test_a_parked_transaction_gives_up_its_locks",
        Edit(f"{_CORE}.inquiries:_is_orphan", "txn.is_parked or", ""),
        Edit(f"{_CORE}.decisions:Decisions._hold", "self._executions.release_idle(txn)", ""),
    ),
    _bug(
        "a flow catches the refusal of a locking step",
        "failure_aborts",
        "test_a_flow_cannot_continue_after_a_gather_abandons_a_locking_step",
        Edit(
            f"{_CORE}.prepares:Prepares._fail_step",
            "or progress.step.service in self._serializable",
            "",
        ),
        Edit(f"{_RUN}._take", "if answer.code and step.locking:", "if False:"),
        Edit(f"{_RUN}._broken_rule", "if asked.failed_gather:", "if False:"),
    ),
    _bug(
        "a stage after the locks may differ from the log",
        "rerun_checked",
        "test_after_a_crash_a_stage_that_follows_locking_steps_must_replay_identically",
        Edit(f"{_RUN}._stage", _STAGE_DIFFERS, f"not self._locking and {_STAGE_DIFFERS}"),
    ),
    _bug(
        "a replayed stage may differ from the log",
        "replay_checked",
        "test_a_replay_mismatch_aborts_a_flow_that_has_never_slept",
        Edit(f"{_RUN}._stage", _STAGE_DIFFERS, f"self._locking and {_STAGE_DIFFERS}"),
        Edit(f"{_RUN}._commit", "if self._is_replaying", "if self._locking and self._is_replaying"),
    ),
    _bug(
        "a stage is stored after the decision",
        "no_round_after_decision",
        "test_stages_are_stored_once_in_order_and_before_the_decision",
        Edit(f"{_APPEND}:AppendBatch._stage", "if transaction.decided is not None:", "if False:"),
    ),
    _bug(
        "a lookup resumes a flow",
        "load_never_resumes",
        "test_a_stale_lookup_never_resumes_a_flow",
        Edit(
            f"{_CORE}.coordinator:Coordinator._answer",
            "if not stored.begun.may_sleep or",
            "if stored.flow is None or stored.flow.wake_ms is None or",
        ),
    ),
    _bug(
        "a late wake ends a later wait",
        "woken_names_round",
        "test_an_event_makes_a_sleeper_due_and_only_a_woken_record_resumes_it",
        Edit(f"{_APPEND}:AppendBatch._wake", "record.stage != transaction.stages - 1 or", ""),
        Edit(
            f"{_APPEND}:AppendBatch._wake",
            "transaction.has_slept = True",
            "transaction.has_slept = True; record = replace(record, stage=transaction.stages - 1)",
        ),
    ),
    _bug(
        "a timeout closes an event for good",
        "wait_reopens",
        "test_a_late_event_is_not_stored_until_the_flow_waits_for_it_again",
        Edit(f"{_APPEND}:_is_late", "> flow.wait.until_ms", "> flow.wait.until_ms or flow.wakes"),
    ),
    _bug(
        "an event beats a timeout whose wake is late",
        "late_by_clock",
        "test_a_late_event_is_not_stored_until_the_flow_waits_for_it_again",
        Edit(f"{_APPEND}:_is_late", "event.at_ms > flow.wait.until_ms", "False"),
    ),
    _bug(
        "a replay commits a step that was rolled back",
        "abandoned_for_good",
        "test_changed_code_cannot_commit_a_step_that_was_rolled_back",
        Edit(f"{_RUN}._pass_abandoned", "for name in stage.abandoned:", "for name in ():"),
    ),
    _bug(
        "a later step overtakes a rollback",
        "rollback_first",
        "test_a_later_step_waits_until_a_known_hold_is_gone",
        Edit(f"{_STAGES}._send", "if not flow.unreleased or", "if True or"),
    ),
    _bug(
        "a sleeper keeps an abandoned hold",
        "abandoned_asleep",
        "test_a_flow_sleeps_although_a_rollback_is_not_answered",
        Edit(f"{_CORE}.inquiries:_may_roll_back", "if step not in abandoned:", "if True:"),
    ),
    _bug(
        "a sleeper stays open in the log",
        "sleepers_let_go",
        "test_a_sleeper_older_than_the_retention_period_is_not_purged_when_it_wakes",
        Edit(f"{_APPEND}:AppendBatch._finish_flows", "del self._open[txn]", "pass"),
    ),
    _bug(
        "the exempt list shrinks under one watermark",
        "list_only_grows",
        "test_a_delayed_retry_does_not_repeat_a_perform_after_its_transaction_has_ended",
        Edit(
            f"{_WATERMARK}.save",
            "state.ended, self._has_changed = ended, True",
            "self.exempt = self._exempt_below()",
        ),
    ),
    # The exempt list is durable, so the watermark need not rise when the log opens
    _bug(
        "a log that opens publishes a shorter exempt list",
        "rise_at_opening",
        "test_a_delayed_retry_does_not_repeat_a_perform_after_its_transaction_has_ended",
        Edit(
            f"{_WATERMARK}.__init__",
            "self.exempt = self._exempt_below()",
            "self._state.ended = []\n    self.exempt = self._exempt_below()",
        ),
    ),
)
