"""The app of a ferry: a flow that gives up a berth before it waits, and values that plain data cannot express.

Its steps and models must stay as they are: the data in `format_6` and `format_7` was made with it, and every later version runs it.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

from pydantic import BaseModel

from raytx import App, Event, Flow, Refused, Service, State, StepFailed, Tx, WaitTimeout


class Berth(BaseModel):
    name: str


class Deck(BaseModel):
    name: str


class Crossing(BaseModel):
    place: Berth | Deck
    note: str | None = None


class Berths(Service):
    name = "berths"

    def prepare_take(self, state: State, request: Berth) -> Berth | Refused:
        if request.name in state or request.name == "suite":
            return Refused("TAKEN")
        state[request.name] = "held"
        return request

    def commit_take(self, state: State, request: Berth, result: Berth) -> None:
        state[request.name] = "sold"

    def rollback_take(self, state: State, request: Berth, result: Berth) -> None:
        del state[request.name]


berths, boarding = Berths(), Event("boarding", Crossing)


async def run(tx: Tx, crossing: Crossing) -> list[str]:
    berth = Berth(name=crossing.place.name)
    with suppress(StepFailed):
        await tx.gather(tx.step(berths.prepare_take, berth), tx.step(berths.prepare_take, Berth(name="suite")))
    # The stored sleeper outlives any timeout
    with suppress(WaitTimeout):
        await tx.wait(boarding, timeout=timedelta(days=90))
    await tx.step(berths.prepare_take, berth)
    return [type(crossing.place).__name__, *sorted(crossing.model_fields_set)]


cross = Flow(name="cross", input=Crossing, run=run, services=[berths], events=[boarding])
app = App(services=[berths], flows=[cross])
