"""The app of an art gallery, written against commit 2762885.

Its steps and models must stay as they are: the data in the folder `0.1.0-2762885` was made with it, and every later version runs it. An order's `story` chooses
what the flow does before it falls asleep. Each story then reserves one more print and returns what it has seen.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from contextvars import ContextVar
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Literal
from uuid import UUID

from pydantic import BaseModel, Field, PlainSerializer

from raytx import (
    App,
    Event,
    Flow,
    NotYet,
    Refused,
    SerializableService,
    Service,
    State,
    StepFailed,
    Tx,
    WaitTimeout,
)

HAS_BUG = "GALLERY_HAS_BUG" in os.environ
SOON = timedelta(milliseconds=300)
TIMER = timedelta(seconds=20)


class Finish(Enum):
    MATT = "matt"
    GLOSS = "gloss"


class Card(BaseModel):
    last_digits: str


class Invoice(BaseModel):
    days: int


class Pickup(BaseModel):
    kind: Literal["pickup"] = "pickup"


class Courier(BaseModel):
    kind: Literal["courier"] = "courier"
    street: str


class Details(BaseModel):
    """One field for each kind of value whose stored form must not change."""

    buyer_name: str = Field(alias="buyerName")
    price: Decimal
    reference: UUID
    finish: Finish
    tags: set[str]
    sizes: frozenset[int]
    due: datetime
    payment: Card | Invoice
    delivery: Pickup | Courier = Field(discriminator="kind")
    number_or_name: int | str
    country: Annotated[str, PlainSerializer(str.upper)]
    extras: dict[str, Any]
    note: str | None = None
    copies: int = 1


class Order(BaseModel):
    story: str
    details: Details | None = None


class Print(BaseModel):
    title: str
    details: Details | None = None


class Verdict(BaseModel):
    by: str
    details: Details | None = None


class Receipt(BaseModel):
    seen: list[str]
    details: Details | None = None


class Prefix(BaseModel):
    text: str = ""


class Counts(BaseModel):
    counts: dict[str, int]


class Prints(Service):
    """Counts the prints of each title that are held and sold."""

    name = "prints"

    def prepare_reserve(self, state: State, request: Print) -> Print | Refused | NotYet:
        if request.title == "sold-out":
            return Refused("SOLD_OUT", "no print is left")
        if request.title == "in-press":
            return NotYet("it is being printed", retry_after_ms=100)
        state[f"held/{request.title}"] = state.get(f"held/{request.title}", 0) + 1
        return request

    def commit_reserve(self, state: State, request: Print, result: Print) -> None:
        state[f"held/{result.title}"] -= 1
        state[f"sold/{result.title}"] = state.get(f"sold/{result.title}", 0) + 1

    def rollback_reserve(self, state: State, request: Print, result: Print) -> None:
        state[f"held/{result.title}"] -= 1

    def query_counts(self, state: State, request: Prefix) -> Counts:
        return Counts(counts={key: count for key, count in state.items() if key.startswith(request.text) and count})


class Originals(SerializableService):
    name = "originals"

    def transact_take(self, state: State, request: Print) -> Print | Refused:
        if request.title in state:
            return Refused("TAKEN", f"{request.title} is taken")
        state[request.title] = 1
        return request


class Framer(Service):
    """Takes some seconds, during which a flow keeps its locks."""

    name = "framer"

    async def ask_frame(self, request: Print) -> str:
        await asyncio.sleep(3)
        return "oak"

    def prepare_frame(self, state: State, request: Print, answer: str) -> Print:
        return request

    def commit_frame(self, state: State, request: Print, result: Print) -> None: ...

    def rollback_frame(self, state: State, request: Print, result: Print) -> None: ...


prints, originals, framer = Prints(), Originals(), Framer()
approval, payment = Event("approval", Verdict), Event("payment", Verdict)
artist: ContextVar[str] = ContextVar("artist", default="nobody")


async def reserve(tx: Tx, title: str, **options: Any) -> str:
    return (await tx.step(prints.prepare_reserve, Print(title=title), **options)).title


async def approved(tx: Tx, item: str = "") -> str:
    return (await tx.wait(approval, item=item)).by


async def failed_gather(tx: Tx) -> list[str]:
    """The step for "abandoned" still has its hold while the flow sleeps."""
    with suppress(StepFailed):
        await tx.gather(tx.step(prints.prepare_reserve, Print(title="abandoned")), reserve(tx, "sold-out"))
    return [await reserve(tx, "fallback"), await approved(tx)]


async def timeout_beside_refusal(tx: Tx) -> list[str]:
    """That release raised the failure of the first branch, and the next request depends on it."""
    try:
        return list(await tx.gather(reserve(tx, "in-press", timeout=SOON), reserve(tx, "sold-out")))
    except StepFailed as failure:
        return [await reserve(tx, f"after-{failure.code}"), await approved(tx)]


async def refusal(tx: Tx) -> list[str]:
    try:
        return [await reserve(tx, "sold-out")]
    except StepFailed as failure:
        return [failure.code, failure.step, await reserve(tx, "second-choice"), await approved(tx)]


async def step_timeout(tx: Tx) -> list[str]:
    try:
        return [await reserve(tx, "in-press", timeout=SOON)]
    except StepFailed as failure:
        return [failure.code, await approved(tx)]


async def branches(tx: Tx) -> list[str]:
    """Each branch reads the context variable before it first awaits, so it gets its own value in every release."""

    async def series(name: str, count: int) -> str:
        inherited = artist.get()
        token = artist.set(name)
        titles = [f"{inherited}-{artist.get()}-{number}" for number in range(count)]
        artist.reset(token)
        return "+".join([await reserve(tx, title) for title in titles])

    artist.set("school")
    return [*await tx.gather(series("ada", 3), series("bo", 1), series("cy", 2)), artist.get(), await approved(tx)]


async def shared_context(tx: Tx) -> list[str]:
    """In that release all branches shared one context, so the logged requests have the last branch's value."""

    async def pair(name: str) -> str:
        artist.set(name)
        return "+".join([await reserve(tx, f"{artist.get()}-{side}") for side in ("left", "right")])

    return [*await tx.gather(pair("di"), pair("ed")), await reserve(tx, f"{artist.get()}-last"), await approved(tx)]


