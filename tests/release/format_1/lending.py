"""The app of somebody who uses raytx: a library that lends books. It was written against the first release.

Its steps and models must stay as they are: data directories in `format_1` were made with it, and every later version runs it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

from pydantic import BaseModel, Field, PositiveInt

from raytx import App, Context, LedgerRow, NotYet, Refused, RetryPolicy, Saga, Service, ServiceAudit, State, Step

SILENT = "silent"  # the registry never answers for this reader
NO_PRINTER = "no-printer"  # the desk cannot print for this reader, so that its step is parked


class Condition(Enum):
    NEW = "new"
    WORN = "worn"


class Copies(BaseModel):
    title: str
    count: PositiveInt
    condition: Condition = Condition.NEW


class LoanOfFortnight(BaseModel):  # the input of version 1
    number: str
    reader: str
    titles: list[str]


class Loan(LoanOfFortnight):  # and of version 2
    days: PositiveInt = 14
    note: str | None = None


class Wanted(BaseModel):
    reader: str
    titles: list[str]
    begins: datetime
    days: int = 14


class Lent(BaseModel):
    due: date
    fee: Decimal
    shelf: dict[str, int]
    conditions: list[Condition]
    ticket: UUID
    card: str | None = None


class Slip(BaseModel):
    reader: str
    text: str


class Printed(BaseModel):
    characters: int = Field(ge=0)


class Shelves(Service):
    """Copies of books by title; each entry of the state is a small record."""

    name = "shelves"

    def prepare_stock(self, state: State, request: Copies) -> Copies:
        return request

    def commit_stock(self, state: State, request: Copies, result: Copies) -> None:
        book = state.get(request.title) or {"here": 0, "out": {}, "worn": request.condition is Condition.WORN, "rate": 0.25}
        state[request.title] = book | {"here": book["here"] + result.count}

    def rollback_stock(self, state: State, request: Copies, result: Copies) -> None: ...

    async def ask_lend(self, request: Wanted) -> str:
        if request.reader == SILENT:
            await asyncio.Event().wait()
        return f"card of {request.reader}"

    def prepare_lend(self, state: State, request: Wanted, answer: str) -> Lent | Refused | NotYet:
        for title in request.titles:
            if title not in state:
                return Refused("NO_SUCH_BOOK", f"nobody has {title}")
            book = state[title]
            if not book["here"]:
                return Refused("ALL_OUT", f"{title} is lent to {', '.join(book['out'])}")
            state[title] = book | {
                "here": book["here"] - 1, "out": book["out"] | {request.reader: book["out"].get(request.reader, 0) + 1}}
        return Lent(
            due=(request.begins + timedelta(days=request.days)).date(), fee=Decimal("0.25") * len(request.titles),
            shelf={title: len(title) for title in request.titles},
            conditions=[Condition.WORN if state[title]["worn"] else Condition.NEW for title in request.titles],
            ticket=UUID(int=len(request.reader)), card=answer)

    def commit_lend(self, state: State, request: Wanted, result: Lent) -> None:
        assert (type(result.due), type(result.fee), type(result.ticket)) == (date, Decimal, UUID)
        state[f"loans of {request.reader}"] = state.get(f"loans of {request.reader}", 0) + len(result.conditions)

    def rollback_lend(self, state: State, request: Wanted, result: Lent) -> None:
        for title in request.titles:
            book = state[title]
            out = book["out"] | {request.reader: book["out"][request.reader] - 1}
            state[title] = book | {"here": book["here"] + 1, "out": {who: count for who, count in out.items() if count}}

    def audit(self, state: Mapping[str, Any], rows: Iterable[LedgerRow], *, purged: bool = False) -> ServiceAudit:
        here = sum(book["here"] for book in state.values() if isinstance(book, dict))
        out = sum(sum(book["out"].values()) for book in state.values() if isinstance(book, dict))
        bought = 0
        for row in rows:
            if row.operation == "stock" and row.state == "COMMITTED":
                bought += row.request["count"]
        wrong = [] if purged or here + out == bought else [f"{here} here and {out} lent, {bought} bought"]
        return ServiceAudit({"books_here": here, "books_lent": out, "books_bought": bought}, wrong)


class Desk(Service):
    """Prints the slip that a reader takes home."""

    name = "desk"

    def perform_print(self, state: State, request: Slip) -> Printed | Refused:
        if request.reader == NO_PRINTER:
            return Refused("NO_PAPER", "the printer is out of paper")
        state["slips"] = state.get("slips", 0) + 1
        return Printed(characters=len(request.text))


def _wanted(context: Context) -> Wanted:
    loan = context.input
    return Wanted(
        reader=loan.reader, titles=loan.titles, days=getattr(loan, "days", 14),
        begins=datetime.fromisoformat("2026-03-01T09:30:00+01:00"))


def _slip(context: Context) -> dict[str, Any]:
    lent = context.results["lend"]
    return {"reader": context.input.reader, "text": f"{', '.join(lent['shelf'])}: bring back by {lent['due']}"}


_LEND = Step(name="lend", service="shelves", request=_wanted, compensation="put back")
_PRINT = Step(
    name="slip", service="desk", operation="print", request=_slip, after=("lend",), after_commit=True,
    finish_retry=RetryPolicy(backoff_ms=10, attempts_max=2))


def _number(loan: LoanOfFortnight) -> str:
    return loan.number


lend_1 = Saga(name="lend", input=LoanOfFortnight, business_key=_number, steps=[_LEND, _PRINT], deadline_ms=60_000)
lend_2 = Saga(
    name="lend", version=2, input=Loan, business_key=_number, steps=[_LEND, _PRINT], deadline_ms=60_000,
    example=lambda number: {"number": f"loan-{number}", "reader": f"reader-{number % 5}", "titles": ["Emma"]})
stock = Saga(name="stock", input=Copies, steps=[
    Step(name="stock", service="shelves", request=lambda context: context.input, compensation="nothing was shelved")])

app_of_version_1 = App(services=[Shelves(), Desk()], flows=[lend_1, stock])
app = App(services=[Shelves(), Desk()], flows=[lend_2, lend_1, stock], opening=[("stock", {"title": "Emma", "count": 100_000})])
