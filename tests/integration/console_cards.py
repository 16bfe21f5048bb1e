"""An app whose card provider fails on request. The switches are files, so that it runs on Ray."""

from datetime import timedelta
from pathlib import Path

from pydantic import BaseModel

from raytx import Abort, App, Call, Event, Flow, Refused, RetryPolicy, Service, Tx


class Order(BaseModel):
    folder: str
    card_token: str = "tok_canary"
    is_in_stock: bool = True

    def has(self, trouble):
        return (Path(self.folder) / trouble).exists()


class Authorization(BaseModel):
    id: str


class Approval(BaseModel):
    approval_token: str = ""
    limit: int


class Cards(Service):
    name = "cards"
    call_ms_max = 500
    keys_kept_ms = timedelta(days=1)

    async def prepare_charge(self, call: Call, order: Order) -> Authorization | Refused:
        if order.has("down"):
            raise ConnectionError("503 Service Unavailable")
        return Refused("DECLINED") if order.has("declining") else Authorization(id="auth-1")

    async def commit_charge(self, call: Call, order: Order, result: Authorization) -> None:
        (Path(order.folder) / f"{call.reference}.captured").touch()

    async def rollback_charge(self, call: Call, order: Order, result: Authorization | None) -> None:
        if order.has("no-voids"):
            raise ValueError("NO_VOID")


cards = Cards()
APPROVAL = Event("approval", Approval)


@Flow.define(services=[cards])
async def buy(tx: Tx, order: Order) -> None:
    await tx.step(cards.prepare_charge, order, finish_retry=RetryPolicy(attempts_max=2))
    if not order.is_in_stock:
        raise Abort("OUT_OF_STOCK")


@Flow.define(services=[], events=[APPROVAL])
async def collect(tx: Tx, order: Order) -> list[int]:
    """Return the lengths of two approvals' tokens, since tokens themselves are redacted."""
    first = await tx.receive(APPROVAL)
    second = await tx.receive(APPROVAL)
    return [len(first.body.approval_token), len(second.body.approval_token)]


@Flow.define(services=[])
async def fan_out(tx: Tx, order: Order) -> None:
    for number in range(500):
        tx.start(remind, order, key=f"reminder-{number}")


@Flow.define(services=[])
async def remind(tx: Tx, order: Order) -> None: ...


app = App(flows=[buy, collect, fan_out, remind])
