"""The app of a rowing club, written against commit 9ee530c.

It stays as it is: the data in the folder `0.1.0-9ee530c` was made with it, and every later version runs it. `first_app` wrote the opening
balances, and `app` then migrated them. While the data was written, the post office had an outage.
"""

from __future__ import annotations

import os
from datetime import timedelta
from functools import partial

from pydantic import BaseModel

from raytx import App, Event, Flow, NotYet, RetryPolicy, Saga, Schedule, SerializableService, Service, State, Step, Tx

HAS_OUTAGE = bool(os.environ.get("CLUB_HAS_OUTAGE"))
# Long enough that delayed children are still asleep when the deployment is killed
DELAY = timedelta(seconds=90)


class Member(BaseModel):
    name: str


class Count(BaseModel):
    count: int


class Counter(SerializableService):
    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def transact_count(self, state: State, request: Member) -> Count:
        state["count"] = state.get("count", 0) + 1
        return Count(count=state["count"])

    def query_count(self, state: State, request: Member) -> Count:
        return Count(count=state.get("count", 0))


def double(key: str, value: int) -> dict[str, int]:
    return {key: 2 * value}


def add(amount: int, key: str, value: int) -> dict[str, int]:
    return {key: value + amount}


class MigratedCounter(Counter):
    """Its migrations turn a count of 1 into 1,000, and share their names in pairs."""

    state_migrations = (double, lambda key, value: {key: value + 3}, lambda key, value: {key: value * 100}, partial(add, 200), partial(add, 300))


class Post(Service):
    name = "post"

    def prepare_letter(self, state: State, request: Member) -> Member | NotYet:
        return NotYet("the post office is closed", retry_after_ms=500) if HAS_OUTAGE and request.name == "far" else request

    def commit_letter(self, state: State, request: Member, result: Member) -> None:
        state[request.name] = state.get(request.name, 0) + 1

    def rollback_letter(self, state: State, request: Member, result: Member) -> None: ...

    def query_letters(self, state: State, request: Member) -> Count:
        return Count(count=state.get(request.name, 0))


dues, boats, post, rower = MigratedCounter("dues"), Counter("boats"), Post(), Event("rower", Member)


async def pay(tx: Tx, member: Member) -> int:
    paid = await tx.step(dues.transact_count, member, name="dues")
    await tx.step(boats.transact_count, member, name="boat", prepare_retry=RetryPolicy(attempt_timeout_ms=30_000))
    return paid.count


async def join(tx: Tx, member: Member) -> None:
    tx.start(letter, member, key="started saga")
    tx.start(letter, Member(name="far"), key="open saga")
    tx.start(crew, member, key="open flow")
    tx.start(letter, Member(name="later"), key="delayed saga", at=tx.now + DELAY)
    tx.start(payment, member, key="delayed flow", at=tx.now + DELAY)


async def gather_crew(tx: Tx, member: Member) -> list[str]:
    return [(await tx.receive(rower)).body.name for _ in range(2)]


async def sign_up(tx: Tx, member: Member) -> None:
    tx.signal(rower, member, key="open flow" if member.name == "dan" else "late crew", item=member.name)


async def invite(tx: Tx, member: Member) -> None:
    tx.start(invitation, member, key="paused saga")


def _by_member(member: Member) -> dict[str, str]:
    return {"member": member.name}


_send = Step(name="letter", service="post", request=lambda context: context.input, compensation="nothing was changed")
letter = Saga(name="letter", input=Member, steps=[_send], labels=_by_member, deadline_ms=90_000)
invitation = Saga(name="invitation", input=Member, steps=[_send])
payment = Flow(name="pay", input=Member, run=pay, services=[dues, boats], labels=_by_member)
crew = Flow(name="crew", input=Member, run=gather_crew, services=[], events=[rower])
SAGAS = [
    letter, invitation, payment, crew, Flow(name="join", input=Member, run=join, services=[]),
    Flow(name="sign_up", input=Member, run=sign_up, services=[]), Flow(name="invite", input=Member, run=invite, services=[])]
# In 2026, the clocks skipped the first of these times
season = Schedule("season", letter, cron="30 1,12 29 3 *", zone="Europe/London", input=lambda at: Member(name=f"{at:%Y %H:%M}"))
first_app = App(services=[Counter("dues"), boats, post], sagas=SAGAS, schedules=[season])
app = App(services=[dues, boats, post], sagas=SAGAS, schedules=[season])
