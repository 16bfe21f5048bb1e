"""The audit's rules: pure functions that compare one transaction in the log with its ledger rows.

Transactions continue while the databases are being opened, so the log is read both before and after
the ledgers. A row is valid if it fits any state that the transaction had in between.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from enum import StrEnum
from functools import partial
from typing import Final, NamedTuple

import msgspec

from raytx.orchestrator.core.records import State
from raytx.orchestrator.core.saga import Step
from raytx.orchestrator.runtime.participant import StepState

ABSENT: Final = ""


class Check(StrEnum):
    """What the audit checks, the most serious first."""

    # The rows of every service agree with the decision.
    ATOMICITY = "atomicity"
    # No service acted on a decision that the log does not have.
    DURABILITY = "durability"
    # There is one row for each (transaction, step).
    EXACTLY_ONCE = "exactly_once"
    # The services' own checks, such as the sum of all balances.
    CONSERVATION = "conservation"
    # A decided transaction has its decision, and an undecided one has none.
    ONE_DECISION = "one_decision"
    # No record is missing, damaged or a second decision, and the index agrees with the records.
    TRANSACTION_LOG = "transaction_log"
    # The log has a Begun record for the transaction of every row.
    UNKNOWN_TRANSACTION = "unknown_transaction"
    # Nothing is held for a transaction that has ended or does not exist.
    ORPHAN_HOLD = "orphan_hold"
    # Each idempotency key has one transaction.
    UNIQUE_KEY = "unique_key"
    # Each row belongs to a step of its saga.
    DEFINITION = "definition"
    # Every database returns its rows in the order of ids, so that none was skipped.
    ORDER = "order"


class Violation(msgspec.Struct, frozen=True):
    """A failed check; `transaction` is "" if it concerns a whole database."""

    check: Check
    transaction: str
    text: str


class Found(NamedTuple):
    service: str
    row: StepState


class Plan:
    """The ledger rows that a transaction must have, according to its saga."""

    __slots__ = ("committed", "performs", "saga", "steps")

    def __init__(self, saga: str, steps: Sequence[Step]) -> None:
        self.saga = saga
        self.steps = {step.name: (step.service, step.operation) for step in steps}
        self.performs = frozenset(step.name for step in steps if step.after_commit)
        self.committed = {step.name: "DONE" if step.after_commit else "COMMITTED" for step in steps}


# The row states that fit a state of the transaction; `ABSENT` = no row.
_PREPARED_STEP: Final[Mapping[State, frozenset[str]]] = {
    State.PREPARING: frozenset({ABSENT, "ASKED", "PREPARED", "REFUSED"}),
    State.COMMITTING: frozenset({"PREPARED", "COMMITTED"}),
    State.COMMITTED: frozenset({"COMMITTED"}),
    State.ABORTING: frozenset({ABSENT, "ASKED", "PREPARED", "REFUSED", "ROLLED_BACK"}),
    State.ABORTED: frozenset({ABSENT, "REFUSED", "ROLLED_BACK"}),
}
_PERFORMED_STEP: Final[Mapping[State, frozenset[str]]] = {
    State.PREPARING: frozenset({ABSENT}),
    State.COMMITTING: frozenset({ABSENT, "DONE"}),
    State.COMMITTED: frozenset({"DONE"}),
    State.ABORTING: frozenset({ABSENT}),
    State.ABORTED: frozenset({ABSENT}),
}
# The states that a transaction has had, the present one included.
_PATHS: Final[Mapping[State, tuple[State, ...]]] = {
    State.PREPARING: (State.PREPARING,),
    State.COMMITTING: (State.PREPARING, State.COMMITTING),
    State.COMMITTED: (State.PREPARING, State.COMMITTING, State.COMMITTED),
    State.ABORTING: (State.PREPARING, State.ABORTING),
    State.ABORTED: (State.PREPARING, State.ABORTING, State.ABORTED),
}
_ENDED: Final = frozenset({State.COMMITTED, State.ABORTED})
# The state of an ended transaction before every service had acknowledged.
_UNFINISHED: Final = {State.COMMITTED: State.COMMITTING, State.ABORTED: State.ABORTING}
# ASKED means that an external call may have reserved something.
_HELD_ROWS: Final = frozenset({"PREPARED", "ASKED"})
_DECIDED_ROWS: Final = frozenset({"COMMITTED", "ROLLED_BACK", "DONE"})


class Verdict(NamedTuple):
    """A transaction's violations; `moved` means that a row fits only an earlier state."""

    violations: Sequence[Violation]
    moved: bool = False


_CLEAN: Final = Verdict(())


