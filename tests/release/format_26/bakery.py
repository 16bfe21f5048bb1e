"""An app whose database commits last, beside raytx's own state. A cake waits until it is collected."""

from psycopg import Connection
from pydantic import BaseModel

from raytx import App, DatabaseService, Event, Flow, SerializableService, State, Tx


class Pastry(BaseModel):
    name: str


class Oven(DatabaseService):
    name = "oven"
    transaction_isolation = "READ COMMITTED"
    commits_last = True

    def transact_bake(self, db: Connection, name: str) -> int:
        return db.execute("INSERT INTO pastries (name) VALUES (%s) RETURNING id", [name]).fetchone()[0]


class Stamps(SerializableService):
    name = "stamps"

    def transact_stamp(self, state: State, name: str) -> None:
        state[name] = state.get(name, 0) + 1

    def query_of(self, state: State, name: str) -> int:
        return state.get(name, 0)


async def sell(tx: Tx, pastry: Pastry) -> int:
    await tx.step("stamps.stamp", pastry.name)
    if pastry.name == "cake":
        await tx.wait(collected)
    return await tx.step("oven.bake", pastry.name)


services = [Oven(), Stamps()]
collected = Event("collected", bool)
app = App(services, [Flow(name="sell", input=Pastry, run=sell, services=services, events=[collected])])
