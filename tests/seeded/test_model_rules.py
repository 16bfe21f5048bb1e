"""Every rule of locks, snapshots and flows has a seeded bug; directed tests catch the rare ones."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from inspect import signature
from pathlib import Path
from typing import Any

import pytest

from conformance import test_flows
from conformance.engines import MemoryEngine
from conformance.flow_log import FlowLog
from seeded.bugs import BUGS
from seeded.bugs_of_chains import CHAINS
from seeded.bugs_of_models import BY_TEST
from seeded.patching import Bug
from unit.actors import test_chains
from unit.orchestrator.core import test_chained_transactions, test_executions
from unit.orchestrator.core.flows import (
    test_abandoned_steps,
    test_flow_run,
    test_flow_stages,
    test_sleepers,
)
from unit.orchestrator.transaction_log import test_exempt_list

ISOLATION_RULES = {
    "read_locks": "a step locks the keys that it reads",
    "key_set": "a scan locks its range",
    "refusal_waits": "a refusal counts only if its reads were not locked",
    "rebuild": "a service restores its locks from their rows",
    "own_round": "a step sees the buffered writes of its own execution only",
    "together": "a commit applies all rows of its transaction, in order",
    "give_way": "a wounded transaction restarts if it waits",
    "wound_again": "a service repeats its wounds",
    "frozen": "locks stay once the decision has been sent to the log",
    "vote_round": "a vote of an earlier execution is ignored",
    "prepare_round": "a prepare of an earlier execution does not run",
    "rollback_round": "a rollback does not affect later executions",
    "commit_round": "a commit applies only the decided execution",
    "epoch_round": "an execution's number contains the shard's epoch",
    "inquiry": "inquiries remove orphaned lock rows",
    "fate_by_round": "a lock row has the fate of its execution, not of its step",
    "idle_releases": "a parked transaction releases its locks",
    "failure_aborts": "a flow cannot catch the refusal of a locking step",
    "rerun_checked": "a logged stage after the locks must be the same when they run again",
    "outcome_applied": "an outcome waits for its commits and rollbacks",
    "cut_commits": "a snapshot includes decided commits that are not applied yet",
    "cut_steps": "a snapshot commits only the steps that the decision names",
    "cut_rollbacks": "a snapshot rolls back every other hold",
    "cut_journal": "a snapshot undoes the changes after its position",
    "cut_floor": "a service refuses a position that its undo log does not reach",
}
CHAIN_RULES = {
    "after_readers": "a write follows the readers since the last writer",
    "ranges": "an insert conflicts with the scans whose range contains it",
    "older_only": "an entry follows only older ones",
    "same_shard": "a chain belongs to one shard",
    "slices": "shards take turns at a key with whole chains",
    "alone": "a transaction that runs alone is in no chain",
    "consent": "a wound alone voids nothing",
    "rerun": "dropping an entry voids the entries behind it",
    "new_ticket": "a voided entry gets a new ticket",
    "keep_behind_reader": "the rollback of an entry without writes voids nothing",
    "back_off": "an entry that keeps running again joins shorter chains",
    "rebuild_chains": "a service restores its chains from their rows",
    "apply_in_order": "a commit is applied after the entries ahead of it",
    "snapshot_order": "a snapshot applies decided rows in the order of their chain",
    "refusal_row": "a refusal keeps its read locks",
    "doubt": "a failure on pending writes is not an error",
    "vote_ticket": "a vote under an older ticket is ignored",
    "conditions": "a transaction concludes only when its conditions are met",
    "abort_passes": "an abort passes only the entries without writes",
    "log_guard": "the log stores a decision only after those that it relies on",
    "clean_refusal": "a refusal counts only when its conditions are met",
    "replay": "a changed result replays the builders or the function",
    "clean_call": "a compensating step rests only on durable decisions",
    "clean_abort": "a timeout or cancel stores no result that is not final",
    "give_way_behind": "a wounded transaction gives way if its conditions lead to a waiter",
    "give_way_stalled": "a stalled transaction gives way whatever its age",
    "frozen_call": "a transaction never gives way after a step that rests on its locks",
    "remind": "a prepare is repeated while its vote has unmet conditions",
}
FLOW_RULES = {
    "log_first": "a stage is durable before its prepares are sent",
    "answers_logged": "a replay takes the answers from the log",
    "replay_checked": "a replayed stage must equal the logged one",
    "round_numbered": "a repeated stage is stored once",
    "no_round_after_decision": "the log refuses a stage after the decision",
    "gather_gives_up": "a gather that raises abandons all its steps",
    "rollback_the_rest": "a COMMIT rolls back every step that it does not name",
    "abandoned_first": "a step is rolled back early only if a durable stage has abandoned it",
    "abandoned_for_good": "a replay must abandon every step that the log has abandoned",
    "rollback_first": "a later step at the same service follows the rollback of a hold",
    "abandoned_asleep": "an inquiry rolls back a step that a sleeper has abandoned",
    "late_by_clock": "an event after the timeout is late, even if the flow has not woken yet",
    "fate_by_step": "an inquiry gets the fate of its own step",
    "load_never_resumes": "a lookup does not resume a flow",
    "woken_repeatable": "a repeated wake returns the transaction again",
    "woken_names_round": "a wake ends only the wait that it names",
    "early_event_wakes": "a wait is due at once if its event has arrived",
    "decision_wakes": "a decision makes a sleeper due",
    "first_event_wins": "a second body for an event is a conflict",
    "timeout_closes": "an event is refused after its wait has timed out",
    "wait_reopens": "a later wait accepts that event again",
    "sleepers_let_go": "a sleeper neither holds back the watermark nor is exempt from it",
    "woken_exempt": "a woken flow is exempt from the watermark",
    "list_only_grows": "the exempt list never shrinks under one watermark",
    "rise_at_opening": "the exempt list does not shrink when the log restarts either",
    "asleep_answer": "a service stops asking about a sleeper's holds",
    "log_fence": "the log refuses a stale epoch",
}
# Sagas need these rules too, so their bugs are listed with the commit protocol's bugs.
SHARED_RULES = {"log_fence": "no epoch check at the log"}
DIRECTED = (*BY_TEST, *CHAINS)
MODULES = (
    test_chained_transactions,
    test_chains,
    test_abandoned_steps,
    test_executions,
    test_flow_run,
    test_flow_stages,
    test_sleepers,
    test_flows,
    test_exempt_list,
)


def cases_of(test: Callable[..., None]) -> list[dict[str, Any]]:
    """The arguments of each run of a test, which has at most one `parametrize` mark."""
    for mark in getattr(test, "pytestmark", ()):
        names, rows = mark.args
        if isinstance(names, str):
            return [{names: row} for row in rows]
        return [dict(zip(names, row, strict=True)) for row in rows]
    return [{}]


def run_directed(name: str, directory: Path) -> None:
    (test,) = (getattr(module, name) for module in MODULES if hasattr(module, name))
    for number, case in enumerate(cases_of(test)):
        engine, path = MemoryEngine(), directory / str(number)
        path.mkdir(parents=True)
        log = FlowLog(lambda _, engine=engine: engine.open_log())
        log.engine = engine
        given = {"log": log, "tmp_path": path, **case}
        with closing(engine):
            test(**{name: given[name] for name in signature(test).parameters})


@pytest.mark.parametrize("bug", DIRECTED, ids=lambda bug: bug.name)
def test_a_directed_test_catches_the_bug(bug: Bug, tmp_path: Path) -> None:
    run_directed(bug.workload, tmp_path / "unchanged")
    # A result of the wrong type lacks the attribute that the test compares
    with bug.applied(), pytest.raises((AssertionError, AttributeError)) as caught:
        run_directed(bug.workload, tmp_path / "changed")
    # An error inside the product would only show that the edit itself is broken.
    assert caught.traceback[-1].name == bug.workload


def test_every_rule_has_a_seeded_bug() -> None:
    assert (len(ISOLATION_RULES), len(FLOW_RULES)) == (25, 27)
    seeded = {bug.breaks.removeprefix("breaks the rule ") for bug in (*BUGS, *DIRECTED)}
    names = {bug.name for bug in BUGS}
    seeded |= {rule for rule, name in SHARED_RULES.items() if name in names}
    assert {*ISOLATION_RULES, *CHAIN_RULES, *FLOW_RULES} - seeded == set()
