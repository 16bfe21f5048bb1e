"""An app whose requests, results and events are not models."""

from dataclasses import dataclass
from decimal import Decimal

from pydantic import BaseModel, PositiveInt

from raytx import App, Call, Event, Flow, Refused, SerializableService, Service, State, Tx


@dataclass
class Line:
    sku: str
    price: Decimal


class Basket(BaseModel):
    seat: str


class Hall(SerializableService):
    name = "hall"

    def transact_book(self, state: State, seat: str) -> str | Refused:
        if seat in state:
            return Refused("TAKEN")
        state[seat] = True
        return seat

    def transact_count(self, state: State, _: None) -> None:
        state.add("orders", 1)

    def transact_price(self, state: State, lines: list[Line]) -> tuple[Line, Decimal]:
        return lines[0], sum(line.price for line in lines)

    def query_orders(self, state: State, _: None) -> int:
        return state.get("orders", 0)

    def query_line(self, state: State, seat: str) -> Line | None:
        return Line(seat, Decimal("1.10")) if seat in state else None


class Cards(Service):
    name = "cards"

    async def prepare_charge(self, call: Call, cents: PositiveInt) -> int:
        return 0

    async def commit_charge(self, call: Call, cents: int, result: int) -> None:
        assert cents == 110
        assert result == 0

    async def rollback_charge(self, call: Call, cents: int, result: int | None) -> None: ...

    def perform_receipt(self, state: State, seats: set[str]) -> None:
        state[min(seats)] = type(seats).__name__


async def buy(tx: Tx, basket: Basket) -> str:
    seat = await tx.step(hall.transact_book, basket.seat)
    nothing = await tx.step(hall.transact_count, None)
    line, total = await tx.step(hall.transact_price, [Line(seat, Decimal("1.10"))])
    await tx.step(cards.prepare_charge, int(100 * total))
    tx.after_commit(cards.perform_receipt, {seat})
    return repr([nothing, line, await tx.wait(agreed), await tx.wait(ping)])


hall = Hall()
cards = Cards()
agreed = Event("agreed", bool)
ping = Event("ping", None)
flow = Flow(
    name="buy",
    input=Basket,
    run=buy,
    services=[hall, cards],
    events=[agreed, ping],
    example=lambda n: Basket(seat=f"{n}A"),
)
app = App(services=[hall, cards], flows=[flow], allow=["cards.unstable_key"])
