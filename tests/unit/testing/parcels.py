"""A small app with an approval, a fallback and a serializable service, and flows with mistakes."""

from __future__ import annotations

import asyncio
import random
import time
import uuid
from datetime import UTC, datetime, timedelta
from itertools import count

from pydantic import BaseModel

from raytx import (
    Abort,
    App,
    Event,
    Flow,
    Refused,
    SerializableService,
    Service,
    State,
    StepFailed,
    Tx,
)
from raytx.application.participant import ServiceAudit


class Parcel(BaseModel):
    to: str


class Verdict(BaseModel):
    approved: bool = True


approval = Event("approval", Verdict)


class Carrier(Service):
    def __init__(self, name: str, *, leaks: bool = False) -> None:
        self.name = name
        self.leaks = leaks
        super().__init__()

    def prepare_book(self, state: State, request: Parcel) -> Parcel:
        state["held"] = state.get("held", 0) + 1
        return Parcel(to=f"{request.to} by {self.name}")

    def commit_book(self, state: State, request: Parcel, result: Parcel) -> None:
        self._release(state)
        state["sent"] = state.get("sent", 0) + 1

    def rollback_book(self, state: State, request: Parcel, result: Parcel) -> None:
        if not self.leaks:
            self._release(state)

    def audit(self, state, rows, **_) -> ServiceAudit:
        is_wrong = state.get("held", 0) != sum(row.state == "PREPARED" for row in rows)
        return ServiceAudit(violations=["a booking is left"] if is_wrong else [], totals={})

    def _release(self, state: State) -> None:
        if held := state.pop("held") - 1:
            state["held"] = held


class Register(SerializableService):
    name = "register"

    def transact_open(self, state: State, request: Parcel) -> Parcel:
        state[request.to] = "open"
        return request

    def transact_close(self, state: State, request: Parcel) -> Parcel | Refused:
        if state.get(request.to) != "open":
            return Refused("NOT_OPEN")
        state[request.to] = "closed"
        return request


def app_of(run, *services, events=()) -> App:
    flow = Flow(
        name="send",
        input=Parcel,
        run=run,
        services=services,
        events=events,
        example=lambda n: Parcel(to=f"town-{n}"),
    )
    return App(services, [flow])


async def send(tx: Tx, parcel: Parcel) -> Parcel:
    try:
        label = await tx.step("courier.book", parcel)
    except StepFailed:
        label = await tx.step("post.book", parcel)
    verdict = await tx.wait(approval, timeout=timedelta(days=30))
    if not verdict.approved:
        raise Abort("REJECTED")
    return label


async def file(tx: Tx, parcel: Parcel) -> None:
    await tx.step("register.open", parcel)
    await tx.step("register.close", parcel)


async def iterates_over_a_set(tx: Tx, parcel: Parcel) -> None:
    for part in {f"{parcel.to}-{letter}" for letter in "abcdef"}:
        await tx.step("register.open", Parcel(to=part))


async def reads_the_clock(tx: Tx, _: Parcel) -> None:
    await tx.step("register.open", Parcel(to=str(datetime.now(UTC).year)))  # here


async def draws_a_number(tx: Tx, _: Parcel) -> None:
    await tx.step("register.open", Parcel(to=str(random.randint(1, 9))))  # here


async def makes_a_uuid(tx: Tx, _: Parcel) -> None:
    await tx.step("register.open", Parcel(to=str(uuid.uuid4())))  # here


async def gathers_with_asyncio(tx: Tx, parcel: Parcel) -> None:
    await asyncio.gather(tx.step("register.open", parcel))  # here


async def sleeps_with_asyncio(_: Tx, __: Parcel) -> None:
    await asyncio.sleep(1)  # here


async def blocks(_: Tx, __: Parcel) -> None:
    time.sleep(0)  # noqa: ASYNC251  # here


async def forgets_an_await(tx: Tx, parcel: Parcel) -> None:
    tx.step("register.open", parcel)  # here


async def uses_an_unawaited_result(tx: Tx, parcel: Parcel) -> str:
    return tx.step("register.open", parcel).to  # here


async def forgets_to_await_a_helper(tx: Tx, parcel: Parcel) -> None:
    file(tx, parcel)  # here


_numbers = count()


async def counts_in_a_global(tx: Tx, _: Parcel) -> None:
    await tx.step("register.open", Parcel(to=str(next(_numbers))))  # here


app = app_of(send, Carrier("courier"), Carrier("post"), events=[approval])
leaking = app_of(send, Carrier("courier"), Carrier("post", leaks=True), events=[approval])
locking = app_of(file, Register())
unordered = app_of(iterates_over_a_set, Register())
