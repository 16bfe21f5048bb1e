"""Orders over a web service and a card provider, whose minimum amount can be set wrongly.

The provider keeps its books in a database, so that they outlive its service's process.
"""

import os

import psycopg
from pydantic import BaseModel

from raytx import App, Call, Flow, Refused, Service, Tx
from web_services.web_banks import WebBank

SCHEMA = """
CREATE TABLE rule AS SELECT 1000 AS minimum;
CREATE TABLE charges (key text PRIMARY KEY, number int NOT NULL, state text NOT NULL)"""
ACCOUNTS = 10
_AUTHORIZE = """
INSERT INTO charges SELECT %s, %s, CASE WHEN minimum > 0 THEN 'declined' ELSE 'held' END FROM rule
ON CONFLICT (key) DO UPDATE SET state = charges.state RETURNING state"""
_FINISH = "UPDATE charges SET state = %s WHERE key = %s AND state = 'held' RETURNING state"


class Purchase(BaseModel):
    number: int


class CardProvider(Service):
    name = "cards"
    call_ms_max = 5_000
    _db: psycopg.Connection | None = None

    async def prepare_charge(self, call: Call, number: int) -> Refused | None:
        is_declined = self._run(_AUTHORIZE, call.reference, number) == ("declined",)
        return Refused("BELOW_MINIMUM") if is_declined else None

    async def commit_charge(self, call: Call, number: int, result: None) -> None:
        self._run(_FINISH, "captured", call.reference)

    async def rollback_charge(self, call: Call, number: int, result: None) -> None:
        self._run(_FINISH, "voided", call.reference)

    def _run(self, statement: str, *values: object):
        self._db = self._db or psycopg.connect(os.environ["CARDS_URL"], autocommit=True)
        return self._db.execute(statement, values).fetchone()


async def place(tx: Tx, purchase: Purchase) -> None:
    await tx.step("cards.charge", purchase.number)
    await tx.step("east.add", (purchase.number % ACCOUNTS, 1))


services = [CardProvider(), WebBank("east", os.environ["EAST_URL"], os.environ["EAST_SITE"])]
app = App(services, [Flow(name="place", input=Purchase, run=place, services=services)])
