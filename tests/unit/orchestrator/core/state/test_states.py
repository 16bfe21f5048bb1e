"""The tables of the state machines, and the check of a transaction's counters."""

from __future__ import annotations

import inspect
import re
from itertools import product
from pathlib import Path

import pytest

from raytx import InvariantViolation
from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.state.driver import FinishPlan
from raytx.orchestrator.core.state.execution import Execution
from raytx.orchestrator.core.state.invariants import check_transaction
from raytx.orchestrator.core.state.states import (
    RUN_TRANSITIONS,
    STEP_TRANSITIONS,
    ExecutionState,
    Phase,
    RunEvent,
    RunState,
    StepEvent,
)
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction, Wait
from raytx.wire.records import Decided, Decision, TransactionState
from unit.orchestrator.core.coordinator_bench import opened, saga, step, stored_transaction
from unit.orchestrator.core.flows.flow_bench import FlowBench, add, take

COUNTERS = ["votes_missing", "performs_waiting", "unfinished", "unapplied"]
RETURNS = {StepEvent.CHANGE_VOTE, StepEvent.SUSPEND}


def transaction() -> Transaction:
    definition = saga(step("a"), step("mail", "a", after_commit=True))
    return opened(stored_transaction().begun, definition)


def undecided_flow() -> tuple[FlowBench, Transaction]:
    async def function(tx, _) -> None:
        await add(tx)
        await tx.gather(take(tx, name="answered"), take(tx, name="silent"))

    bench = FlowBench(function)
    bench.silent = {"silent"}
    bench.submit()
    return bench, bench.core._open.by_id[bench.id()]


@pytest.mark.parametrize("name", ["a", "mail"])
def test_every_path_through_the_phases_keeps_the_counters_right(name: str) -> None:
    paths = [[]]
    reached = set()
    while paths:
        path = paths.pop()
        txn = transaction()
        txn.run_state = RunState.RUNNING
        txn.plan = FinishPlan()
        progress = txn.steps[name]
        progress.set_timer(1)
        for event in path:
            reached.add((progress.phase, event))
            txn.move_step(progress, event)
        # Only a locking step returns to an earlier phase, and it is never a perform.
        if name == "a" or RETURNS.isdisjoint(path):
            check_transaction(txn)
        events = [one for one in StepEvent if (progress.phase, one) in STEP_TRANSITIONS]
        paths += [[*path, one] for one in events if one not in RETURNS or one not in path]
    assert reached == set(STEP_TRANSITIONS)


def test_only_a_new_vote_or_a_stall_returns_a_step_to_an_earlier_phase() -> None:
    returns = {event for (before, event), after in STEP_TRANSITIONS.items() if after <= before}
    assert returns == RETURNS


def test_a_transition_missing_from_the_table_is_refused_and_changes_nothing() -> None:
    txn = transaction()
    progress = txn.steps["a"]
    counters = [getattr(txn.counts, name) for name in COUNTERS]
    for phase, step_event in set(product(Phase, StepEvent)) - set(STEP_TRANSITIONS):
        progress.phase = phase
        with pytest.raises(InvariantViolation, match=f"step 'a' cannot .* in {phase.name}"):
            txn.move_step(progress, step_event)
        assert progress.phase == phase
        assert [getattr(txn.counts, name) for name in COUNTERS] == counters
    for state, event in set(product(RunState, RunEvent)) - set(RUN_TRANSITIONS):
        txn.run_state = state
        with pytest.raises(InvariantViolation, match=f"while it is {state.name}"):
            txn.move_run(event)
        assert txn.run_state is state


def test_a_suspended_execution_must_resume_before_it_freezes() -> None:
    stalled = transaction().steps["a"]
    first = Execution("t", 1)
    execution = first.successor(first.caution, stalled)
    with pytest.raises(InvariantViolation, match="cannot freeze while SUSPENDED"):
        execution.freeze()
    assert execution.resume() is stalled
    execution.freeze()
    assert execution.number == 2
    assert execution.restarts == 0
    assert execution.is_frozen is True
    with pytest.raises(InvariantViolation, match="cannot resume while FROZEN"):
        execution.resume()