def judge(
    transaction: str,
    state: State,
    plan: Plan | None,
    rows: Sequence[Found],
    *,
    earlier: Callable[[], State | None],
    purged: bool,
    resolved: Collection[str] = (),
) -> Verdict:
    """Judge a transaction that is in the log.

    Args:
        plan: None if the app lacks the saga's version; missing rows then go unnoticed.
        earlier: returns the state before the ledgers were opened, or None if the transaction had
            not begun. It is called only if the current state does not explain the rows.
        purged: whether the transaction is older than the watermark, so its rows may be gone.
        resolved: steps that an operator has resolved. Their services may still lag behind, but a
            row that contradicts the decision remains a violation.
    """
    by_step = {found.row.step: found for found in rows}
    observed = {step: found.row.state for step, found in by_step.items()}
    extra = list(_check_definition(transaction, plan, rows)) if rows else []
    if state is State.COMMITTED and plan is not None and observed == plan.committed and not extra:
        return _CLEAN
    fits = partial(_fits, plan=plan, observed=observed, purged=purged)
    steps = {**plan.steps, **by_step} if plan else by_step
    suspects = [step for step in steps if not fits(step, state)]
    if not suspects:
        return Verdict(extra)
    between = states_between(earlier(), state)
    lagging = (*between, _UNFINISHED.get(state, state))
    wrong = [
        step
        for step in suspects
        if not any(fits(step, one) for one in (lagging if step in resolved else between))
    ]
    moved = len(wrong) < len([step for step in suspects if step not in resolved])
    return Verdict(
        [*extra, *(_mismatch(transaction, state, step, by_step.get(step), plan) for step in wrong)],
        moved,
    )


def judge_unknown(transaction: str, rows: Sequence[Found], *, purged: bool) -> list[Violation]:
    """Judge the rows of a transaction that is not in the log.

    If it is older than the watermark (`purged`), the log may have deleted it. The log never deletes
    a transaction for which a service still holds something.
    """
    violations = []
    missing = "but the log has no such transaction"
    for service, row in rows:
        if row.state in _HELD_ROWS:
            text = f"{service} holds {row.operation!r} for step {row.step!r}, {missing}"
            violations.append(Violation(Check.ORPHAN_HOLD, transaction, text))
        elif not purged:
            text = f"{service} has step {row.step!r} as {row.state}, {missing}"
            violations.append(Violation(Check.UNKNOWN_TRANSACTION, transaction, text))
    return violations


def states_between(earlier: State | None, now: State) -> tuple[State, ...]:
    """Return the states from `earlier` (None: not begun) to `now`, both included."""
    path = _PATHS[now]
    return path[path.index(earlier) :] if earlier in path else path if earlier is None else (now,)


def _fits(
    step: str, state: State, plan: Plan | None, observed: Mapping[str, str], *, purged: bool
) -> bool:
    row_state = observed.get(step, ABSENT)
    if row_state == ABSENT and purged:
        return True
    performs = (
        row_state == "DONE" if plan is None or step not in plan.steps else step in plan.performs
    )
    return row_state in (_PERFORMED_STEP if performs else _PREPARED_STEP)[state]


def _mismatch(
    transaction: str, state: State, step: str, found: Found | None, plan: Plan | None
) -> Violation:
    service = found.service if found else plan.steps[step][0] if plan else "?"
    row_state = found.row.state if found else ABSENT
    text = (
        f"step {step!r} at {service} {f'is {row_state}' if row_state else 'has no row'}, "
        f"but the transaction is {state.name}"
    )
    if row_state in _HELD_ROWS and state in _ENDED:
        return Violation(Check.ORPHAN_HOLD, transaction, f"{text}: its hold will never be released")
    if row_state in _DECIDED_ROWS and state is State.PREPARING:
        return Violation(
            Check.DURABILITY, transaction, f"{text}: it acted on a decision that is not stored"
        )
    return Violation(Check.ATOMICITY, transaction, text)


def _check_definition(
    transaction: str, plan: Plan | None, rows: Sequence[Found]
) -> Iterator[Violation]:
    """Find steps with two rows, and rows that belong to no step of the saga."""
    seen: dict[str, str] = {}
    for service, row in rows:
        if row.step in seen:
            text = f"step {row.step!r} has two rows, at {seen[row.step]} and at {service}"
            yield Violation(Check.EXACTLY_ONCE, transaction, text)
        seen[row.step] = service
        if plan is None or plan.steps.get(row.step) == (service, row.operation):
            continue
        expected = plan.steps.get(row.step)
        correct = (
            f"but saga {plan.saga!r} has no such step"
            if expected is None
            else f"not {expected[1]!r} at {expected[0]}"
        )
        text = f"step {row.step!r} ran {row.operation!r} at {service}, {correct}"
        yield Violation(Check.DEFINITION, transaction, text)
