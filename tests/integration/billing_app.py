"""An app whose flows, series and schedules charge a provider that honours idempotency keys."""

import time
from datetime import UTC, datetime, timedelta

from pydantic import BaseModel

from raytx import App, Call, Flow, Saga, Schedule, Service, Step, Tx

DAY = timedelta(days=1)
# The provider's books: what was charged or mailed under each idempotency key.
charged: dict[str, str] = {}
mailed: list[str] = []
broken: set[str] = set()


class Bill(BaseModel):
    what: str
    period: int = 1


class Cards(Service):
    name = "cards"
    keys_kept_ms = timedelta(days=1)

    async def prepare_charge(self, call: Call, request: Bill) -> Bill:
        charged[call.idempotency_key] = f"{request.what}/{request.period}"
        return request

    async def commit_charge(self, call: Call, request: Bill, result: Bill) -> None: ...

    async def rollback_charge(self, call: Call, request: Bill, result: Bill | None) -> None: ...


class Mail(Service):
    name = "mail"
    keys_kept_ms = timedelta(days=1)

    async def perform_send(self, call: Call, request: Bill) -> Bill:
        if "mail" in broken:
            raise ConnectionError("the mail server is down")
        mailed.append(request.what)
        return request


async def run_collect(tx: Tx, bill: Bill) -> str:
    await tx.step(cards.prepare_charge, bill)
    return f"paid {bill.what}"


async def run_renew(tx: Tx, bill: Bill) -> None:
    """Has no external step, and computes its delays from the current time."""
    await tx.sleep(DAY)
    tx.start(collect, bill, key=f"collect/{bill.what}/{bill.period}")
    following = Bill(what=bill.what, period=bill.period + 1)
    tx.start("renew", following, key=f"renew/{bill.what}/{following.period}")


async def run_later(tx: Tx, bill: Bill) -> None:
    tx.start(fee, bill, key=f"fee/{bill.what}", at=tx.now + bill.period * DAY)


async def run_announce(tx: Tx, bill: Bill) -> None:
    tx.after_commit(mail.perform_send, bill)


async def run_nothing(tx: Tx, bill: Bill) -> None: ...


cards = Cards()
mail = Mail()
collect = Flow(name="collect", input=Bill, run=run_collect, services=[cards])
renew = Flow(name="renew", input=Bill, run=run_renew, services=[])
later = Flow(name="later", input=Bill, run=run_later, services=[])
announce = Flow(name="announce", input=Bill, run=run_announce, services=[mail])
nothing = Flow(name="nothing", input=Bill, run=run_nothing, services=[])
charge = Step(name="charge", service="cards", request=lambda c: c.input, compensation="void")
fee = Saga(name="fee", input=Bill, steps=[charge], labels=lambda bill: {"what": bill.what})
SAGAS = [collect, renew, later, announce, nothing, fee]
app = App(services=[cards, mail], flows=SAGAS)

# A daily tick, about half a day from now.
CRON = f"0 {(datetime.fromtimestamp(time.time(), UTC).hour + 12) % 24} * * *"
scheduled = App(
    services=[cards, mail],
    flows=SAGAS,
    schedules=[
        Schedule("nightly", fee, cron=CRON, input=lambda at: Bill(what=str(at.date()))),
        Schedule("harmless", nothing, cron=CRON, input=lambda at: Bill(what="")),
    ],
)
