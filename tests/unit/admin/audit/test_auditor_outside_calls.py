"""The audit reports external calls whose effect no rollback will undo."""

from __future__ import annotations

import pytest
from pydantic import BaseModel

from raytx.admin.audit.rules import Check, ExpectedRows, Found, judge, judge_unknown
from raytx.admin.timeline.history import _row_events
from raytx.application.participant import LedgerRow, StepState
from raytx.definitions.definition import Step
from raytx.wire.records import TransactionState


class Input(BaseModel):
    pass


PLAN = ExpectedRows(
    "buy",
    [
        Step(
            name="pay", service="cards", operation="hold", request=lambda _: {}, compensation="void"
        )
    ],
)
ROW = [Found("cards", StepState("t", "pay", "hold", "ASKED"))]


@pytest.mark.parametrize(
    ("state", "checks"),
    [
        (TransactionState.PREPARING, []),
        (TransactionState.ABORTING, []),
        (TransactionState.COMMITTING, [Check.ATOMICITY]),
        (TransactionState.COMMITTED, [Check.ORPHAN_HOLD]),
        (TransactionState.ABORTED, [Check.ORPHAN_HOLD]),
    ],
)
@pytest.mark.parametrize("purged", [False, True])
def test_an_external_call_without_a_rollback_is_found(
    state: TransactionState, checks: list[Check], *, purged: bool
) -> None:
    verdict = judge("t", state, PLAN, ROW, earlier=lambda: state, purged=purged)
    assert [violation.check for violation in verdict.violations] == checks


@pytest.mark.parametrize("purged", [False, True])
def test_an_external_call_of_an_unknown_transaction_is_found(*, purged: bool) -> None:
    assert [violation.check for violation in judge_unknown("t", ROW, purged=purged)] == [
        Check.ORPHAN_HOLD
    ]


def test_show_prints_an_external_call() -> None:
    row = LedgerRow(
        "t",
        "pay",
        "hold",
        "ASKED",
        {},
        result=None,
        code="",
        message="",
        attempts=2,
        prepared_ms=1_000,
        finished_ms=0,
    )
    assert [
        (event.at_ms, event.what, event.attempts) for _, event in _row_events("cards", row)
    ] == [(1_000, "hold: ASKED", 2)]
