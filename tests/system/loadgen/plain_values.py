"""A service whose handlers take plain values instead of models."""

from decimal import Decimal

from pydantic import BaseModel

from raytx import Abort, App, Flow, Service, State, Tx


class Entry(BaseModel):
    number: int


class Tallies(Service):
    name = "tallies"

    def prepare_name(self, state: State, name: str) -> None:
        state[name] = "held"

    def commit_name(self, state: State, name: str, result: None) -> None:
        state[name] = "kept"

    def rollback_name(self, state: State, name: str, result: None) -> None:
        del state[name]

    def perform_count(self, state: State, number: int) -> None:
        state["count"] = state.get("count", 0) + number

    def perform_price(self, state: State, price: Decimal) -> None:
        state["price"] = str(Decimal(state.get("price", "0")) + price)

    def perform_tag(self, state: State, tags: list[str]) -> None:
        state["tags"] = state.get("tags", 0) + len(tags)

    def perform_note(self, state: State, note: str | None) -> None:
        state["notes"] = state.get("notes", 0) + 1

    def perform_weigh(self, state: State, grams: dict[str, int]) -> None:
        state["grams"] = state.get("grams", 0) + sum(grams.values())


tallies = Tallies()


@Flow.define(services=[tallies], example=lambda number: Entry(number=number))
async def enter(tx: Tx, entry: Entry) -> None:
    await tx.step(tallies.prepare_name, f"name-{entry.number}")
    if entry.number % 2:
        raise Abort("ODD")
    tx.after_commit(tallies.perform_count, entry.number)
    tx.after_commit(tallies.perform_price, Decimal("1.50"))
    tx.after_commit(tallies.perform_tag, ["a", "b"])
    tx.after_commit(tallies.perform_note, None)
    tx.after_commit(tallies.perform_weigh, {"flour": 500})


app = App(flows=[enter])
