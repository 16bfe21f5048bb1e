"""Orders whose stock commits last: that of `app.py`, and two that pay at a provider instead."""

import asyncio
from collections.abc import Awaitable, Callable

from sqlalchemy.orm import Session

from benchmarks.network.app import Order, Stock, Wallets, place
from benchmarks.network.orm import sell_one
from benchmarks.network.workload import PROVIDER_S, SLOW_PROVIDER_S
from raytx import App, Call, Flow, Service, Tx

# DBOS has no deadline, so a slow sale must not abort here either.
DEADLINE_MS = 300_000


class LastStock(Stock):
    commits_last = True

    def transact_sell_one(self, session: Session, order: Order) -> None:
        sell_one(session, order.number, order.item)


class SerializableStock(LastStock):
    transaction_isolation = "SERIALIZABLE"


class Provider(Service):
    """Takes the place of the wallets. It authorizes a payment, and later captures or voids it."""

    name = "wallets"

    async def prepare_pay(self, _call: Call, _order: Order) -> None:
        await asyncio.sleep(PROVIDER_S)

    async def commit_pay(self, _call: Call, _order: Order, _result: None) -> None:
        await asyncio.sleep(PROVIDER_S)

    async def rollback_pay(self, _call: Call, _order: Order, _result: None) -> None:
        await asyncio.sleep(PROVIDER_S)

    async def prepare_charge(self, _call: Call, _order: Order) -> None:
        await asyncio.sleep(SLOW_PROVIDER_S)

    async def commit_charge(self, _call: Call, _order: Order, _result: None) -> None:
        await asyncio.sleep(SLOW_PROVIDER_S)

    async def rollback_charge(self, _call: Call, _order: Order, _result: None) -> None:
        await asyncio.sleep(SLOW_PROVIDER_S)


async def buy(tx: Tx, order: Order) -> None:
    await tx.step("wallets.charge", order)
    await tx.step("stock.sell_one", order)


def _app_with(*services: Service, **flows: Callable[[Tx, Order], Awaitable[None]]) -> App:
    defined = [
        Flow(name=name, input=Order, run=run, services=services, deadline_ms=DEADLINE_MS)
        for name, run in flows.items()
    ]
    return App(services, defined)


databases = _app_with(LastStock(), Wallets(), order=place)
provider = _app_with(LastStock(), Provider(), order=place, sale=buy)
serializable_provider = _app_with(SerializableStock(), Provider(), order=place, sale=buy)
