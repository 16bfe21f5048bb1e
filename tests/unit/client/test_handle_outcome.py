"""The printed form of an outcome."""

from __future__ import annotations

import threading
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Annotated
from uuid import UUID

import pytest
from pydantic import AfterValidator, BaseModel, SecretStr

from raytx import AnswerHandle, DefiniteError, MissingResultsError
from raytx.client.handle import Outcome, OutcomeKind
from raytx.definitions.definition import encode_plain
from raytx.wire.messages import StepResult


def results(**by_step: object) -> tuple[StepResult, ...]:
    return tuple(StepResult(step, encode_plain(result)) for step, result in by_step.items())


@pytest.mark.parametrize(
    ("outcome", "printed"),
    [
        (
            Outcome(
                "0a",
                "trip-1",
                OutcomeKind.COMMITTED,
                encoded=results(there={"seat": 4}, back={"seat": 1}),
            ),
            (
                "Outcome(status='COMMITTED', key='trip-1', transaction='0a', "
                "results={'there': {'seat': 4}, 'back': {'seat': 1}})"
            ),
        ),
        (Outcome("0a", "", OutcomeKind.COMMITTED), "Outcome(status='COMMITTED', transaction='0a')"),
        (
            Outcome(
                "0a",
                "trip-1",
                OutcomeKind.ABORTED,
                "FULL",
                "flight N7 has no seat left",
                "airline",
                "there",
                attempts=2,
            ),
            (
                "Outcome(status='ABORTED', key='trip-1', transaction='0a', code='FULL', "
                "message='flight N7 has no seat left', service='airline', step='there', attempts=2)"
            ),
        ),
        (
            Outcome("0a", "k", OutcomeKind.ABORTED, "E_CANCELLED"),
            "Outcome(status='ABORTED', key='k', transaction='0a', code='E_CANCELLED')",
        ),
        (
            Outcome(
                "0a",
                "k",
                OutcomeKind.COMMITTED,
                encoded=results(pay={"card_token": "tok_visa", "amount": 3}, tell=None),
            ),
            (
                "Outcome(status='COMMITTED', key='k', transaction='0a', "
                "results={'pay': {'card_token': '[redacted]', 'amount': 3}, 'tell': None})"
            ),
        ),
    ],
)
def test_an_outcome_is_printed_with_its_results(outcome: Outcome, printed: str) -> None:
    assert (repr(outcome), str(outcome), f"{outcome}") == (printed,) * 3


class Voucher(BaseModel):
    owner: str
    pin: SecretStr


@pytest.mark.parametrize(
    ("result", "printed"),
    [
        (
            {"fare": Decimal("19.90"), "on": date(2031, 3, 9)},
            "{'fare': '19.90', 'on': '2031-03-09'}",
        ),
        (
            datetime(2031, 3, 9, 7, 45, tzinfo=timezone(timedelta(hours=9))),
            "'2031-03-09T07:45:00+09:00'",
        ),
        (UUID(int=0xABC), "'00000000-0000-0000-0000-000000000abc'"),
        (b"%PDF\xff", repr("b'%PDF\\xff'")),
        ([{"seat": "4A"}, {"seat": "4B"}], "[{'seat': '4A'}, {'seat': '4B'}]"),
        (list(range(2_000)), str(list(range(2_000)))),
        (
            {"left": 0, "waitlisted": False, "notes": []},
            "{'left': 0, 'waitlisted': False, 'notes': []}",
        ),
        (Voucher(owner="Zoë", pin=SecretStr("8841")), "{'owner': 'Zoë', 'pin': '[redacted]'}"),
    ],
    ids=["decimal and date", "time", "uuid", "bytes", "list", "long", "empty values", "model"],
)
def test_a_result_of_any_type_is_printed_whole(result: object, printed: str) -> None:
    outcome = Outcome("0a", "k", OutcomeKind.COMMITTED, encoded=results(book=result))
    assert str(outcome).endswith(f", results={{'book': {printed}}})")


def test_a_validator_that_raises_gives_a_raytx_error_with_its_line() -> None:
    annotation = Annotated[str, AfterValidator(lambda plan: {"basic": plan}[plan])]
    value = encode_plain("gold")
    outcome = Outcome("0a", "k", OutcomeKind.COMMITTED, encoded_value=value, value_type=annotation)
    with pytest.raises(MissingResultsError, match=r"KeyError.*test_handle_outcome\.py"):
        _ = outcome.value


def test_a_timeout_is_any_number_of_seconds() -> None:
    handle: AnswerHandle[str] = AnswerHandle()
    with pytest.raises(DefiniteError) as refused:
        handle.answer(timedelta(seconds=1))
    assert refused.value.field == "timeout_s"
    # A waiting caller asks for the answer.
    handle._demand = lambda _: threading.Thread(target=handle.settle, args=("id", None)).start()
    assert handle.answer(float("inf")) == "id"
