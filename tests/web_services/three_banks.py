"""A checkout over three web banks, for deployments on Ray. Variables give their addresses."""

import os
from pathlib import Path

from pydantic import BaseModel

from raytx import App, Call, Flow, Service, Tx, Web
from web_services.web_banks import WebBank


class Order(BaseModel):
    number: int


class Bank(WebBank):
    frees_rows_in_outages = True

    def transact_enter(self, web: Web, account: int) -> int:
        take = web.build_request("POST", ["accounts", account], json={"amount": 1})
        enter = web.build_request("POST", "/entries", json={"account": account})
        return web.send_all([take, enter])[1].json()["entry"]["id"]


class Cards(Service):
    """Leaves a file for each charge."""

    name = "cards"
    call_ms_max = 5_000

    async def prepare_charge(self, call: Call, request: tuple[int, int]) -> None:
        Path(os.environ["CHARGES"], "{}.{}".format(*request)).touch()  # noqa: ASYNC240

    async def commit_charge(self, call: Call, request: tuple[int, int], result: None) -> None: ...

    async def rollback_charge(self, call: Call, request: tuple[int, int], result: None) -> None: ...


async def checkout(tx: Tx, order: Order) -> None:
    account = order.number % 10
    entry = await tx.step("east.enter", account)
    await tx.step("west.enter", account)
    await tx.step("cards.charge", (order.number, entry))
    await tx.step("north.enter", account)


NAMES = ("east", "west", "north")
services = [*(Bank(name, None, None) for name in NAMES), Cards()]
app = App(services, [Flow(name="checkout", input=Order, run=checkout, services=services)])
