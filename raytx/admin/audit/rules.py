"""The audit's rules, as pure functions that compare a logged transaction with its ledger rows.

Transactions continue while the databases are being opened, so the log is read both before and after
the ledgers. A row is valid if it fits any state that the transaction had between the two readings.

After a `SerializableService` is changed back to a `Service`, these rules may wrongly report steps
that were rolled back before the change, until their ledger rows expire.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from enum import Enum, StrEnum, auto
from heapq import merge
from typing import Final, NamedTuple

import msgspec

from raytx.actors.runtime.steps.ledger import Row
from raytx.actors.runtime.stored_state.store import decode_lock
from raytx.application.app import App
from raytx.application.participant import LedgerReader, LedgerRow, StepState
from raytx.definitions.definition import Definition, Step
from raytx.definitions.flow import Flow
from raytx.definitions.replaced_steps import abandoned_steps, as_replaced
from raytx.orchestrator.core.flows.progress import logged_answers
from raytx.storage.vote_rows import StoredVotes
from raytx.wire.records import (
    Decision,
    FlowEnd,
    FlowRecords,
    LoggedStep,
    StoredTransaction,
    TransactionState,
)
from raytx.wire.step_names import StepKind

ABSENT: Final = ""
# The state reported for a lock row, which a serializable service has instead of a PREPARED row.
LOCKED: Final = "LOCKED"


class Check(StrEnum):
    """The audit's checks, with the most serious first."""

    # The rows of every service agree with the decision.
    ATOMICITY = "atomicity"
    # No service acted on a decision that the log does not have.
    DURABILITY = "durability"
    # There is one row for each (transaction, step).
    EXACTLY_ONCE = "exactly_once"
    # Each start or signal of a committed flow took effect once, and those of other flows did not.
    STARTS = "starts"
    # The services' own checks, such as the sum of all balances.
    CONSERVATION = "conservation"
    # A transaction has a decision if and only if its state says that it is decided.
    ONE_DECISION = "one_decision"
    # No record is missing or damaged, no transaction has two decisions, and the index agrees with
    # the records.
    TRANSACTION_LOG = "transaction_log"
    # The log has a Begun record for the transaction of every row.
    UNKNOWN_TRANSACTION = "unknown_transaction"
    # No hold or lock remains for a transaction that has ended or does not exist.
    ORPHAN_HOLD = "orphan_hold"
    # Each idempotency key has one transaction.
    UNIQUE_KEY = "unique_key"
    # Each row belongs to a step of its saga.
    DEFINITION = "definition"
    # Every database returns its rows in id order, so the audit has not skipped any.
    ORDER = "order"


class Violation(msgspec.Struct, frozen=True):
    """A failed check. `transaction` is "" if the violation concerns a whole database."""

    check: Check
    transaction: str
    text: str


class _LockState(StepState, frozen=True):
    execution: int
    is_held: bool = False


class Found(NamedTuple):
    service: str
    row: StepState


class Role(Enum):
    """A step's role in the protocol, which determines the ledger rows that it may have."""

    PREPARED = auto()
    # A flow's step whose yes vote is in the log. The step's hold must therefore exist.
    HELD = auto()
    # A flow's step that is rolled back whatever the decision is.
    ABANDONED = auto()
    # An abandoned step that is recorded in a stage. Such a step may be rolled back before the
    # decision.
    ABANDONED_EARLY = auto()
    AFTER_COMMIT = auto()
    AFTER_ABORT = auto()
    # An after-abort step that was added or removed while its flow was open.
    MAYBE_AFTER_ABORT = auto()


class Planned(NamedTuple):
    service: str
    operation: str
    role: Role


class ExpectedRows:
    """The ledger rows that a transaction must have.

    `serializable` lists the names of the serializable services.
    """

    __slots__ = ("committed", "flow", "is_flow", "serializable", "steps")

    def __init__(
        self,
        flow: str,
        steps: Sequence[Step] | Mapping[str, Planned],
        serializable: Collection[str] = (),
    ) -> None:
        self.flow = flow
        self.serializable = serializable
        self.is_flow = isinstance(steps, Mapping)
        self.steps = (
            steps if isinstance(steps, Mapping) else {step.name: _planned(step) for step in steps}
        )
        # The rows that a committed transaction normally has.
        self.committed = {
            (service, name, operation, "DONE" if role is Role.AFTER_COMMIT else "COMMITTED")
            for name, (service, operation, role) in self.steps.items()
            if ABSENT not in _ROWS[role][TransactionState.COMMITTED]
        }


