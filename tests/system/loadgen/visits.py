"""Flows that wait, and flows with bugs, as workloads."""

from datetime import timedelta

from pydantic import BaseModel

from raytx import Abort, App, Event, Flow, RetryPolicy, SerializableService, State, Tx

DAY = timedelta(days=1)
ONCE = RetryPolicy(attempts_max=1, attempt_timeout_ms=30_000)


class Visit(BaseModel):
    number: int = 0


class Desk(SerializableService):
    name = "desk"

    def transact_greet(self, state: State, number: int) -> int:
        return {}[number]


desk = Desk()
admit = Event("admit", bool)
guest = Event("guest", Visit)
leave = Event("leave", None)


async def waits(tx: Tx, visit: Visit) -> None:
    if not await tx.wait(admit, timeout=DAY, item="front door"):
        raise Abort("TURNED_AWAY")
    await tx.sleep(timedelta(milliseconds=20))
    for _ in range(2):
        while (await tx.receive(guest, leave, timeout=DAY)).event != "leave":
            pass


async def raises(tx: Tx, visit: Visit) -> None:
    if visit.number % 2:
        raise KeyError("room")


async def raises_late(tx: Tx, visit: Visit) -> None:
    await tx.wait(admit, timeout=DAY)
    raise KeyError("room")


async def handler_raises(tx: Tx, visit: Visit) -> None:
    await tx.step(desk.transact_greet, visit.number, prepare_retry=ONCE)


waiting, broken, broken_late, broken_handler = flows = [
    Flow(
        name=run.__name__,
        input=Visit,
        run=run,
        services=[desk],
        events=[admit, guest, leave],
        example=lambda number: Visit(number=number),
    )
    for run in (waits, raises, raises_late, handler_raises)
]
app = App(services=[desk], flows=flows)
