"""Machines that run on a limited number of GPUs, at a cloud that can be switched off."""

from contextlib import suppress
from datetime import timedelta
from pathlib import Path

from pydantic import BaseModel

from integration.hotel_app import HotelBooks
from raytx import Abort, App, Call, Event, Flow, NotSent, RetryPolicy, Service, State, StepError, Tx

# The rollback of a machine is parked after two tries, and then retried twice a second.
IMPATIENT = RetryPolicy(attempts_max=2, backoff_ms_max=500)


class Rental(BaseModel):
    folder: str
    # When the cloud fails: "before" the machine is started, or "after" that.
    outage: str = "after"
    waits: bool = False

    @property
    def books(self):
        return HotelBooks(Path(self.folder))


class Pool(Service):
    name = "pool"

    def prepare_gpu(self, state: State, rental: Rental, size: str) -> None:
        state[size] = state.get(size, 0) + 1

    def commit_gpu(self, state: State, result: None) -> None: ...

    def rollback_gpu(self, state: State, rental: Rental, size: str, result: None) -> None:
        state[size] -= 1

    def query_taken(self, state: State) -> dict[str, int]:
        return {size: state.get(size, 0) for size in ("large", "small")}


class Cloud(Service):
    name = "cloud"
    commit_machine = None

    async def prepare_machine(self, call: Call, rental: Rental) -> None:
        if rental.outage == "before":
            raise NotSent
        rental.books.hold("machine")

    async def rollback_machine(self, call: Call, rental: Rental, result: None) -> None:
        if not rental.books.is_on("recovered"):
            raise ConnectionRefusedError
        rental.books.release("machine.room")


pool = Pool()
cloud = Cloud()
stop = Event("stop", bool)


@Flow.define(services=[pool, cloud])
async def rent(tx: Tx, rental: Rental) -> None:
    await tx.step(pool.prepare_gpu, rental, "large")
    await tx.step(
        cloud.prepare_machine,
        rental,
        prepare_retry=RetryPolicy(attempts_max=2),
        finish_retry=IMPATIENT,
    )
    raise Abort("BOOT_FAILED")


@Flow.define(services=[pool, cloud], events=[stop])
async def rent_any(tx: Tx, rental: Rental) -> None:
    with suppress(Abort, StepError):
        async with tx.attempt():
            await rent(tx, rental)
    await tx.step(pool.prepare_gpu, rental, "small", timeout=timedelta(seconds=20))
    if rental.waits:
        await tx.wait(stop)


app = App(flows=[rent, rent_any])