_NO_ROW: Final = frozenset({ABSENT})
_NO_HOLD: Final = _NO_ROW | {"REFUSED", "ROLLED_BACK"}
_UNDECIDED: Final = _NO_ROW | {"ASKED", "PREPARED", LOCKED, "REFUSED"}
_UNDOING: Final = _UNDECIDED | _NO_HOLD
_DONE: Final = frozenset({"DONE"})
_NEVER: Final = dict.fromkeys(TransactionState, _NO_ROW)
_PREPARED_STEP: Final = {
    TransactionState.PREPARING: _UNDECIDED,
    TransactionState.COMMITTING: frozenset({"PREPARED", LOCKED, "COMMITTED"}),
    TransactionState.COMMITTED: frozenset({"COMMITTED"}),
    TransactionState.ABORTING: _UNDOING,
    TransactionState.ABORTED: _NO_HOLD,
}
# The row states that fit each state of the transaction.
_ROWS: Final[Mapping[Role, Mapping[TransactionState, frozenset[str]]]] = {
    Role.PREPARED: _PREPARED_STEP,
    Role.HELD: {
        **_PREPARED_STEP,
        TransactionState.PREPARING: frozenset({"PREPARED", LOCKED}),
        # A row of a sleeping flow that was cancelled may be missing. Before the flow wakes, an
        # inquiry can roll the row back, and a purge can then delete the row.
        TransactionState.ABORTING: _NO_ROW | {"PREPARED", LOCKED, "ROLLED_BACK"},
        TransactionState.ABORTED: frozenset({"ROLLED_BACK"}),
    },
    Role.ABANDONED: {
        **_PREPARED_STEP,
        TransactionState.COMMITTING: _UNDOING,
        TransactionState.COMMITTED: _NO_HOLD,
    },
    Role.ABANDONED_EARLY: {
        **dict.fromkeys(TransactionState, _UNDOING),
        TransactionState.COMMITTED: _NO_HOLD,
        TransactionState.ABORTED: _NO_HOLD,
    },
    Role.AFTER_COMMIT: {
        **_NEVER,
        TransactionState.COMMITTING: _NO_ROW | _DONE,
        TransactionState.COMMITTED: _DONE,
    },
    Role.AFTER_ABORT: {
        **_NEVER,
        TransactionState.ABORTING: _NO_ROW | _DONE,
        TransactionState.ABORTED: _DONE,
    },
    Role.MAYBE_AFTER_ABORT: {
        **_NEVER,
        TransactionState.ABORTING: _NO_ROW | _DONE,
        TransactionState.ABORTED: _NO_ROW | _DONE,
    },
}
# For each state, all states that a transaction has passed through, including that state.
_PATHS: Final[Mapping[TransactionState, tuple[TransactionState, ...]]] = {
    TransactionState.PREPARING: (TransactionState.PREPARING,),
    TransactionState.COMMITTING: (TransactionState.PREPARING, TransactionState.COMMITTING),
    TransactionState.COMMITTED: (
        TransactionState.PREPARING,
        TransactionState.COMMITTING,
        TransactionState.COMMITTED,
    ),
    TransactionState.ABORTING: (TransactionState.PREPARING, TransactionState.ABORTING),
    TransactionState.ABORTED: (
        TransactionState.PREPARING,
        TransactionState.ABORTING,
        TransactionState.ABORTED,
    ),
}
_ENDED: Final = frozenset({TransactionState.COMMITTED, TransactionState.ABORTED})
# For each final state, the state that precedes it until every service has acknowledged the
# decision.
_UNFINISHED: Final = {
    TransactionState.COMMITTED: TransactionState.COMMITTING,
    TransactionState.ABORTED: TransactionState.ABORTING,
}
# ASKED means that an external call may have reserved something.
_HELD_ROWS: Final = frozenset({"PREPARED", "ASKED", LOCKED})
_DECIDED_ROWS: Final = frozenset({"COMMITTED", "ROLLED_BACK", "DONE"})


class Verdict(NamedTuple):
    violations: Sequence[Violation]
    # Whether a row fits only an earlier state of the transaction.
    moved: bool = False
    # The number of lock rows that belong to an ended transaction, and that an inquiry may still
    # remove.
    stale_locks: int = 0


_CLEAN: Final = Verdict(())


