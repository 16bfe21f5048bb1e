"""The app of a campsite, written against commit 315714b (release 0.2.0).

It stays as it is: the data in the folder `0.2.0-315714b` was made with it, and every later version runs it. While the data was written,
the mail server had an outage, and the bank did not answer for the card "slow". All models share a base, to which tests add fields.
"""

from __future__ import annotations

import json
import os
from datetime import timedelta
from pathlib import Path

from pydantic import BaseModel, ConfigDict, field_serializer
from pydantic.alias_generators import to_camel

from raytx import App, Call, Event, Flow, NotYet, RetryPolicy, Saga, Schedule, SerializableService, Service, State, Step, Tx

HAS_OUTAGE = bool(os.environ.get("CAMPSITE_HAS_OUTAGE"))


class Model(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, validate_by_name=True)


class Item(Model):
    item_count: int = 0


class Hire(Model):
    guest_name: str
    items: list[Item]


class Charge(Model):
    card: str
    amount_minor: int

    @field_serializer("amount_minor", when_used="json")
    def in_pounds(self, amount_minor: int) -> float:
        return amount_minor / 100


class Gear(SerializableService):
    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def transact_buy(self, state: State, request: Item) -> Item:
        state.add("stock", request.item_count)
        return request

    def transact_hire(self, state: State, request: Hire) -> Item:
        count = sum(one.item_count for one in request.items)
        state.take("stock", count)
        state[f"hired/{request.guest_name}"] = count
        return Item(item_count=count)

    def query_free(self, state: State, request: Item) -> Item:
        return Item(item_count=state["stock"] - state.held("stock"))


def note(kind: str, call: Call) -> None:
    """Add a call to the bank's records."""
    with Path(os.environ["CAMPSITE_CALLS"]).open("a") as calls:
        print(json.dumps([call.transaction, kind, call.key, call.request_key]), file=calls)


class Bank(Service):
    name = "bank"

    async def prepare_charge(self, call: Call, request: Charge) -> Charge | NotYet:
        note("prepare", call)
        return NotYet("the bank is busy", retry_after_ms=500) if HAS_OUTAGE and request.card == "slow" else request

    async def commit_charge(self, call: Call, request: Charge, result: Charge) -> None:
        note("commit", call)

    async def rollback_charge(self, call: Call, request: Charge, result: Charge | None) -> None:
        note("rollback", call)


class Mail(Service):
    name = "mail"

    def perform_greet(self, state: State, request: Item) -> Item | NotYet:
        if HAS_OUTAGE:
            return NotYet("the mail server is down", retry_after_ms=5_000)
        state["sent"] = state.get("sent", 0) + 1
        return request

    def query_sent(self, state: State, request: Item) -> Item:
        return Item(item_count=state.get("sent", 0))


tents, stoves, bank, mail = Gear("tents"), Gear("stoves"), Bank(), Mail()
arrived, left = Event("arrived", Item), Event("left", Item)


async def buy(tx: Tx, item: Item) -> None:
    await tx.step(tents.transact_buy, item, name="tents")
    await tx.step(stoves.transact_buy, item, name="stoves", prepare_retry=RetryPolicy(attempt_timeout_ms=30_000))


async def stay(tx: Tx, hire: Hire) -> Charge:
    hired = await tx.step(tents.transact_hire, hire)
    charged = await tx.step(bank.prepare_charge, Charge(card=hire.guest_name, amount_minor=625 * hired.item_count))
    extra = await tx.wait(arrived)
    await tx.step(stoves.transact_hire, Hire(guest_name=hire.guest_name, items=[extra, Item()]), name="stoves")
    await tx.wait(left)
    return charged


async def greet(tx: Tx, item: Item) -> None:
    tx.after_commit(mail.perform_greet, item)


async def invite(tx: Tx, hire: Hire) -> None:
    tx.start("stay", hire, key="sleeping child")
    tx.start(fee, Charge(card="slow", amount_minor=300), key="calling child")
    tx.start(fee, Charge(card="later", amount_minor=400), key="delayed child", at=tx.now + timedelta(seconds=90))


_deposit = Step(name="deposit", service="bank", operation="charge", request=lambda _: Charge(card="own", amount_minor=1), compensation="void")
_charge = Step(name="charge", service="bank", request=lambda context: context.input, compensation="void")
fee = Saga(name="fee", input=Charge, steps=[_deposit, _charge])
SERVICES = [tents, stoves, bank, mail]
FLOWS = [
    Flow(name=run.__name__, input=model, run=run, services=SERVICES, events=[arrived, left])
    for run, model in ((buy, Item), (stay, Hire), (greet, Item), (invite, Hire))]
# Only the writer of the data gets a tick soon
rent = Schedule("rent", fee, cron="* * * * *" if HAS_OUTAGE else "0 3 29 2 *", overlap="skip", input=lambda _: Charge(card="slow", amount_minor=900))
app = App(services=SERVICES, sagas=[fee, *FLOWS], schedules=[rent])