@pytest.mark.parametrize("counter", COUNTERS)
@pytest.mark.parametrize("error", [1, -1])
def test_the_check_finds_a_wrong_counter(counter: str, error: int) -> None:
    bench, txn = undecided_flow()
    setattr(txn.counts, counter, getattr(txn.counts, counter) + error)
    with pytest.raises(InvariantViolation, match="but the steps give"):
        bench.core.check()


DECIDED = Decided("t", Decision.ABORT, 0)


@pytest.mark.parametrize(
    ("part", "changes", "says"),
    [
        (lambda txn: txn, {"decided": DECIDED, "deciding": DECIDED}, "no proposal remains"),
        (lambda txn: txn, {"state": TransactionState.COMMITTING}, "only a decision"),
        (lambda txn: txn, {"run_state": RunState.NEW}, "before Begun"),
        (lambda txn: txn, {"run_state": RunState.PARKED, "decided": DECIDED}, "is not parked"),
        (lambda txn: txn, {"run_state": RunState.PARKED}, "awaits no vote"),
        (lambda txn: txn, {"waits": {"other": Wait(0)}}, "its own steps"),
        (lambda txn: txn.steps["silent"], {"parked": True}, "every parked step"),
        (
            lambda txn: txn.steps["answered"],
            {"phase": Phase.FINISHING, "due_ms": 1},
            "only abandoned",
        ),
        (lambda txn: txn.steps["silent"], {"due_ms": NEVER_MS}, "a reason to wait"),
        (lambda txn: txn.execution, {"unvoted": 5}, "unvoted is counted"),
        (
            lambda txn: txn.execution,
            {"state": ExecutionState.FROZEN, "unsettled": {0: None}},
            "votes are final",
        ),
        (lambda txn: txn.flow, {"unanswered": 2}, "unanswered is counted"),
        (lambda txn: txn.steps["silent"].load, {"waiting": 0}, "the bulkheads count"),
        (lambda txn: txn.steps["silent"], {"awaits_outside": True}, "the bulkheads count"),
    ],
)
def test_the_check_finds_each_broken_invariant(part, changes: dict, says: str) -> None:
    bench, txn = undecided_flow()
    for name, value in changes.items():
        setattr(part(txn), name, value)
    with pytest.raises(InvariantViolation, match=says):
        bench.core.check()


CORE = Path(inspect.getfile(Transaction)).parent
STEP_FIELDS = "|".join({*StepProgress.__struct_fields__} - {"execution", "waits", "step", "result"})
OWNERS = [
    (
        r"txn\.flow\b|self\.flow\b|\.is_flow(?!,)|isinstance\([^)]*(Flow|StagedStep)\b",
        ("flows", "sagas.py", "driver.py"),
        "if txn.flow is None:",
    ),
    (
        rf"\b(?!self|txn|execution|fault)\w+\.({STEP_FIELDS})\b(, [\w.]+)* [-+|&]?= ",
        ("step_progress.py", "flows/run.py", "flows/replay.py"),
        "progress.due_ms, txn.x = 0, 1",
    ),
    (
        r"\b(txn|admitted)\.(counts\.)?\w+(, [\w.]+)* [-+|&]?= ",
        ("transaction.py",),
        "txn.ended = 1",
    ),
    (
        (
            r"\b(execution(_of\(txn\))?|theirs|ended)\.\w+(\[.*\])?"
            r"((, [\w.]+)* [-+|&]?= |\.(pop|append|clear)\()"
        ),
        ("execution.py",),
        "execution_of(txn).failed[name] = 1",
    ),
    (r"Parked\.(un)?park\(", ("parking.py",), "Parked.unpark(txn.id, step, 0)"),
]


@pytest.mark.parametrize(("pattern", "owners", "sample"), OWNERS)
def test_each_rule_stays_in_its_own_files(pattern: str, owners: tuple, sample: str) -> None:
    assert re.search(pattern, sample)
    others = [
        one for one in CORE.rglob("*.py") if not str(one.relative_to(CORE)).startswith(owners)
    ]
    lines = [line for path in others for line in path.read_text().splitlines()]
    assert [line for line in lines if re.search(pattern, line) and "flow.due_ms" not in line] == []
