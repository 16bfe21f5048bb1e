"""A traveller flies home with `north` if `south` is full, and earns miles either way."""

from airline import Booking
from trips import north, south

from raytx import App, Flow, SerializableService, State, StepError, Tx


class Miles(SerializableService):
    name = "miles"

    def transact_earn(self, state: State, request: Booking) -> Booking:
        state.add(request.traveller, 500)
        return request


miles = Miles()


@Flow.define(services=[miles, north, south], example=lambda _: Booking(flight="7", traveller="ada"))
async def home(tx: Tx, booking: Booking) -> None:
    await tx.step(miles.transact_earn, booking)
    try:
        await tx.step(south.transact_book, booking)
    except StepError:
        await tx.step(north.transact_book, booking)


app = App(flows=[home])
