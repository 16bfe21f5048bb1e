"""Orders whose stock commits last: that of `app.py`, and one that pays at a provider instead."""

import asyncio

from benchmarks.network.app import Order, Stock, Wallets, place
from benchmarks.network.workload import PROVIDER_S
from raytx import App, Call, Flow, Service


class LastStock(Stock):
    commits_last = True


class Provider(Service):
    """Takes the place of the wallets. It authorizes a payment, and later captures or voids it."""

    name = "wallets"

    async def prepare_pay(self, _call: Call, _order: Order) -> None:
        await asyncio.sleep(PROVIDER_S)

    async def commit_pay(self, _call: Call, _order: Order, _result: None) -> None:
        await asyncio.sleep(PROVIDER_S)

    async def rollback_pay(self, _call: Call, _order: Order, _result: None) -> None:
        await asyncio.sleep(PROVIDER_S)


def _app_with(*services: Service) -> App:
    return App(
        services, [Flow(name="order", input=Order, run=place, services=services)], edition=2027
    )


databases = _app_with(LastStock(), Wallets())
provider = _app_with(LastStock(), Provider())
