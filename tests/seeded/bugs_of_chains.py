"""One bug for each rule of chains. Each names the directed test that must catch it."""

from __future__ import annotations

from typing import Final

from seeded.patching import Bug, Edit

_LOCKS = "raytx.actors.runtime.locks"
_TABLE = f"{_LOCKS}:LockTable"
_SERVICE = "raytx.actors.runtime.serializable"
_RUNNER = f"{_SERVICE}:SerializableRunner"
_CORE = "raytx.orchestrator.core"
_CHAINS = f"{_CORE}.chains:Chains"
_EXECUTIONS = f"{_CORE}.executions:Executions"
_VOTES = f"{_CORE}.locking_votes:LockingVotes"
_PREPARES = f"{_CORE}.prepares:Prepares"
_STAGES = f"{_CORE}.flows.stages:FlowStages"


def _bug(rule: str, name: str, test: str, *edits: Edit) -> Bug:
    return Bug(name, f"breaks the rule {rule}", edits, f"test_{test}")


CHAINS: Final = (
    _bug(
        "after_readers",
        "a write does not follow the readers",
        "a_write_follows_the_readers_since_the_last_writer",
        Edit(f"{_TABLE}.conflicts", "if key in readers:", "if False:"),
    ),
    _bug(
        "ranges",
        "an insert ignores the ranges of scans",
        "a_scan_and_an_insert_into_its_range_form_a_chain",
        Edit(f"{_TABLE}._range_conflicts", "in self._scanners:", "in ():"),
    ),
    _bug(
        "key_set",
        "a scan locks no range",
        "a_scan_and_an_insert_into_its_range_form_a_chain",
        Edit("raytx.actors.runtime.keys_used:KeysUsed.needs", "tuple(self._ranges)", "()"),
    ),
    _bug(
        "commit_round",
        "a commit applies any execution",
        "a_commit_drops_the_entry_of_another_execution",
        Edit(f"{_RUNNER}._commit", "entry.execution != command.execution or", ""),
    ),
    _bug(
        "inquiry",
        "an orphaned lock row of a waiter stays",
        "locks_from_before_a_crash_stay_unless_their_transaction_waits",
        Edit(f"{_CORE}.inquiries:_is_orphan", "txn.waits_for_lock or", ""),
    ),
    _bug(
        "older_only",
        "a step follows a younger one",
        "an_older_step_never_follows_a_younger_one",
        Edit(f"{_LOCKS}:Entry.may_follow", "other.order < self.order", "True"),
    ),
    _bug(
        "same_shard",
        "a chain spans two shards",
        "shards_take_turns_with_whole_chains",
        Edit(f"{_LOCKS}:Entry.may_follow", "other.peer == self.peer", "True"),
    ),
    _bug(
        "slices",
        "shards take turns with single transactions",
        "shards_take_turns_with_whole_chains",
        Edit(f"{_SERVICE}:age_of", "// SLICE_MS", ""),
    ),
    _bug(
        "alone",
        "a chain includes a transaction that runs alone",
        "no_chain_includes_a_transaction_that_runs_alone",
        Edit(f"{_LOCKS}:Entry.may_follow", "self.caution or other.caution", "self.caution"),
    ),
    _bug(
        "consent",
        "a wound voids its victim",
        "a_wound_voids_nothing_without_the_consent_of_the_shard",
        Edit(
            f"{_RUNNER}._attend",
            "self.contests.wound_for(entry, blocker)",
            "locks.void([blocker.entry] if blocker.entry.age > entry.age else [])",
        ),
    ),
    _bug(
        "rerun",
        "a rollback voids nothing",
        "a_rollback_reruns_the_steps_behind_it_under_new_tickets",
        Edit(f"{_TABLE}.drop", "self.void(self.remove(entry))", "self.remove(entry)"),
    ),
    _bug(
        "new_ticket",
        "a voided entry keeps its ticket",
        "a_rollback_reruns_the_steps_behind_it_under_new_tickets",
        Edit(f"{_TABLE}.void", "next(self.tickets)", "entry.ticket"),
    ),
    _bug(
        "keep_behind_reader",
        "the rollback of a reader voids the entries behind it",
        "the_rollback_of_a_reader_only_removes_a_condition",
        Edit(f"{_RUNNER}._drop_aborted", "if entry.held.exclusive:", "if True:"),
    ),
    _bug(
        "back_off",
        "a voided entry joins chains of any length",
        "chains_are_limited_and_shrink_for_entries_that_keep_running_again",
        Edit(f"{_TABLE}.blocker", ">> 2 * entry.reruns", ""),
    ),
    _bug(
        "rebuild_chains",
        "a restarted service forgets its chains",
        "a_restarted_service_rebuilds_its_chains_and_reuses_no_ticket",
        Edit(f"{_TABLE}.load", "lock, needs, ahead)", "lock, needs, ())"),
    ),
    _bug(
        "apply_in_order",
        "a commit overtakes the entries ahead of it",
        "a_commit_is_applied_only_after_the_entries_ahead_of_it",
        Edit(f"{_RUNNER}._apply", "entry.ahead or not", "not"),
    ),
    _bug(
        "snapshot_order",
        "a snapshot ignores the order of a chain",
        "a_snapshot_applies_decided_rows_in_the_order_of_their_chain",
        Edit("raytx.actors.runtime.views:decided_writes", "begin_order(lock.row.transaction)", "0"),
    ),
    _bug(
        "refusal_row",
        "a refusal keeps no locks",
        "a_refusal_keeps_its_locks_and_its_conditions",
        Edit(
            f"{_RUNNER}._transact",
            "needs = used.needs()",
            "needs = NOTHING if isinstance(result, Refused) else used.needs()",
        ),
    ),
    _bug(
        "doubt",
        "a failure on pending writes counts as an error",
        "an_error_caused_by_a_speculative_request_is_doubted",
        Edit(f"{_RUNNER}._transact", "if used.is_speculative:", "if False:"),
    ),
    _bug(
        "vote_ticket",
        "a vote under an older ticket counts",
        "a_vote_under_an_older_ticket_is_ignored",
        Edit(f"{_CHAINS}.note_ticket", "return ticket >= known", "return True"),
    ),
    _bug(
        "conditions",
        "a transaction commits before its conditions are met",
        "a_waiting_vote_is_reported_with_the_transaction_ahead",
        Edit(f"{_CHAINS}.note_vote", "if unmet:", "if False:"),
    ),
    _bug(
        "abort_passes",
        "an abort passes the tickets of its writes",
        "an_abort_with_writes_meets_no_condition",
        Edit(f"{_CHAINS}.pass_tickets", "one.is_read_only for", "True for"),
    ),
    _bug(
        "log_guard",
        "the log stores a decision without those that it relies on",
        "the_log_refuses_a_decision_whose_predecessor_was_fenced",
        Edit(
            "raytx.orchestrator.transaction_log.append:AppendBatch._decided",
            "if not self._are_decided(record.relies_on):",
            "if False:",
        ),
    ),
    _bug(
        "clean_refusal",
        "a refusal counts before its conditions are met",
        "a_refusal_waits_for_the_writes_that_caused_it",
        Edit(
            f"{_PREPARES}.conclude_refusal",
            "self.conclude(txn, partial(self._fail_step, txn, progress, *progress.refusal))",
            "self._fail_step(txn, progress, *progress.refusal)",
        ),
    ),
    _bug(
        "replay",
        "a changed result replays nothing",
        "a_request_that_rested_on_an_aborted_write_is_sent_again",
        Edit(f"{_VOTES}._on_vote", "execution.has_changed |=", "_ ="),
    ),
    _bug(
        "clean_call",
        "a provider gets a request that rests on an undecided transaction",
        "a_provider_never_gets_a_request_that_rests_on_an_undecided_transaction",
        Edit(
            f"{_STAGES}._follow",
            "elif rests_on_others(execution):",
            "elif execution.unsettled.clear():",
        ),
    ),
    _bug(
        "clean_abort",
        "a cancel stores results that are not final",
        "a_cancel_stores_no_result_that_rests_on_an_undecided_transaction",
        Edit(f"{_CORE}.decisions:_end_of_abort", "or execution.is_concluding:", "or True:"),
    ),
    _bug(
        "give_way_behind",
        "a wounded transaction gives way only if it waits itself",
        "a_wounded_transaction_gives_way_if_its_conditions_lead_to_a_waiter",
        Edit(f"{_CHAINS}.leads_to_waiter", "next(ahead, None)", "None"),
    ),
    _bug(
        "give_way_stalled",
        "a stalled transaction keeps its locks",
        "a_transaction_whose_handler_keeps_raising_lets_others_use_its_keys",
        Edit(f"{_EXECUTIONS}.give_way_if_stalled", "if not (is_needed and", "if not (False and"),
    ),
    _bug(
        "frozen_call",
        "a transaction gives way after it has called a provider",
        "a_transaction_never_gives_way_after_it_has_called_a_provider",
        Edit(f"{_EXECUTIONS}._may_give_way", "and not execution_of(txn).is_frozen", ""),
    ),
    _bug(
        "remind",
        "a vote with conditions is never asked for again",
        "a_lost_new_vote_is_asked_for_again",
        Edit(
            f"{_CHAINS}.note_vote",
            "self._delivery.retry_at(txn, progress, wait_ms)",
            "progress.due_ms = NEVER_MS",
        ),
    ),
)
