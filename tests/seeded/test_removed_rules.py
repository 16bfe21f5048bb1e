"""Each clause of the rules for holds and carried votes has a unit test that fails without it."""

import asyncio
from functools import partial

import pytest

from conformance.engines import MemoryEngine
from raytx import InvariantViolation
from seeded.patching import Edit
from unit.actors import test_holds as holds
from unit.actors import test_quantities as quantities
from unit.actors import test_unsynced as unsynced
from unit.actors.locking_rig import Rig
from unit.orchestrator.core import test_carried_votes as carried
from unit.orchestrator.core.flows import test_parts as parts
from unit.orchestrator.shard import test_log_append as appends
from unit.orchestrator.storage import test_unsynced_commits as commits

LOCKING, CORE = "raytx.actors.runtime.locking", "raytx.orchestrator.core"
USED, TABLE = f"{LOCKING}.keys_used:KeysUsed", f"{LOCKING}.locks:LockTable"
RUNNER, STORED = f"{LOCKING}.runner:SerializableRunner", f"{LOCKING}.built_in_steps:StoredHolds"
DRIVER, PARTS = f"{CORE}.flows.driver:FlowDriver", f"{CORE}.flows.parts:Parts"
APPEND = "raytx.orchestrator.transaction_log.append:AppendBatch"
RUN = "raytx.actors.runtime.batch:BatchRunner.run"
DID_NOT_RAISE = pytest.fail.Exception


def on_rig(test, *arguments):
    return lambda: test(Rig(MemoryEngine()), *arguments)


REFUSED = on_rig(quantities.test_a_refused_step_keeps_its_reads_and_takes_but_changes_nothing)
CONFLICT = quantities.test_a_change_and_a_read_or_write_wait_for_each_other_and_form_no_chain
SHORT = on_rig(quantities.test_a_take_that_does_not_fit_waits_for_the_exact_answer)
HELD_WRITE = holds.test_a_held_write_refuses_every_use_of_its_key_at_once
HELD_AMOUNT = on_rig(holds.test_a_held_quantity_refuses_only_writes, "put q 1")
RESUME = on_rig(holds.test_a_resume_waits_for_readers_and_its_hold_outlasts_a_restart_of_the_part)
REDO = carried.test_a_restarted_service_redoes_each_commit_once_and_in_order
KEPT = carried.test_the_log_keeps_the_votes_until_the_services_have_acknowledged
REPLACED = carried.test_the_log_refuses_a_decision_on_the_votes_of_a_replaced_service
EMPTY, DROP, LEFT = "self._deltas = {}", "self._locks.drop(entry)", "value - own - total"
FINAL = "execution.carried_bytes or rests_on_others(execution)"