def rows_of(service: str, reader: LedgerReader) -> Iterator[Found]:
    rows = (Found(service, row) for row in reader.states())
    locks = [
        _locked(service, lock.row, lock.execution, is_held=lock.is_held) for lock in reader.locks()
    ]
    return merge(rows, locks, key=lambda found: found.row.transaction) if locks else rows


def with_votes(rows: Sequence[Found], votes: StoredVotes) -> list[Found]:
    """Add the log's carried votes as lock rows, for the steps that have no ledger row yet."""
    applied = {(service, row.step) for service, row in rows if row.state != LOCKED}
    locks = (
        (carried.service, decode_lock(row)) for carried in votes.entries for row in carried.rows
    )
    carried = [_locked(service, lock.row, lock.execution) for service, lock in locks]
    return [*rows, *(match for match in carried if (match.service, match.row.step) not in applied)]


def _locked(service: str, row: Row | LedgerRow, execution: int, *, is_held: bool = False) -> Found:
    state = _LockState(row.transaction, row.step, row.operation, LOCKED, execution, is_held)
    return Found(service, state)


def plan_of(
    app: App, stored: StoredTransaction, voted: FlowRecords | None = None
) -> ExpectedRows | None:
    """Return a transaction's plan, or None if the app lacks the transaction's flow version.

    A flow's plan comes from its records. If the ledgers were opened before the records were read,
    `voted` must be the records from before the ledgers were opened. Only the votes in those records
    are certain to have rows.
    """
    begun = stored.begun
    serializable = app.serializable
    flow = next(
        (flow for flow in app.flows if (flow.name, flow.version) == (begun.flow, begun.version)),
        None,
    )
    if stored.flow is None:
        is_defined = flow is not None and not isinstance(flow, Flow)
        return _saga_plan(flow, stored, serializable) if flow and is_defined else None
    steps = _flow_steps(stored, stored.flow, voted or stored.flow)
    for step in stored.direct_steps:
        # A barrier stands for the step, unless a test has given its service a fake.
        if not (isinstance(flow, Flow) and step.service in flow.faked_services):
            steps.pop(step.name, None)
    deployed = (
        {step.name: _planned(step) for step in flow.steps} if isinstance(flow, Flow) else None
    )
    logged = _logged(begun.after_abort, Role.AFTER_ABORT)
    for name, planned in (logged | (deployed or {})).items():
        is_certain = name in logged and (deployed is None or name in deployed)
        steps.setdefault(
            name, planned if is_certain else planned._replace(role=Role.MAYBE_AFTER_ABORT)
        )
    return ExpectedRows(begun.flow, steps, serializable)


def _saga_plan(
    saga: Definition, stored: StoredTransaction, serializable: Collection[str]
) -> ExpectedRows:
    plan = ExpectedRows(saga.name, as_replaced(saga, stored.replacements).steps, serializable)
    plan.steps = {**plan.steps} | {
        step.name: Planned(step.service, step.operation, Role.ABANDONED_EARLY)
        for step in abandoned_steps(saga, stored.replacements)
    }
    return plan


def is_named(found: Found, plan: ExpectedRows | None) -> bool:
    """Return whether a plan has a row's step. Only such rows count at a removed service.

    The flow may have been edited when the service was removed, and no actor is left to clean up
    that service's orphaned lock rows.
    """
    planned = plan.steps.get(found.row.step) if plan else None
    return planned is not None and planned.service == found.service and found.row.state != LOCKED


