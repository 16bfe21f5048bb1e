"""The serializable shop, with a provider that takes 50 ms after the stock step.

raytx load --app benchmarks.slow_provider:app --trace FILE
"""

import asyncio
from dataclasses import replace

from pydantic import BaseModel

from raytx import App, Call, Service, Tx
from raytx.actors.shop import flow

CALL_S = 0.05


class Check(BaseModel):
    order_id: str


class Provider(Service):
    name = "provider"

    async def prepare_check(self, _call: Call, request: Check) -> Check:
        await asyncio.sleep(CALL_S)
        return request

    async def commit_check(self, _call: Call, _request: Check, _result: Check) -> None: ...

    async def rollback_check(self, _call: Call, _request: Check, _result: Check | None) -> None: ...


async def place(tx: Tx, order: flow.Order) -> None:
    await flow.place_serializably(tx, order)
    await tx.step(provider.prepare_check, Check(order_id=order.order_id))


shop = flow.serializable_app
provider = Provider()
services = [*shop.services, provider]
order = replace(shop.saga("place_order"), version=99, run=place, services=services)  # type: ignore[call-arg]  # it is a `Flow`
app = App(services=services, sagas=[order, *shop.sagas], opening=shop.opening)
