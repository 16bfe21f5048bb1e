"""A checkout over two web banks and a provider, and a schedule that ticks once a minute."""

import os
from pathlib import Path

from pydantic import BaseModel

from raytx import App, Call, Flow, Schedule, Service, Tx, Web, WebService

NAMES = ("east", "west")


class Order(BaseModel):
    number: int


class Bank(WebService):
    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__(secret=os.environ.get("BANKS_SECRET"))

    def transact_enter(self, web: Web, account: int) -> int:
        add = web.build_request("POST", ["accounts", account], json={"amount": 1})
        enter = web.build_request("POST", "/entries", json={"account": account})
        return web.send_all([add, enter])[1].json()["entry"]["id"]


class Cards(Service):
    """Leaves a file for each distinct call."""

    name = "cards"
    call_ms_max = 5_000

    async def prepare_charge(self, call: Call, request: int) -> None:
        _note(call, request, "authorized")

    async def commit_charge(self, call: Call, request: int, result: None) -> None:
        _note(call, request, "captured")

    async def rollback_charge(self, call: Call, request: int, result: None) -> None:
        _note(call, request, "voided")


def _note(call: Call, number: int, what: str) -> None:
    Path(os.environ["CHARGES"], f"{number} {call.reference}.{what}").touch()


async def checkout(tx: Tx, order: Order) -> None:
    await tx.step("east.enter", order.number % 10)
    await tx.step("cards.charge", order.number)
    await tx.step("west.enter", order.number % 10)


async def tick(tx: Tx, order: Order) -> int:
    return order.number


services = [*map(Bank, NAMES), Cards()]
flows = [
    Flow(name=run.__name__, input=Order, run=run, services=services) for run in (checkout, tick)
]
minutes = Schedule(
    "minutes", "tick", cron="* * * * *", input=lambda at: Order(number=int(at.timestamp()) // 60)
)
app = App(services, flows, schedules=[minutes])