def judge(
    transaction: str,
    state: TransactionState,
    plan: ExpectedRows | None,
    rows: Sequence[Found],
    *,
    earlier: Callable[[], TransactionState | None],
    purged: bool,
    resolved: Collection[str] = (),
    execution: int = 0,
    at_rest: bool = True,
) -> Verdict:
    """Judge a transaction that is in the log.

    Args:
        plan: the rows to expect, or None if the app lacks the flow's version. Without a plan,
            missing rows go unnoticed.
        earlier: a function that returns the transaction's state from before the ledgers were
            opened, or None if the transaction had not begun. The function is called only if the
            current state does not explain the rows.
        purged: whether the transaction is older than the watermark, so its rows may be gone.
        resolved: steps that an operator has resolved. The ledger rows of these steps may still lag
            behind, but a row that contradicts the decision remains a violation.
        execution: the execution that the decision refers to, if any.
        at_rest: whether inquiries have had enough time to remove leftover lock rows. Such rows
            belong to executions that the shard no longer knew about when the transaction ended.
    """
    if (
        state is TransactionState.COMMITTED
        and plan is not None
        and len(rows) == len(plan.committed)
    ):
        observed = {(match[0], match[1].step, match[1].operation, match[1].state) for match in rows}
        if observed == plan.committed:
            return _CLEAN
    execution = execution if TransactionState.COMMITTING in _PATHS[state] else 0
    own = [found for found in rows if not _is_superseded(found, plan, execution)]
    violations = list(_check_definition(transaction, plan, rows, own))
    suspects = [
        case
        for case in _cases(state, plan, rows, own)
        if not case.fits(state) and not (purged and case.row_state == ABSENT)
    ]
    if not suspects:
        return Verdict(violations)
    between = states_between(earlier(), state)
    moved = False
    stale_locks = 0
    for case in suspects:
        if any(map(case.fits, between)):
            moved = moved or case.step not in resolved
        elif case.step in resolved and case.fits(_UNFINISHED.get(state, state)):
            continue
        elif not at_rest and case.may_await_inquiry(state):
            stale_locks += 1
        else:
            violations.append(case.violation(transaction, state))
    return Verdict(violations, moved, stale_locks)


def judge_unknown(transaction: str, rows: Sequence[Found], *, purged: bool) -> list[Violation]:
    """Judge the rows of a transaction that is not in the log.

    If the transaction is older than the watermark (`purged`), it may have been deleted from the
    log. However, the log never deletes a transaction for which a service still holds something.
    """
    violations = []
    missing = "but the log has no such transaction"
    for service, row in rows:
        if row.state in _HELD_ROWS:
            held = "locks" if row.state == LOCKED else repr(row.operation)
            text = f"{service} holds {held} for step {row.step!r}, {missing}"
            violations.append(Violation(Check.ORPHAN_HOLD, transaction, text))
        elif not purged:
            text = f"{service} has step {row.step!r} as {row.state}, {missing}"
            violations.append(Violation(Check.UNKNOWN_TRANSACTION, transaction, text))
    return violations


def states_between(
    earlier: TransactionState | None, now: TransactionState
) -> tuple[TransactionState, ...]:
    """Return the states that a transaction had from `earlier` to `now`, both included.

    `earlier` is None if the transaction had not begun.
    """
    path = _PATHS[now]
    if earlier in path:
        return path[path.index(earlier) :]
    return path if earlier is None else (now,)


class _Case(NamedTuple):
    step: str
    service: str
    role: Role
    row_state: str

    def fits(self, state: TransactionState) -> bool:
        return self.row_state in _ROWS[self.role][state]

    def may_await_inquiry(self, state: TransactionState) -> bool:
        """Return whether this may be an orphaned lock row that an inquiry will remove.

        A late prepare or a shard crash can leave such a row behind.
        """
        is_undone = state is TransactionState.ABORTED or self.role is Role.ABANDONED
        return self.row_state == LOCKED and is_undone

    def violation(self, transaction: str, state: TransactionState) -> Violation:
        has = {ABSENT: "has no row", LOCKED: "has a lock row"}.get(
            self.row_state, f"is {self.row_state}"
        )
        text = f"step {self.step!r} at {self.service} {has}, but the transaction is {state.name}"
        if (
            self.role in (Role.ABANDONED, Role.ABANDONED_EARLY)
            and TransactionState.COMMITTING in _PATHS[state]
        ):
            text += " without this step"
        elif self.role is Role.HELD:
            text += " and the log has this step's yes vote"
        if self.row_state in _HELD_ROWS and state in _ENDED:
            effect = (
                "its keys stay locked"
                if self.row_state == LOCKED
                else "its hold will never be released"
            )
            return Violation(Check.ORPHAN_HOLD, transaction, f"{text}: {effect}")
        if self.row_state in _DECIDED_ROWS and state is TransactionState.PREPARING:
            text += ": it acted on a decision that is not in the log"
            return Violation(Check.DURABILITY, transaction, text)
        return Violation(Check.ATOMICITY, transaction, text)


