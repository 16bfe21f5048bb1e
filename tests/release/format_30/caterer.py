"""A caterer, whose data has an open loss with listed orders, a parked repeat and an open batch.

Its flows must keep their steps, because the samples of formats 30 and 31 were made with them.
"""

from datetime import timedelta

from pydantic import BaseModel

from raytx import App, BatchResult, Call, Event, Flow, Service, Tx

APP = "release.caterer:app"
# The action, the customer and the reference of each call that the provider has got in this process.
CALLS: list[tuple[str, str, str]] = []


class Cake(BaseModel):
    customer: str


class Till(Service):
    name = "till"
    keys_kept_ms = timedelta(days=1)

    async def prepare_charge(self, call: Call, cake: Cake) -> None:
        CALLS.append(("authorize", cake.customer, call.reference))

    async def commit_charge(self, call: Call, cake: Cake, _result: None) -> None:
        CALLS.append(("capture", cake.customer, call.reference))

    async def rollback_charge(self, call: Call, cake: Cake, _result: None) -> None:
        CALLS.append(("void", cake.customer, call.reference))


till = Till()
baked = Event("baked", bool)


@Flow.define(services=[till])
async def sell(tx: Tx, cake: Cake) -> None:
    await tx.step(till.prepare_charge, cake)


@Flow.define(services=[till], events=[baked])
async def bake(tx: Tx, cake: Cake) -> None:
    await tx.step(till.prepare_charge, cake)
    await tx.wait(baked)


@Flow.define(services=[])
async def count(tx: Tx, result: BatchResult) -> int:
    return result.committed


@Flow.define(services=[])
async def cater(tx: Tx, cake: Cake) -> None:
    tx.start_all(bake, {f"cake/{tx.transaction}": cake}, key="party/cakes", then=count)


app = App(flows=[sell, bake, count, cater])
