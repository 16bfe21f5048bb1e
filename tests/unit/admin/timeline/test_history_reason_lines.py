"""A handler's error message is readable in a timeline of 80 columns."""

from __future__ import annotations

import io

import pytest
from rich.console import Console

from raytx.admin.timeline.history import TimelineEvent
from raytx.cli.output import outcome_lines
from raytx.cli.show import event_lines

NOW = 1_741_435_200_000


def drawn(*events: TimelineEvent, width: int = 80) -> list[str]:
    sheet = io.StringIO()
    Console(file=sheet, width=width).print(event_lines(events, NOW))
    return [line.rstrip() for line in sheet.getvalue().splitlines()]


@pytest.mark.parametrize(
    "message",
    [
        (
            "KeyError: 'oven' "
            "(/srv/restaurant/kitchen.py, line 14, in prepare_cook: return state['oven'])"
        ),
        (
            "ValueError: the soup\nis cold "
            "(/srv/restaurant/kitchen.py, line 9, in commit_cook: raise ValueError(told))"
        ),
        (
            "ZeroDivisionError: division by zero "
            "(/home/ann/apps/restaurant/service/kitchen/recipes.py, line 114, in share: a / b)"
        ),
        "RuntimeError: " + "no plate " * 60,
        (
            "[bold]brackets[/bold] are no markup, said AssertionError "
            "(/srv/a.py, line 3, in check: assert plates, table)"
        ),
        (
            "TypeError: 'NoneType' object is not subscriptable "
            "(/srv/restaurant/kitchen.py, line 7, in ask: found[0])"
        ),
    ],
)
def test_a_long_message_is_printed_below_its_event_at_full_width(message: str) -> None:
    event = TimelineEvent(
        NOW + 30,
        "kitchen",
        "cook: REFUSED",
        "cook",
        "kitchen",
        attempts=3,
        code="E_SERVICE_ERROR",
        message=message,
    )
    header, line, *below = drawn(event)
    assert header.split()[:6] == ["time", "after", "source", "step", "tries", "what"]
    assert line.split() == [
        "12:00:00.030Z",
        "+30",
        "ms",
        "kitchen",
        "cook",
        "3",
        "cook:",
        "REFUSED",
    ]
    assert {one[:4] for one in below} == {"    "}
    assert max(map(len, below)) <= 80
    assert " ".join(" ".join(below).split()) == f"E_SERVICE_ERROR {' '.join(message.split())}"


def test_a_short_message_is_printed_once_beside_its_event() -> None:
    event = TimelineEvent(
        NOW + 30,
        "stock",
        "take: REFUSED",
        "take",
        "stock",
        attempts=1,
        code="SHORT",
        message="2 are missing",
    )
    decided = TimelineEvent(
        NOW + 90_000_000, "log", "decided ABORT", code="SHORT", message="2 are missing"
    )
    lines = drawn(event, decided, width=120)
    assert lines[0].endswith("what           code  message")
    assert lines[1].endswith("1      take: REFUSED  SHORT  2 are missing")
    assert lines[2].startswith("2025-03-09T13:00:00.000Z")
    assert lines[2].endswith("SHORT")


@pytest.mark.parametrize("width", [80, 200])
def test_outcomes_of_a_submit_are_readable(width: int) -> None:
    sheet = io.StringIO()
    txn = "0a" * 16
    key = "order-" + "7" * 26
    told = {
        "transaction": txn,
        "key": key,
        "service": "stock",
        "code": "SHORT",
        "message": "the mug is short by 3 " * 4,
    }
    outcomes = [
        {**told, "status": "ABORTED"},
        {**told, "status": "COMMITTED", "code": "", "service": "", "message": ""},
    ]
    Console(file=sheet, width=width).print(outcome_lines(outcomes))
    text = [line.rstrip() for line in sheet.getvalue().splitlines()]
    assert text[1].startswith(f"aborted    {txn}  {key}")
    assert text[-1] == f"committed  {txn}  {key}"
    assert told["message"].strip() in " ".join(" ".join(text).split())


def test_submit_shows_a_waiting_flow_as_sleeping_without_a_code() -> None:
    sheet = io.StringIO()
    common = {"transaction": "0a", "key": "k", "code": "", "service": ""}
    outcomes = [
        {**common, "status": "WAITING", "message": "waits"},
        {**common, "status": "COMMITTED", "message": "value 605"},
    ]
    Console(file=sheet, width=80).print(outcome_lines(outcomes))
    assert [line.split() for line in sheet.getvalue().splitlines()] == [
        ["status", "transaction", "key", "details"],
        ["sleeping", "0a", "k", "waits"],
        ["committed", "0a", "k", "value", "605"],
    ]
