"""An app that combines locks, scans, snapshots, flows, events and weeks-long waits.

    PYTHONPATH=tests raytx test simulation.exchange:app --only simulator --minutes 30

Its transactions include the list-append workload on a few hot keys, so both the serial replay and
the black-box check apply. The depot's audit compares each flow's committed holds with the holds
that its function used.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any, Literal

from pydantic import BaseModel

from raytx import Abort, App, Event, Flow, Saga, Step, StepFailed, Tx, WaitTimeout
from raytx.actors.service import Call, NotYet, Refused, Service, State
from raytx.checkers import list_append
from raytx.orchestrator.definitions.saga import Context
from raytx.orchestrator.runtime.participant import LedgerRow, ServiceAudit

DAY_MS = 24 * 3_600_000
SEATS = 2
PARTS = {"gather": 0.35, "mark": 0.6, "beside": 0.35, "seat": 0.35, "carrier": 0.35}


class Nothing(BaseModel):
    pass


class Everything(BaseModel):
    lists: dict[str, list[int]]


class Guest(BaseModel):
    number: int


class Count(BaseModel):
    count: int


class Mark(Guest, Count):
    pass


class Lists(list_append.Lists):
    """The lists, and a few seats whose limit only a lock on the set of keys can protect."""

    def transact_seat(self, state: State, request: Guest) -> Count:
        taken = [key for key, _ in state.scan("seat/", reverse=request.number % 3 == 0)]
        if len(taken) < SEATS:
            state[f"seat/{request.number}"] = [request.number]
        elif request.number % 2:
            del state[taken[0]]
        return Count(count=len(taken))

    def transact_count(self, state: State, request: Guest) -> Count:
        return Count(count=len(state.get(list_append.key_at(0)[1], [])))

    def transact_mark(self, state: State, request: Mark) -> Nothing:
        state[f"mark/{request.number}/{request.count}"] = []
        return Nothing()

    def query_all(self, state: State, request: Nothing) -> Everything:
        return Everything(lists=dict(state.scan()))


class Item(BaseModel):
    transaction: str
    name: str
    mood: Literal["yes", "no", "never", "polls"] = "yes"


class Receipt(BaseModel):
    transaction: str
    # None if the transaction aborted.
    used: list[str] | None


class Shelves(BaseModel):
    items: dict[str, str]


class Depot(Service):
    name = "depot"
    # This allows the depot's snapshots to be compared with a serial run.
    commutes = True

    def prepare_hold(self, state: State, request: Item) -> Nothing | Refused | NotYet:
        if request.mood == "polls":
            return NotYet("counting")
        if request.mood == "no":
            return Refused("SOLD_OUT")
        state[f"item/{request.transaction}/{request.name}"] = "held"
        return Nothing()

    def commit_hold(self, state: State, request: Item, result: Nothing) -> None:
        state[f"item/{request.transaction}/{request.name}"] = "sold"

    def rollback_hold(self, state: State, request: Item, result: Nothing) -> None:
        del state[f"item/{request.transaction}/{request.name}"]

    def perform_receipt(self, state: State, request: Receipt) -> Nothing:
        key = f"receipt/{request.transaction}"
        state[key] = [*state.get(key, []), sorted(request.used or [])]
        return Nothing()

    def query_shelves(self, state: State, request: Nothing) -> Shelves:
        return Shelves(items=dict(state.scan("item/")))

    def audit(
        self, state: State, rows: Iterable[LedgerRow], *, purged: bool = False
    ) -> ServiceAudit:
        wrong = []
        for key, receipts in state.scan("receipt/"):
            prefix = f"item/{key.removeprefix('receipt/')}/"
            sold = [key.removeprefix(prefix) for key, now in state.scan(prefix) if now == "sold"]
            if receipts != [sold]:
                wrong.append(f"{key} is {receipts}, but {sold} were sold")
        return ServiceAudit({}, wrong)


class Carrier(Service):
    """Books at a provider, which may refuse or never decide."""

    name = "carrier"

    async def prepare_book(self, call: Call, request: Item) -> Nothing | Refused | NotYet:
        answers = {"yes": Nothing(), "no": Refused("FULL"), "never": NotYet("thinking")}
        return answers[request.mood]

    async def commit_book(self, call: Call, request: Item, result: Nothing) -> None: ...

    async def rollback_book(self, call: Call, request: Item, result: Nothing | None) -> None: ...


class Wait(BaseModel):
    # None if the wait is a timer.
    item: str | None
    ms: int
    # Whether a timeout of this wait aborts the flow.
    strict: bool


class Trade(list_append.Operations):
    number: int
    parcels: int
    waits: list[Wait]
    # Which of a flow's optional parts run
    parts: list[Literal["gather", "mark", "beside", "seat", "carrier"]]
    mood: Literal["yes", "no", "never"]


class Verdict(BaseModel):
    approved: bool


REVIEW = Event("review", Verdict)
left, right, depot, carrier = Lists("left"), Lists("right"), Depot(), Carrier()
_lists_saga, _lists_flow = map(list_append.app.saga, (list_append.SAGA, list_append.FLOW))


async def trade(tx: Tx, data: Trade) -> list[str]:
    used: list[str] = []

    def hold(name: str, mood: Any = "yes") -> Any:
        return tx.step(depot.prepare_hold, Item(transaction=tx.transaction, name=name, mood=mood))

    async def use(name: str) -> None:
        await hold(name)
        used.append(name)

    async def second_thoughts() -> None:
        await hold("first")
        await hold("second", data.mood)

    for number in range(data.parcels):
        await use(f"parcel {number}")
    if "gather" in data.parts:
        with suppress(StepFailed):
            await tx.gather(hold("beside"), second_thoughts())
            used += ["beside", "first", "second"]
        await _fails(tx, hold, data.number % 3 == 0, "polls")
    await _waits(tx, data, use)
    await _mark(tx, data)
    await _lists_flow.run(tx, data)
    if "seat" in data.parts:
        seated = await _take_seats(tx, data, use)
        # This request changes if the locking steps read different values after a crash.
        await use(f"seat {seated.count}")
    if "carrier" in data.parts:
        try:
            parcel = Item(transaction=tx.transaction, name="parcel", mood=data.mood)
            await tx.step(carrier.prepare_book, parcel, timeout=timedelta(milliseconds=1_500))
        except StepFailed:
            # If no further stage follows, the parcel is rolled back only at the decision.
            if data.number % 2:
                await use("own van")
    # These steps are rolled back only at the decision.
    await _fails(tx, hold, data.number % 4 == 1, "yes")
    tx.after_commit(depot.perform_receipt, Receipt(transaction=tx.transaction, used=used))
    return used


async def _fails(tx: Tx, hold: Any, is_due: bool, mood: str) -> None:
    if is_due:
        with suppress(StepFailed):
            await tx.gather(hold(f"in vain {mood}", mood), hold("refused", "no"))


async def _waits(tx: Tx, data: Trade, use: Any) -> None:
    approved = set()
    for number, wait in enumerate(data.waits):
        # An event satisfies only one wait
        if wait.item not in approved:
            ending = await _wait(tx, wait)
            approved |= {wait.item} if ending == "approved" else set()
            await use(f"{ending} {number}")


async def _mark(tx: Tx, data: Trade) -> None:
    if "mark" in data.parts:
        # This read lock is often upgraded to a write lock, and after a restart the next step may
        # differ.
        count = (await tx.step(left.transact_count, Guest(number=data.number))).count
        await tx.step(
            right.transact_mark, Mark(number=data.number, count=count), name=f"mark{count}"
        )


async def _take_seats(tx: Tx, data: Trade, use: Any) -> Count:
    side, guest = (left, right)[data.number % 2], Guest(number=data.number)
    if (await tx.step(right.transact_seat, guest)).count % 2:
        # Another execution might skip this step.
        await tx.step(left.transact_seat, Guest(number=-data.number), name="friend")
    steps = [tx.step(one.transact_seat, guest) for one in (side, left)]
    seated, *_ = await tx.gather(*steps, *([use("coat")] if "beside" in data.parts else []))
    return seated


async def _wait(tx: Tx, wait: Wait) -> str:
    length = timedelta(milliseconds=wait.ms)
    if wait.item is None:
        await tx.sleep_until(tx.now + length)
        return "slept"
    try:
        verdict = await tx.wait(REVIEW, timeout=length, item=wait.item)
    except WaitTimeout:
        if wait.strict:
            raise
        return "timed out"
    if not verdict.approved:
        raise Abort("REJECTED")
    return "approved"


def example(number: int) -> dict[str, Any]:
    draw = random.Random(number)
    # Use few keys in both rounds, so that concurrent transactions often deadlock.
    places = [(round_, list_append.key_at(draw.randrange(3))) for round_ in (0, 1, 1)]
    operations = [
        {
            "round": round_,
            "service": service,
            "key": key,
            "value": None if draw.random() < 0.3 else number * len(places) + index,
            "if_even": draw.random() < 0.1,
        }
        for index, (round_, (service, key)) in enumerate(places)
        if not index or draw.random() < 0.8
    ]
    waits = [
        {
            "item": draw.choice(("", "", "second", None)),
            "ms": draw.choice((20, 600, 3 * DAY_MS, 40 * DAY_MS)),
            "strict": draw.random() < 0.2,
        }
        for _ in range(draw.choice((0, 0, 0, 1, 1, 2)))
    ]
    return {
        "operations": operations,
        "number": number,
        "parcels": draw.choice((0, 0, 0, 2)),
        "waits": waits,
        "parts": [one for one, share in PARTS.items() if draw.random() < share],
        "mood": draw.choice(("yes", "no", "no", "never")),
    }


def _hold(name: str, after: list[str]) -> Step:
    def request(context: Context) -> Item:
        seen = context.results.get("seat", {}).get("count", "")
        return Item(transaction=context.transaction, name=f"{name} {seen}")

    return Step(
        name=name,
        service="depot",
        operation="hold",
        request=request,
        after=after,
        compensation="release",
    )


APOLOGY = Step(
    name="apology",
    service="depot",
    operation="receipt",
    request=lambda context: Receipt(transaction=context.transaction, used=None),
    after_abort=True,
)
# This saga only takes locks in opposite orders.
swap = replace(_lists_saga, name="swap", input=Trade, example=example)
# This saga has compensating steps before, alongside and after the locking steps, and parallel steps
# at one service.
settle = Saga(
    name="settle",
    input=Trade,
    example=example,
    steps=[
        _hold("before", []),
        _hold("beside", []),
        *(replace(step, after=[*step.after, "before"]) for step in _lists_saga.steps),
        Step(
            name="seat", service="left", request=lambda context: Guest(number=context.input.number)
        ),
        _hold("behind", ["seat"]),
        APOLOGY,
    ],
)
services = [left, right, depot, carrier]
flow = Flow(
    name="trade",
    input=Trade,
    run=trade,
    services=services,
    events=[REVIEW],
    steps=[APOLOGY],
    example=example,
)
app = App(services, [flow, swap, settle])
