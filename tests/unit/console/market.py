"""An app with flows and a serializable service, and a log with its flows in every condition."""

from __future__ import annotations

from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Literal

from pydantic import BaseModel, Field, SecretStr

from raytx import (
    Abort,
    App,
    Event,
    Flow,
    Refused,
    SerializableService,
    Service,
    State,
    StepFailed,
    Tx,
)
from raytx.definitions.definition import encode_plain
from raytx.wire.messages import FlowWait
from raytx.wire.records import (
    Begun,
    Decided,
    Decision,
    Ended,
    FlowEnd,
    LoggedStep,
    Parked,
    Record,
    Signalled,
    Staged,
    StepAnswer,
    Woken,
)
from unit.console.site import BEGAN_MS, HOSTILE, transaction_id

PATH = "unit.console.market:app"
DAY_MS = 86_400_000


class Order(BaseModel):
    order_id: str
    account: str = "ann"
    amount_minor: int = 125_000


class Label(BaseModel):
    tracking: str = ""


class Verdict(BaseModel):
    approved: bool = Field(description="Whether the order may be shipped.")
    reason: str = Field("", max_length=200)


class Speed(Enum):
    SLOW = 1
    FAST = 2


class Quote(BaseModel):
    price: Decimal
    parcels: int = Field(ge=1)
    day: date
    speed: Speed = Speed.SLOW
    currency: Literal["EUR", "GBP", "USD", "CHF", "SEK"] = "GBP"
    weight: float | None = 1.5
    pin: SecretStr
    # The alias collides with the name of one of the form's own inputs.
    item: str = Field("box", alias="stage")


class Packed(BaseModel):
    labels: list[Label]
    insured: bool = True


class Carrier(Service):
    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__()

    def prepare_book(self, state: State, request: Order) -> Label | Refused:
        if self.name == "post":
            return Refused("FULL", "no room this week")
        return Label(tracking=f"VAN-{request.order_id}")

    def commit_book(self, state: State, request: Order, result: Label) -> None: ...

    def rollback_book(self, state: State, request: Order, result: Label) -> None: ...


class Wallet(SerializableService):
    name = "wallet"

    def transact_charge(self, state: State, request: Order) -> Label:
        state[request.account] = state.get(request.account, 0) - request.amount_minor
        return Label()


post = Carrier("post")
van = Carrier("van")
wallet = Wallet()
approval = Event("approval", Verdict)


async def place(tx: Tx, order: Order) -> Label:
    try:
        label = await tx.step(post.prepare_book, order)
    except StepFailed:
        label = await tx.step(van.prepare_book, order)
    verdict = await tx.wait(approval, timeout=timedelta(days=3))
    if not verdict.approved:
        raise Abort("REJECTED", verdict.reason)
    await tx.step(wallet.transact_charge, order)
    return label


checkout = Flow(
    name="checkout",
    input=Order,
    run=place,
    services=[post, van, wallet],
    events=[approval, Event("quote", Quote), Event("packed", Packed)],
    business_key=lambda order: order.order_id,
)
app = App(services=[post, van, wallet], flows=[checkout])
SLEEPING, TIMER, WITH_ITEM, COMMITTED, PARKED, CANCELLED, AWAKE = map(transaction_id, range(7))
ITEM = f"tok_item {HOSTILE}"


def _asleep(number: int, event: str = "approval", item: str = "") -> list[Record]:
    txn = transaction_id(number)
    at_ms = BEGAN_MS + number * 60_000
    label = encode_plain({"tracking": "VAN-1"})
    return [
        _begun(number),
        Staged(
            txn, number=0, at_ms=at_ms + 1, answers=[], steps=[LoggedStep("book", "post", "book")]
        ),
        Staged(
            txn,
            number=1,
            at_ms=at_ms + 5,
            answers=[StepAnswer("book", code="FULL", message="no room")],
            steps=[LoggedStep("book.2", "van", "book")],
        ),
        Staged(
            txn,
            number=2,
            at_ms=at_ms + 9,
            answers=[StepAnswer("book.2", label)],
            steps=[],
            wait=FlowWait(event, item, at_ms + 9, at_ms + 3 * DAY_MS),
        ),
    ]


def _begun(number: int) -> Begun:
    at_ms = BEGAN_MS + number * 60_000
    order = f"order-{number}"
    data = encode_plain({"order_id": order})
    return Begun(
        transaction_id(number),
        order,
        b"f" * 16,
        "checkout",
        version=1,
        input=data,
        began_ms=at_ms,
        deadline_ms=at_ms + 30_000,
        duration_ms=30_000,
        business_key=order,
        is_flow=True,
    )


def _approved(txn: str) -> list[Record]:
    body = encode_plain({"approved": True, "reason": HOSTILE, "pin": SecretStr("canary")})
    at_ms = BEGAN_MS + DAY_MS
    return [
        Signalled(txn, "approval", item="", body=body, sender="ann", at_ms=at_ms),
        Woken(txn, 2, at_ms + 2),
    ]


def flow_records() -> list[Record]:
    value = encode_plain({"tracking": "VAN-1", "card_token": "canary"})
    end = FlowEnd(
        [StepAnswer("charge", encode_plain({}))],
        [LoggedStep("charge", "wallet", "charge")],
        performs=[],
        value=value,
    )
    at_ms = BEGAN_MS + DAY_MS + 9
    return [
        *_asleep(0),
        *_asleep(1, event=""),
        *_asleep(2, item=ITEM),
        *_asleep(3),
        *_approved(COMMITTED),
        Decided(
            COMMITTED, Decision.COMMIT, at_ms, execution=1, commits=["book.2", "charge"], flow=end
        ),
        Ended(COMMITTED, at_ms + 4),
        *_asleep(4),
        *_approved(PARKED),
        Parked(
            PARKED, step="", code="E_REPLAY", message="on replay, the flow returned", at_ms=at_ms
        ),
        *_asleep(5),
        Decided(CANCELLED, Decision.ABORT, at_ms, "E_CANCELLED", "cancelled by bob"),
        _begun(6),
    ]


def lock_wait(transaction: str, key: str | None, holder: str, since_ms: int) -> dict[str, Any]:
    return {
        "transaction": transaction,
        "step": "charge",
        "key": key,
        "holder": holder,
        "since_ms": since_ms,
    }
