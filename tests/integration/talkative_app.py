"""An app with every kind of step, whose handlers write log lines."""

import logging
import os
from datetime import timedelta

from loguru import logger
from psycopg import Connection
from pydantic import RootModel

from raytx import (
    App,
    Call,
    DatabaseService,
    Flow,
    Refused,
    SerializableService,
    Service,
    State,
    StepError,
    Tx,
)


def say(handler: str) -> None:
    logger.info(f"loguru in {handler}")
    logging.getLogger("talkative").warning("logging in %s", handler)


class Cards(Service):
    name = "cards"

    def prepare_charge(self, call: Call, customer: str) -> str:
        say("prepare_charge")
        return f"receipt of {customer}"

    async def commit_charge(self, call: Call, customer: str, result: str) -> None:
        say("commit_charge")

    def rollback_charge(self, call: Call, customer: str, result: str | None) -> None:
        say("rollback_charge")

    def query_rate(self, call: Call, customer: str) -> int:
        return 1

    def perform_pay(self, call: Call, customer: str) -> None:
        pass


class Seats(Service):
    name = "seats"

    def prepare_hold(self, state: State, customer: str) -> Refused | None:
        say("prepare_hold")
        return Refused("FULL") if customer == "latecomer" else None

    def commit_hold(self, state: State, customer: str, result: None) -> None:
        pass

    def rollback_hold(self, state: State, customer: str, result: None) -> None:
        pass


class Points(SerializableService):
    name = "points"

    def transact_earn(self, state: State, customer: str) -> None:
        say("transact_earn")
        state[customer] = 1


class Store(DatabaseService):
    name = "store"
    url = os.environ.get("RAYTX_TALKATIVE_URL", "postgresql:///unset")

    def transact_record(self, db: Connection, customer: str) -> None:
        say("transact_record")
        db.execute("INSERT INTO visits VALUES (%s)", [customer])

    def transact_upgrade(self, db: Connection, customer: str) -> Refused | None:
        return Refused("NO_UPGRADE")

    def prepare_note(self, db: Connection, customer: str) -> None:
        db.execute("INSERT INTO visits VALUES (%s)", [customer])

    commit_note = None

    def rollback_note(self, db: Connection, customer: str, result: None) -> None:
        db.execute("DELETE FROM visits WHERE customer = %s", [customer])

    def prepare_count(self, db: Connection, customer: str) -> None:
        db.execute("INSERT INTO visits VALUES ('somebody')")

    commit_count = None
    rollback_count = None


cards = Cards()
seats = Seats()
points = Points()
store = Store()


@Flow.define(services=[cards, seats, store])
async def book(tx: Tx, name: RootModel[str]) -> None:
    customer = name.root
    await tx.step(cards.query_rate, customer)
    await tx.step(cards.prepare_charge, customer)
    await tx.step(store.prepare_note, customer)
    await tx.step(store.prepare_count, customer, name="count_tok_abc123456")
    await tx.sleep(timedelta(milliseconds=1))
    await tx.step(seats.prepare_hold, customer)
    try:
        await tx.step(store.transact_upgrade, customer)
    except StepError:
        await tx.step(store.transact_record, customer)
    tx.after_commit(cards.perform_pay, customer)


@Flow.define(services=[cards, points])
async def reward(tx: Tx, name: RootModel[str]) -> None:
    customer = name.root
    await tx.step(cards.perform_pay, customer)
    await tx.step(points.transact_earn, customer)


app = App(flows=[book, reward])
