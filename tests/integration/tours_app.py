"""A tour operator whose provider writes each call to a file, and fails or waits while told to."""

import asyncio
from pathlib import Path

from pydantic import BaseModel

from integration.batch_app import note
from raytx import App, BatchResult, Call, Event, Flow, Service, Turns, Tx


class Tour(BaseModel):
    folder: str
    name: str
    account: str = "account"
    password: str = ""


class Cards(Service):
    name = "cards"
    keys_kept_ms = 86_400_000

    async def prepare_pay(self, call: Call, tour: Tour) -> None:
        note(tour.folder, "calls", f"authorize {tour.name}")
        while Path(tour.folder, "slow").exists():  # noqa: ASYNC240
            await asyncio.sleep(0.02)

    def commit_pay(self, call: Call, tour: Tour, result: None) -> None:
        if Path(tour.folder, "down").exists():
            note(tour.folder, "failures", tour.name)
            raise ConnectionError("captures are down")
        note(tour.folder, "calls", f"capture {tour.name}")

    def rollback_pay(self, call: Call, tour: Tour, result: None) -> None: ...

    def perform_refund(self, call: Call, tour: Tour) -> None:
        note(tour.folder, "calls", f"refund {tour.name}")

    def perform_log_in(self, call: Call, password: str) -> None: ...


cards = Cards()
turns = Turns()
new_password = Event("new_password", str)
returned = Event("returned", bool)


@Flow.define(services=[cards, turns])
async def book(tx: Tx, tour: Tour) -> None:
    await tx.step(cards.prepare_pay, tour)
    await turns.take(tx, tour.account)


@Flow.define(services=[cards, turns])
async def refund(tx: Tx, tour: Tour) -> None:
    await turns.take(tx, tour.account)
    await tx.step(cards.perform_refund, tour)


@Flow.define(services=[cards, turns], events=[returned], deadline_ms=300_000)
async def rent(tx: Tx, tour: Tour) -> tuple[float, float]:
    await turns.take(tx, tour.account)
    granted = tx.now
    await tx.step(cards.prepare_pay, tour)
    paid = tx.now
    await tx.step(cards.perform_log_in, paid.isoformat())
    await tx.wait(returned)
    return granted.timestamp(), paid.timestamp()


@Flow.define(services=[cards, turns], deadline_ms=300_000)
async def buy(tx: Tx, tour: Tour) -> None:
    await turns.take(tx, tour.account)
    await tx.step(cards.prepare_pay, tour)


@Flow.define(services=[cards], events=[new_password])
async def log_in(tx: Tx, tour: Tour) -> None:
    await tx.step(cards.perform_log_in, tour.password, may_abort=True)
    await tx.wait(new_password)


@Flow.define(services=[])
async def reset(tx: Tx, tour: Tour) -> None:
    tx.signal(new_password, tour.password, key=tour.name)


@Flow.define(services=[])
async def report(tx: Tx, result: BatchResult) -> BatchResult:
    return result


@Flow.define(services=[])
async def invite(tx: Tx, tour: Tour) -> None:
    tx.start_all(log_in, dict.fromkeys(["ann", "bob", "cem"], tour), key=tour.name, then=report)


app = App(flows=[book, rent, refund, buy, log_in, reset, report, invite])
