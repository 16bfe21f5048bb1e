"""Flows that await a bank's payout. The bank's books are files, so that it also runs on Ray."""

import json
import time
from datetime import timedelta
from decimal import Decimal
from pathlib import Path

import httpx2
from pydantic import BaseModel

from raytx import (
    Abort,
    App,
    Call,
    Event,
    Flow,
    HttpService,
    Refused,
    SerializableService,
    Service,
    State,
    Tx,
)


class Payout(BaseModel):
    folder: str
    payee: str = "Ann Example"


class Paid(BaseModel):
    transfer: str
    fee: Decimal


class BankFolder:
    """A file for each payout, and one for each kind of trouble that is switched on."""

    def __init__(self, path):
        self.path = Path(path)

    def has(self, trouble):
        return (self.path / trouble).exists()

    def switch(self, trouble, *, on):
        if on:
            (self.path / trouble).touch()
        else:
            (self.path / trouble).unlink()

    def payouts(self):
        return len(list(self.path.glob("*.paid")))

    def pay(self, key):
        (self.path / "called").touch()
        while self.has("hanging"):
            time.sleep(0.02)
        if self.has("broken"):
            raise ValueError("the bank has failed before the payout")
        (self.path / f"{key}.paid").touch()
        if self.has("garbled"):
            raise ValueError("the bank's answer cannot be read")
        return Paid(transfer="t1", fee=Decimal("0.10"))


class Bank(Service):
    name = "bank"
    call_ms_max = 1_000
    keys_kept_ms = timedelta(days=1)

    def perform_pay(self, call: Call, payout: Payout) -> Paid | Refused:
        folder = BankFolder(payout.folder)
        return Refused("OVER_LIMIT") if folder.has("refusing") else folder.pay(call.idempotency_key)


class Books(SerializableService):
    name = "books"

    def transact_book(self, state: State, entry: tuple[Payout, Paid]) -> Refused | None:
        if BankFolder(entry[0].folder).has("closed"):
            return Refused("BOOKS_CLOSED")
        state[entry[1].transfer] = str(entry[1].fee)
        return None


def answer_over_http(request):
    sent = json.loads(request.content)
    folder = BankFolder(sent["request"]["folder"])
    if folder.has("refusing"):
        return httpx2.Response(409, json={"key": sent["key"], "code": "OVER_LIMIT"})
    result = folder.pay(request.headers["Idempotency-Key"]).model_dump(mode="json")
    return httpx2.Response(200, json={"key": sent["key"], "result": result})


bank = Bank()
books = Books()
remote_bank = HttpService(
    "remote_bank",
    "http://127.0.0.1:1/bank",
    after_commit={"pay": (Payout, Paid)},
    transport=httpx2.MockTransport(answer_over_http),
)
CONFIRMED = Event("confirmed", bool)


@Flow.define(services=[bank, books], example=lambda _: Payout(folder="."))
async def pay_out(tx: Tx, payout: Payout) -> Paid:
    paid = await tx.step(bank.perform_pay, payout)
    await tx.step(books.transact_book, (payout, paid))
    return paid


@Flow.define(services=[remote_bank])
async def pay_over_http(tx: Tx, payout: Payout) -> Paid:
    return await tx.step("remote_bank.pay", payout)


@Flow.define(services=[bank], events=[CONFIRMED])
async def pay_and_confirm(tx: Tx, payout: Payout) -> None:
    await tx.step(bank.perform_pay, payout)
    if not await tx.wait(CONFIRMED):
        raise Abort("DISPUTED")


@Flow.define(services=[bank], events=[CONFIRMED])
async def pay_rent(tx: Tx, payout: Payout) -> None:
    await tx.step(bank.perform_pay, payout)
    await tx.wait(CONFIRMED)
    tx.start(pay_rent, payout, key=f"after/{tx.transaction}")


@Flow.define(services=[bank], events=[CONFIRMED])
async def confirm_and_pay(tx: Tx, payout: Payout) -> None:
    name = "pay" if await tx.wait(CONFIRMED) else "compensate"
    await tx.step(bank.perform_pay, payout, name=name)


app = App(flows=[pay_out, pay_over_http, pay_and_confirm, confirm_and_pay, pay_rent])