def _cases(
    state: TransactionState, plan: ExpectedRows | None, rows: Sequence[Found], own: Sequence[Found]
) -> Iterator[_Case]:
    planned = plan.steps if plan else {}
    by_step = {found.row.step: found for found in own}
    performed = (
        Role.AFTER_ABORT if TransactionState.ABORTING in _PATHS[state] else Role.AFTER_COMMIT
    )
    for step in {**planned, **by_step}:
        found = by_step.get(step)
        row_state = found.row.state if found else ABSENT
        guessed = performed if row_state == "DONE" else Role.PREPARED
        role = planned[step].role if step in planned else guessed
        yield _Case(step, (found or planned[step]).service, role, row_state)
    if len(own) < len(rows):
        for service, row in sorted(
            set(rows) - set(own), key=lambda entry: (entry.service, entry.row.step)
        ):
            yield _Case(row.step, service, Role.ABANDONED, row.state)


def _is_superseded(found: Found, plan: ExpectedRows | None, execution: int) -> bool:
    """Return whether a row belongs to an execution that the log does not describe.

    A flow's locking steps are logged only when their part ends, and may differ between executions.
    """
    service, row = found
    if isinstance(row, _LockState) and row.is_held:
        return False
    if isinstance(row, _LockState) and execution not in (0, row.execution):
        return True
    if plan is None or not plan.is_flow or service not in plan.serializable:
        return False
    return plan.steps.get(row.step, ())[:2] != (service, row.operation)


def _check_definition(
    transaction: str, plan: ExpectedRows | None, rows: Sequence[Found], own: Sequence[Found]
) -> Iterator[Violation]:
    locked = {(service, row.step) for service, row in rows if row.state == LOCKED}
    for service, row in rows:
        if row.state != LOCKED and (service, row.step) in locked:
            text = f"step {row.step!r} at {service} is {row.state}, but also has a lock row"
            yield Violation(Check.EXACTLY_ONCE, transaction, text)
        is_locking = row.state == LOCKED
        if plan and row.state in _HELD_ROWS and is_locking != (service in plan.serializable):
            has, kind = ("has a lock row", "not ") if is_locking else (f"is {row.state}", "")
            text = f"step {row.step!r} at {service} {has}, but the service is {kind}serializable"
            yield Violation(Check.DEFINITION, transaction, text)
    seen: dict[str, str] = {}
    for service, row in own:
        if row.step in seen and (service, row.step) not in locked:
            text = f"step {row.step!r} has two rows, at {seen[row.step]} and at {service}"
            yield Violation(Check.EXACTLY_ONCE, transaction, text)
        seen[row.step] = service
        expected = plan.steps.get(row.step) if plan else None
        if plan is None or (expected and expected[:2] == (service, row.operation)):
            continue
        source = "the log has" if plan.is_flow else f"saga {plan.flow!r} has"
        correct = (
            f"not {expected.operation!r} at {expected.service}"
            if expected
            else f"but {source} no such step"
        )
        text = f"step {row.step!r} ran {row.operation!r} at {service}, {correct}"
        yield Violation(Check.DEFINITION, transaction, text)


def _planned(step: Step) -> Planned:
    role = Role.AFTER_COMMIT if step.after_commit else Role.PREPARED
    return Planned(step.service, step.operation, Role.AFTER_ABORT if step.after_abort else role)


def _logged(steps: Sequence[LoggedStep], role: Role) -> dict[str, Planned]:
    return {step.name: Planned(step.service, step.operation, role) for step in steps}


def _flow_steps(
    stored: StoredTransaction, records: FlowRecords, voted: FlowRecords
) -> dict[str, Planned]:
    decided = stored.decided
    end = (decided and decided.flow) or FlowEnd()
    held = [answered.step for part in records.parts for answered in part.steps]
    staged = [step for stage in records.stages for step in stage.steps]
    steps = _logged([*staged, *held, *end.locking], Role.PREPARED)
    commits = set((decided and decided.commits) or ())
    if decided and decided.decision is Decision.COMMIT:
        roles = dict.fromkeys(steps.keys() - commits, Role.ABANDONED)
        if sealed := decided.sealed:
            # A receipt stands for these steps; see `receipts`.
            steps = {
                name: planned for name, planned in steps.items() if planned.service not in sealed
            }
        # Starts and signals have no ledger rows; see `sends`.
        performs = [step for step in end.performs if step.kind is not StepKind.SEND]
        steps |= _logged(performs, Role.AFTER_COMMIT)
    else:
        answers = logged_answers(voted)
        roles = {answer.step: Role.HELD for answer in answers if not answer.code}
    roles |= dict.fromkeys(records.abandoned().keys() - commits, Role.ABANDONED_EARLY)
    return {
        name: planned._replace(role=roles.get(name, planned.role))
        for name, planned in steps.items()
    }
