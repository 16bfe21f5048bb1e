"""The app of the samples of data formats 16 and 17: a basket that sleeps inside an attempt."""

from contextlib import suppress

from pydantic import BaseModel

from raytx import Abort, App, Event, Flow, SerializableService, State, Tx, WaitTimeout


class Tents(BaseModel):
    count: int


class Rentals(SerializableService):
    name = "rentals"

    def transact_rent(self, state: State, request: Tents) -> Tents:
        state.take("monday", request.count, floor=-10)
        return request

    def transact_give_back(self, state: State, request: Tents) -> Tents:
        state.add("monday", request.count)
        return request

    def query_out(self, state: State, request: Tents) -> Tents:
        return Tents(count=-state.get("monday", 0))


async def run_basket(tx: Tx, tents: Tents) -> None:
    await tx.step(rentals.transact_rent, tents)
    await tx.step(rentals.transact_give_back, await tx.wait(fewer, item="1"))
    with suppress(Abort, WaitTimeout):
        async with tx.attempt():
            await tx.step(rentals.transact_give_back, Tents(count=4))
            await tx.wait(fewer, item="2")
            raise Abort("CHANGED_MIND")


rentals, fewer = Rentals(), Event("fewer", Tents)
app = App(services=[rentals], flows=[Flow(name="basket", input=Tents, run=run_basket, services=[rentals], events=[fewer])])
