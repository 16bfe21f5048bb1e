"""The app of a choir: labels, starts, a schedule, received events, a migration and chained lock rows.

Its steps and models must stay as they are: the data in `format_8` and `format_9` was made with it, and every later version runs it.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

from pydantic import BaseModel

from raytx import App, Event, Flow, RetryPolicy, Schedule, SerializableService, State, Tx, WaitTimeout


class Singer(BaseModel):
    name: str


class Count(BaseModel):
    count: int


def double(key: str, value: int) -> dict[str, int]:
    """A migration that must not run again on the stored state."""
    return {key: 2 * value}


class Counter(SerializableService):
    state_migrations = (double,)

    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def transact_count(self, state: State, request: Singer) -> Count:
        state["count"] = state.get("count", 0) + 1
        return Count(count=state["count"])


fees, seats, answer = Counter("fees"), Counter("seats"), Event("answer", Singer)


async def pay(tx: Tx, singer: Singer) -> int:
    paid = await tx.step(fees.transact_count, singer, name="fee")
    await tx.step(seats.transact_count, singer, name="seat", prepare_retry=RetryPolicy(attempt_timeout_ms=30_000))
    return paid.count


async def join(tx: Tx, singer: Singer) -> None:
    tx.start(payment, singer, key="delayed", at=tx.now + timedelta(days=400))


async def gather_duet(tx: Tx, singer: Singer) -> list[str]:
    names = []
    # The stored sleeper outlives any timeout
    with suppress(WaitTimeout):
        while len(names) < 2:
            names.append((await tx.receive(answer, timeout=timedelta(days=400))).item)
    return names


payment = Flow(name="pay", input=Singer, run=pay, services=[fees, seats], labels=lambda singer: {"singer": singer.name})
joining = Flow(name="join", input=Singer, run=join, services=[])
duet = Flow(name="duet", input=Singer, run=gather_duet, services=[], events=[answer])
leap_day = Schedule("leap_day", duet, cron="0 0 29 2 *", zone="UTC", input=lambda _: Singer(name="all"), missed="none")
app = App(services=[fees, seats], flows=[payment, joining, duet], schedules=[leap_day])