async def early_event(tx: Tx) -> list[str]:
    """The payment is stored while the flow waits for the approval."""
    return [await approved(tx), (await tx.wait(payment)).by]


async def wait_timeout(tx: Tx) -> list[str]:
    try:
        return [(await tx.wait(payment, timeout=SOON)).by]
    except WaitTimeout as timeout:
        return [timeout.code, await reserve(tx, "reminder"), await approved(tx)]


async def one_event_twice(tx: Tx) -> list[str]:
    """In that release one payment satisfied both waits."""
    payers = [(await tx.wait(payment, item="deposit")).by for _ in range(2)]
    return [*payers, await approved(tx)]


async def items(tx: Tx) -> list[str]:
    return [await approved(tx, "Zoë & co"), await approved(tx, "a+b"), await approved(tx)]


async def timer(tx: Tx) -> list[str]:
    began = tx.now
    title = await reserve(tx, "drying")
    await tx.sleep_until(began + TIMER)
    return [title, str(tx.now >= began + TIMER)]


async def parked(tx: Tx) -> list[str]:
    seen = [await reserve(tx, "kept"), (await tx.wait(payment)).by]
    if HAS_BUG:
        raise RuntimeError("a bad release")
    return seen


async def locked(tx: Tx) -> list[str]:
    original = await tx.step(originals.transact_take, Print(title="sunrise"))
    return [(await tx.step(framer.prepare_frame, original)).title]


STORIES = {story.__name__: story for story in (
    failed_gather, timeout_beside_refusal, refusal, step_timeout, branches, shared_context, early_event, wait_timeout, one_event_twice,
    items, timer, parked, locked)}


async def run(tx: Tx, order: Order) -> Receipt:
    if order.details is None:
        return Receipt(seen=[*await STORIES[order.story](tx), await reserve(tx, "gift")])
    # The input, a result and an event each become a request, whose fingerprint the replay must reproduce
    result = await tx.step(prints.prepare_reserve, Print(title="input", details=order.details))
    await tx.step(prints.prepare_reserve, Print(title="result", details=result.details))
    paid = await tx.wait(payment)
    await tx.step("prints.reserve", {"title": "event", "details": paid.details})
    verdict = await tx.wait(approval)
    assert (order.details, result.details, paid.details, verdict.details) == (DETAILS, DETAILS, EVENT_DETAILS, EVENT_DETAILS)
    return Receipt(seen=[paid.by, verdict.by], details=paid.details)


sell = Flow(name="sell", input=Order, run=run, services=[prints, originals, framer], events=[approval, payment])
app = App(services=[prints, originals, framer], flows=[sell])

DETAILS = Details(
    buyerName="Zoë", price=Decimal("12.50"), reference=UUID(int=7), finish=Finish.GLOSS, tags={"oil", "blue", "small"},
    sizes=frozenset({3, 1, 2}), due=datetime(2027, 3, 1, 9, 30, tzinfo=timezone(timedelta(hours=5, minutes=30))),
    payment=Invoice(days=30), delivery=Courier(kind="courier", street="1 Quay"), number_or_name="7", country="NL",
    extras={"gift": True, "lines": ["a", 2, None], "box": {"depth": 1.5}})
# That release stored an event's set of strings in hash order, so it refused the same event from another process
EVENT_DETAILS = DETAILS.model_copy(update={"tags": {"oil"}})
