"""The audit accepts every snapshot of a correct run, and detects any changed row afterwards."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from hypothesis import given
from hypothesis import strategies as st

from raytx.admin.audit.rules import ExpectedRows, Found, Verdict, judge
from raytx.application.participant import StepState
from raytx.definitions.definition import Step
from raytx.wire.ids import make_id
from raytx.wire.records import TransactionState

if TYPE_CHECKING:
    from collections.abc import Mapping

ID = make_id(1_700_000_000_000, 1, 1, 1)
STEPS = {"hold": "stock", "charge": "bank", "ship": "depot"}
PLAN = ExpectedRows(
    "buy",
    [
        *(
            Step(name=name, service=service, request=dict, compensation="undo")
            for name, service in STEPS.items()
        ),
        Step(name="tell", service="mail", request=dict, after_commit=True),
    ],
)
ROW_STATES = ["", "PREPARED", "REFUSED", "COMMITTED", "ROLLED_BACK", "DONE"]


@dataclass
class World:
    """The stored data at one moment."""

    log: TransactionState | None = None
    rows: dict[str, str] = field(default_factory=dict)


class Run:
    """The successive stored states of one transaction, starting before it begins."""

    def __init__(self) -> None:
        self.instants = [World()]

    def log(self, state: TransactionState) -> None:
        self.instants.append(World(state, dict(self.instants[-1].rows)))

    def row(self, step: str, state: str) -> None:
        last = self.instants[-1]
        self.instants.append(World(last.log, {**last.rows, step: state}))

    def rows(self, states: Mapping[str, str]) -> None:
        for step, state in states.items():
            self.row(step, state)


@st.composite
def lawful_runs(draw: st.DrawFn) -> list[World]:
    """Generate the stored states that one transaction passes through in a valid run."""
    run = Run()
    run.log(TransactionState.PREPARING)
    if draw(st.booleans()):
        run.rows(dict.fromkeys(draw(st.permutations(list(STEPS))), "PREPARED"))
        run.log(TransactionState.COMMITTING)
        run.rows(
            {
                step: "DONE" if step == "tell" else "COMMITTED"
                for step in draw(st.permutations([*STEPS, "tell"]))
            }
        )
        run.log(TransactionState.COMMITTED)
        return run.instants
    sent = draw(st.lists(st.sampled_from(sorted(STEPS)), unique=True))
    votes = {step: draw(st.sampled_from(["PREPARED", "REFUSED", "lost"])) for step in sent}
    late = {step for step, vote in votes.items() if vote == "PREPARED" and draw(st.booleans())}
    run.rows({step: vote for step, vote in votes.items() if vote != "lost" and step not in late})
    run.log(TransactionState.ABORTING)
    # A late prepare comes after the decision and before the rollback.
    run.rows(dict.fromkeys(sorted(late), "PREPARED"))
    run.rows(
        dict.fromkeys(
            (step for step in draw(st.permutations(sent)) if votes[step] != "REFUSED"),
            "ROLLED_BACK",
        )
    )
    run.log(TransactionState.ABORTED)
    return run.instants


def verdict(earlier: World, ledgers: dict[str, World], later: World) -> Verdict:
    assert later.log is not None
    rows = []
    for step, (service, operation, _) in PLAN.steps.items():
        state = ledgers[step].rows.get(step, "")
        if state:
            rows.append(Found(service, StepState(ID, step, operation, state)))
    return judge(ID, later.log, PLAN, rows, earlier=lambda: earlier.log, purged=False)


@given(lawful_runs(), st.data())
def test_snapshots_of_a_correct_run_never_show_a_violation(
    run: list[World], data: st.DataObject
) -> None:
    cuts = sorted(data.draw(st.lists(st.integers(0, len(run) - 1), min_size=6, max_size=6)))
    # The ledgers are opened in any order.
    order = data.draw(st.permutations(list(PLAN.steps)))
    ledgers = {step: run[cut] for step, cut in zip(order, cuts[1:5], strict=True)}
    if run[cuts[5]].log is not None:
        assert not verdict(run[cuts[0]], ledgers, run[cuts[5]]).violations


@given(lawful_runs(), st.sampled_from(list(PLAN.steps)), st.sampled_from(ROW_STATES))
def test_a_changed_row_of_an_ended_transaction_is_found(
    run: list[World], step: str, state: str
) -> None:
    end = run[-1]
    changed = World(end.log, {**end.rows, step: state})
    found = bool(verdict(end, dict.fromkeys(PLAN.steps, changed), end).violations)
    harmless = (
        {"", "REFUSED", "ROLLED_BACK"}
        if end.log is TransactionState.ABORTED and step != "tell"
        else set()
    )
    assert found == (state != end.rows.get(step, "") and state not in harmless)


@given(lawful_runs(), st.data())
def test_reading_a_ledger_after_the_log_would_show_a_false_violation(
    run: list[World], data: st.DataObject
) -> None:
    """A log read before the ledgers may lack a valid row's decision, so it is read again."""
    decided = next(
        at
        for at, world in enumerate(run)
        if world.log in (TransactionState.COMMITTING, TransactionState.ABORTING)
    )
    after = data.draw(st.integers(decided, len(run) - 1))
    rows = run[after].rows.values()
    acted = {"COMMITTED", "ROLLED_BACK", "DONE"} & set(rows)
    checks = {
        one.check
        for one in verdict(run[1], dict.fromkeys(PLAN.steps, run[after]), run[1]).violations
    }
    assert ("durability" in checks) == bool(acted)
