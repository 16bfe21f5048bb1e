"""A hangar, whose open rentals declare no order of rollbacks, and read the time after a step.

Its flows must keep their steps, because the samples of release 0.13.0 and of formats 32 and 33 were
made with them.
"""

import asyncio
from datetime import timedelta

from pydantic import BaseModel

from raytx import Abort, App, Call, Event, Flow, Saga, Service, Step, Tx

APP = "release.hangar:app"
BOOT = timedelta(milliseconds=300)
# The step and the pilot of each rollback that has succeeded in this process.
UNDONE: list[tuple[str, str]] = []
# The pilots whose planes cannot be returned for now.
GROUNDED: set[str] = set()


class Rental(BaseModel):
    pilot: str


class Hangar(Service):
    name = "hangar"
    call_ms_max = 1_000
    commit_bay = commit_plane = commit_flight = None

    async def prepare_bay(self, call: Call, rental: Rental) -> None: ...

    async def rollback_bay(self, call: Call, rental: Rental, result: None) -> None:
        UNDONE.append(("bay", rental.pilot))

    async def prepare_plane(self, call: Call, rental: Rental) -> None:
        await asyncio.sleep(BOOT.total_seconds())

    async def rollback_plane(self, call: Call, rental: Rental, result: None) -> None:
        if rental.pilot in GROUNDED:
            raise ConnectionResetError
        UNDONE.append(("plane", rental.pilot))

    async def prepare_flight(self, call: Call, rental: Rental) -> None:
        raise ConnectionRefusedError

    async def rollback_flight(self, call: Call, rental: Rental, result: None) -> None: ...


hangar = Hangar()
landed = Event("landed", bool)


@Flow.define(services=[hangar], events=[landed])
async def rent(tx: Tx, rental: Rental) -> bool:
    """Return whether the time has advanced during the steps."""
    began = tx.now
    await tx.step(hangar.prepare_bay, rental)
    await tx.step(hangar.prepare_plane, rental)
    has_advanced = tx.now > began
    if not await tx.wait(landed):
        raise Abort("CRASHED")
    return has_advanced


def _step(name: str, *after: str) -> Step:
    return Step(
        name=name, service="hangar", request=lambda c: c.input, after=after, compensation="undo"
    )


charter = Saga(
    name="charter",
    input=Rental,
    steps=[_step("bay"), _step("plane", "bay"), _step("flight", "plane")],
)

app = App(flows=[rent, charter])