# The clause, the edit that removes it, and the test that notices.
# fmt: off
REMOVALS = [
    ("a refused step keeps its read locks",
     Edit(f"{USED}.run", EMPTY, f"{EMPTY}; self.reads = {{}}"), REFUSED),
    ("a refused step keeps its takes",
     Edit(f"{USED}.run", EMPTY, f"{EMPTY}; self._taken = {{}}"), REFUSED),
    ("abandoned steps lose their changes",
     Edit(f"{PARTS}.to_undo", "step.name not in self._undone", "False"),
     parts.test_a_failed_gather_is_undone_and_its_provider_is_never_called),
    ("undone steps keep their locks",
     Edit(f"{TABLE}.hold", "entry.placed += 1", "entry.placed += 1\n    if lock.undone: "
          "self._release_quantities(entry); entry.held = replace(entry.held, taken={})"),
     on_rig(holds.test_an_undo_discards_changes_but_keeps_their_locks)),
    ("an undo fails if a step that stays has read the change",
     Edit(f"{LOCKING}.built_in_steps:run_undo", "is not None", "is False"),
     parts.test_a_flow_fails_if_a_step_that_stays_has_read_an_undone_change),
    ("a step that timed out is left out of a new execution",
     Edit(f"{DRIVER}.on_failure", "self._leave_out(txn, {step.name: answer})",
          "self._on_answer(txn, progress, answer)"),
     partial(parts.test_a_step_that_times_out_is_left_out_even_if_it_has_run, "left")),
    ("changes of a quantity commute",
     Edit(f"{TABLE}.quantity_blocker", "(taken, self.writers),",
          "(taken, self.writers), (taken, changers),"),
     on_rig(quantities.test_takes_and_adds_commute_and_survive_a_restart)),
    ("they conflict with reads and writes",
     Edit(f"{RUNNER}._find_blocker", "(needs.taken or locks.changers)", "False"),
     on_rig(CONFLICT, "take q 1", "get q")),
    ("they form no chain with reads and writes",
     Edit(f"{TABLE}.quantity_blocker", "return Blocker(key, other)",
          "return None if entry.may_follow(other) else Blocker(key, other)"),
     on_rig(CONFLICT, "give q 1", "put q 1")),
    ("an add to an absent key conflicts with scans",
     Edit(f"{TABLE}.added_in", "self.may_be_absent(k)", "False"),
     on_rig(quantities.test_an_add_to_an_absent_key_conflicts_with_scans_but_not_to_a_present_one)),
    ("a take counts the takes of other entries",
     Edit(f"{USED}.take", "self._locks.taken.get(key, 0)", "0"), SHORT),
    ("a take counts the takes of holds",
     Edit(f"{USED}.take", "self._holds.taken.get(key, 0)", "0"), HELD_AMOUNT),
    ("a take counts its own takes",
     Edit(f"{USED}.take", LEFT, "value - amount"),
     on_rig(quantities.test_a_take_counts_its_own_takes_but_no_uncommitted_add_of_others)),
    ("a take counts no uncommitted add",
     Edit(f"{USED}.take", LEFT, f"{LEFT} + max(self._deltas.get(key, 0), 0)"),
     on_rig(quantities.test_a_take_of_its_own_add_reads_the_key_so_that_nobody_else_counts_on_it)),
    ("a take that does not fit reads the key",
     Edit(f"{USED}._check_fit", "self.stored(key)", "self._committed.value(key)"),
     on_rig(quantities.test_a_take_that_does_not_fit_waits_for_the_exact_answer)),
    ("a part ends only on votes without conditions",
     Edit(f"{DRIVER}._follow", FINAL, "execution.carried_bytes and not rests_on_others(execution)"),
     parts.test_a_part_ends_only_on_votes_without_conditions),
    ("a part ends, and a provider is called, only on stored votes",
     Edit(f"{DRIVER}._follow", FINAL, "rests_on_others(execution)"),
     carried.test_votes_are_stored_before_a_provider_is_called),
    ("the stage is logged before any service holds",
     Edit(f"{DRIVER}._log_stage", "self._executions.chains.freeze(execution)",
          "self._executions.hold(txn, execution.number)"),
     parts.test_no_service_holds_a_part_whose_stage_the_log_has_refused),
    ("every command names the held execution",
     Edit(f"{RUNNER}._handle_all", "command.held and",
          "command.kind is _ROLLBACK and command.held and"),
     on_rig(holds.test_a_resume_makes_the_hold_if_the_release_was_lost_and_goes_before_older_waiters)),
    ("a hold has no read locks",
     Edit(f"{STORED}.convert", DROP, "entry.execution += 1"),
     on_rig(holds.test_a_hold_keeps_no_reads_and_no_takes_of_a_refused_step)),
    ("the entries behind a hold run again",
     Edit(f"{STORED}.convert", DROP, "self._locks.remove(entry)"),
     on_rig(holds.test_the_steps_behind_a_new_hold_run_again_and_its_waiters_are_refused)),
    ("a late prepare cannot replace a hold",
     Edit(f"{RUNNER}._accept", ">= command.execution", "> command.execution"),
     on_rig(holds.test_a_late_prepare_cannot_replace_a_hold)),
    ("a held write refuses writes",
     Edit(f"{USED}._check_writes", "key in self._holds.writers", "False"),
     on_rig(HELD_WRITE, "put seat 1")),
    ("a held write refuses reads",
     Edit(f"{USED}.stored", "key in self._holds.writers", "False"), on_rig(HELD_WRITE, "get seat")),
    ("a held write refuses scans",
     Edit(f"{USED}._ranged", "first_held is not None", "False"), on_rig(HELD_WRITE, "scan s")),
    ("a held quantity refuses writes",
     Edit(f"{USED}._check_writes", "self._holds.changers.get(key, ())", "()"), HELD_AMOUNT),
    ("nobody waits for a sleeper",
     Edit(f"{CORE}.flows.sleepers:Sleepers.on_asleep", "record.part is not None", "False"),
     parts.test_a_sleeper_holds_its_changes_until_it_is_cancelled),
    ("a later part resumes every hold",
     Edit(f"{PARTS}.built_ins", "for one in services]", "for one in services if one != 'left']"),
     parts.test_a_provider_between_locking_steps_ends_a_part),
    ("a resume takes its locks again",
     Edit(f"{RUNNER}._run_built_in", "LockSet.of(lock)",
          "replace(LockSet.of(lock), exclusive={}, taken={})"), RESUME),
    ("a hold outlasts the restarts of the next part",
     Edit(f"{STORED}.resume", "self._row_of(command.transaction)", "self.end(command.transaction)"),
     RESUME),
    ("a hold ends with its transaction",
     Edit(f"{RUNNER}._rollback", "self._holds.end(command.transaction)", "None"),
     on_rig(holds.test_a_rollback_ends_a_hold_and_records_its_steps)),
    ("a snapshot applies decided amounts",
     Edit(f"{LOCKING}.changes:decided_writes", "applied(changes,",
          "(lambda c, _: c.writes)(changes,"),
     on_rig(quantities.test_a_snapshot_applies_the_decided_amounts_once)),
    ("a redo applies a commit once",
     Edit(f"{RUNNER}._redo", "not has_row", "True"), REDO),
    ("a stored entry stays stored under a new shard",
     Edit(f"{RUNNER}._new_entry", "return earlier", "earlier.is_carried = True; return earlier"),
     on_rig(unsynced.test_an_entry_stays_stored_when_the_next_shard_runs_it_again)),
    ("a batch that stores a vote is synced",
     Edit(RUN, " and is_finishing", ""),
     on_rig(unsynced.test_a_vote_in_the_batch_syncs_its_commits_too)),
    ("the log keeps the votes of a commit",
     Edit(f"{APPEND}._decided", "self._changes.voted.append(row)", "pass"), KEPT),
    ("the log deletes acknowledged votes",
     Edit(f"{APPEND}._end", "committed and transaction.decided.execution", "False"), KEPT),
    ("the log refuses the votes of a replaced service",
     Edit(f"{APPEND}._decided", "is_stale or", ""), partial(REPLACED, "right: get z")),
    ("including votes that only read",
     Edit(f"{CORE}.chains:_carried_votes", "is not None]",
          "is not None and not one.vote.is_read_only]"),
     partial(REPLACED, "right: get z")),
    ("including votes that lead to an abort",
     Edit(f"{CORE}.chains:Chains.guarded", "votes=votes", "votes=votes * commits"),
     partial(REPLACED, "right: need z")),
    ("a registered epoch only rises",
     Edit("raytx.orchestrator.transaction_log.store:LogStore.redo",
          "request.epoch >", "request.epoch !="),
     carried.test_an_older_epoch_does_not_replace_a_newer_one),
    ("a stored decision is never refused",
     Edit(f"{APPEND}._decided", "if transaction.decided is None:",
          "if transaction.decided is None or record.votes:"),
     carried.test_a_stored_decision_stands_although_its_service_is_replaced),
    ("a service redoes the votes in the log",
     Edit(f"{RUNNER}.commits_of", "for one in redo.votes", "for one in ()"), REDO),
    ("it redoes them in the order of the log",
     Edit("raytx.orchestrator.storage.vote_rows:read_votes",
          ": votes.sequence", ": -votes.sequence"), REDO),
    ("only the store's owner acknowledges",
     Edit("raytx.orchestrator.storage.memory.tables:MemoryTables.sync", "self.confirm()", "pass"),
     commits.test_a_superseded_owner_in_memory_cannot_sync),
    ("the mark counts only synced commits",
     Edit("raytx.orchestrator.storage.sqlite.database:OwnedDatabase.commit",
          "if self._syncs_commits:", "if True:"),
     commits.test_the_mark_and_the_sequence_count_only_synced_commits),
    ("a shard's new epoch is stored before it gets a vote",
     Edit(RUN, "or epochs or", "or"),
     on_rig(unsynced.test_a_carried_vote_writes_nothing_but_the_new_epoch_of_its_shard)),
    ("Begun is durable before a service stores anything",
     Edit(f"{CORE}.prepares:Prepares.send", "txn.run_state is _NEW", "False"),
     carried.test_nothing_is_stored_before_begun),
    ("Begun is durable before a caller hears of it",
     Edit(f"{CORE}.coordinator:Coordinator._join", "txn.run_state is RunState.NEW", "False"),
     carried.test_an_early_transaction_is_not_accepted_before_its_begun_is_stored),
    ("Begun precedes the decision in its append",
     Edit("raytx.orchestrator.shard.log_append:Appender.add", "self._queue.extend(records)",
          "self._queue[:0] = records"),
     lambda: asyncio.run(appends.test_an_early_begun_waits_for_the_next_record_or_for_a_caller())),
    ("a carried vote that nobody knows is released",
     Edit(f"{CORE}.inquiries:answer_unknown", "inquiry.is_carried", "False"),
     partial(carried.test_only_a_carried_vote_that_the_log_does_not_know_is_released,
             is_carried=True, is_released=True)),
]
# fmt: on


@pytest.mark.parametrize(
    ("edit", "test"), [one[1:] for one in REMOVALS], ids=[one[0] for one in REMOVALS]
)
def test_a_test_fails_without_the_clause(edit, test):
    test()
    # The edit is applied outside of `raises`, so that an edit that no longer fits is an error.
    with (
        edit.applied(),
        pytest.raises((AssertionError, InvariantViolation, ValueError, LookupError, DID_NOT_RAISE)),
    ):
        test()
