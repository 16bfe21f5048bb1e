"""A checkout over two web banks and a provider, and a schedule that ticks once a minute."""

import os

from card_files import CardFiles
from pydantic import BaseModel

from raytx import App, Flow, Schedule, Tx, Web, WebService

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


async def checkout(tx: Tx, order: Order) -> None:
    await tx.step("east.enter", order.number % 10)
    await tx.step("cards.charge", order.number)
    await tx.step("west.enter", order.number % 10)


async def tick(tx: Tx, order: Order) -> int:
    return order.number


services = [*map(Bank, NAMES), CardFiles()]
flows = [
    Flow(name=run.__name__, input=Order, run=run, services=services) for run in (checkout, tick)
]
minutes = Schedule(
    "minutes", "tick", cron="* * * * *", input=lambda at: Order(number=int(at.timestamp()) // 60)
)
app = App(services, flows, schedules=[minutes])
