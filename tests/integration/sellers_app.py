"""A marketplace whose providers have no idempotency keys, so that every call takes effect.

Their books, and the troubles that are switched on, are files. The app therefore also runs on Ray.
"""

import asyncio
import time
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

from pydantic import BaseModel

from raytx import (
    Abort,
    App,
    BatchResult,
    Call,
    Event,
    Flow,
    Refused,
    RetryPolicy,
    SerializableService,
    Service,
    State,
    Turns,
    Tx,
)

# An operator must wait this long before looking an unanswered call up.
CALL_MS_MAX = 1_500


class Sale(BaseModel):
    folder: str
    seller: str
    # The call whose answer is lost while the trouble "losing" is on.
    loses: str = ""
    # What the flow does after its payout.
    then: str = ""


class Paid(BaseModel):
    transfer: str
    cents: int
    note: str | None = None


class Books:
    def __init__(self, folder):
        self.folder = Path(folder)

    def has(self, trouble):
        return (self.folder / f"{trouble}.on").exists()

    def switch(self, trouble, *, on):
        switch = self.folder / f"{trouble}.on"
        if on:
            switch.touch()
        else:
            switch.unlink(missing_ok=True)

    def count(self, seller, call):
        return len(self._lines(seller, call))

    def calls(self, seller, call):
        return len(self._lines(seller, f"{call}-calls"))

    def undo(self, seller, call):
        self._write(seller, call, self._lines(seller, call)[1:])

    def serve(self, sale, call):
        """Carry a call out, unless "dropping" is on and it is the first that loses its answer.

        While "slow" is on, the call that `sale.loses` names is on its way to the provider.
        """
        while sale.loses == call and self.has("slow"):
            self.switch("called", on=True)
            time.sleep(0.02)
        is_lost = sale.loses == call and self.has("losing")
        if not (is_lost and self.has("dropping") and not self.calls(sale.seller, call)):
            self._write(sale.seller, call, [*self._lines(sale.seller, call), "served"])
        self._write(sale.seller, f"{call}-calls", ["called"] * (self.calls(sale.seller, call) + 1))
        if is_lost:
            raise ValueError("504 Gateway Timeout")

    def _lines(self, seller, name):
        file = self.folder / f"{seller}.{name}"
        return file.read_text().split() if file.exists() else []

    def _write(self, seller, name, lines):
        draft = self.folder / f"{seller}.{name}.draft"
        draft.write_text(" ".join(lines))
        draft.replace(self.folder / f"{seller}.{name}")


class Cards(Service):
    name = "cards"
    keys_kept_ms = 0
    call_ms_max = CALL_MS_MAX

    def prepare_hold(self, call: Call, sale: Sale) -> None:
        Books(sale.folder).serve(sale, "hold")

    def commit_hold(self, call: Call, sale: Sale, result: None) -> None:
        Books(sale.folder).serve(sale, "capture")

    def rollback_hold(self, call: Call, sale: Sale, result: None) -> None:
        Books(sale.folder).undo(sale.seller, "hold")

    def prepare_fee(self, call: Call, sale: Sale) -> None:
        Books(sale.folder).serve(sale, "fee")

    commit_fee = None

    def rollback_fee(self, call: Call, sale: Sale, result: None) -> None:
        Books(sale.folder).undo(sale.seller, "fee")
        Books(sale.folder).serve(sale, "unfee")

    def prepare_slot(self, call: Call, sale: Sale) -> str:
        Books(sale.folder).serve(sale, "slot")
        return "the provider's id"

    commit_slot = None

    def rollback_slot(self, call: Call, sale: Sale, result: str) -> None:
        Books(sale.folder).undo(sale.seller, "slot")


class Bank(Service):
    name = "bank"
    keys_kept_ms = 0
    call_ms_max = CALL_MS_MAX

    def perform_pay(self, call: Call, sale: Sale) -> Paid:
        Books(sale.folder).serve(sale, "pay")
        return Paid(transfer="t1", cents=900)

    def perform_bonus(self, call: Call, sale: Sale) -> None:
        Books(sale.folder).serve(sale, "bonus")


class Abroad(Service):
    """A provider that may still carry a call out a minute after it has failed."""

    name = "abroad"
    keys_kept_ms = 0

    def prepare_reserve(self, call: Call, sale: Sale) -> None:
        Books(sale.folder).serve(sale, "reserve")

    def commit_reserve(self, call: Call, sale: Sale, result: None) -> None:
        Books(sale.folder).serve(sale, "settle")

    def rollback_reserve(self, call: Call, sale: Sale, result: None) -> None:
        Books(sale.folder).serve(sale, "refund")

    def perform_wire(self, call: Call, sale: Sale) -> None:
        Books(sale.folder).serve(sale, "wire")

    def perform_tip(self, call: Call, sale: Sale) -> None:
        Books(sale.folder).serve(sale, "tip")


class Mail(Service):
    name = "mail"
    keys_kept_ms = float("inf")

    async def query_address(self, call: Call, sale: Sale) -> None:
        while Books(sale.folder).has("broken"):
            await asyncio.sleep(0.02)

    def perform_thank(self, call: Call, sale: Sale) -> Refused | None:
        is_bounced = sale.then == "bounce" and Books(sale.folder).has("broken")
        return Refused("BOUNCED") if is_bounced else None


class Ledger(SerializableService):
    name = "ledger"

    def transact_book(self, state: State, sale: Sale) -> None:
        if sale.then == "error" and Books(sale.folder).has("broken"):
            raise ValueError("the ledger has a bug")
        state[sale.seller] = 900


cards = Cards()
bank = Bank()
abroad = Abroad()
mail = Mail()
ledger = Ledger()
turns = Turns()
approved = Event("approved", Paid)


@Flow.define(services=[cards, bank, mail, ledger], events=[approved])
async def sell(tx: Tx, sale: Sale) -> Paid:
    books = Books(sale.folder)
    if sale.then == "approval first":
        await tx.wait(approved)
    await tx.step(cards.prepare_hold, sale)
    await tx.step(cards.prepare_slot, sale)
    paid = await tx.step(bank.perform_pay, sale)
    if sale.then == "bug" and books.has("broken"):
        raise ValueError("the flow has a bug")
    if sale.then == "timeout":
        await tx.wait(approved, timeout=timedelta(milliseconds=1))
    if sale.then == "outage":
        await tx.step(mail.query_address, sale, timeout=timedelta(milliseconds=300))
    await tx.step(cards.prepare_fee, sale)
    await tx.step(ledger.transact_book, sale)
    tx.after_commit(bank.perform_bonus, sale)
    tx.after_commit(mail.perform_thank, sale)
    return paid


@Flow.define(services=[abroad])
async def sell_abroad(tx: Tx, sale: Sale) -> None:
    await tx.step(abroad.prepare_reserve, sale)
    if sale.loses == "refund":
        raise Abort("NO")
    await tx.step(abroad.perform_wire, sale)
    tx.after_commit(abroad.perform_tip, sale)


@Flow.define(services=[cards], events=[approved])
async def regret(tx: Tx, sale: Sale) -> None:
    with suppress(ValueError):
        async with tx.attempt():
            await tx.step(cards.prepare_fee, sale)
            if sale.then == "sleep":
                raise ValueError("the fee is not due")
    if sale.then == "sleep":
        await tx.wait(approved)
    raise Abort("NO")


class Run(BaseModel):
    folder: str
    parked: int = 0
    aborted: int = 0


@Flow.define(services=[mail, turns], events=[approved])
async def settle(tx: Tx, sale: Sale) -> None:
    if sale.then == "abort":
        raise Abort("NO")
    if sale.then == "turn":
        await turns.take(tx, "account/7")
        await tx.wait(approved)
    # Without this pause, a parked step would soon be retried without an operator.
    tx.after_commit(mail.perform_thank, sale, finish_retry=RetryPolicy(backoff_ms_max=3_600_000))


@Flow.define(services=[])
async def report(tx: Tx, result: BatchResult) -> None: ...


@Flow.define(services=[])
async def settle_all(tx: Tx, run: Run) -> None:
    kinds = ["bounce"] * run.parked + ["abort"] * run.aborted
    sales = {
        f"settle/{number}": Sale(folder=run.folder, seller=f"s{number}", then=kind)
        for number, kind in enumerate(kinds)
    }
    tx.start_all(settle, sales, key="march", then=report)


@Flow.define(services=[])
async def sell_all(tx: Tx, run: Run) -> None:
    sales = {
        "lost": Sale(folder=run.folder, seller="lost", loses="pay"),
        "asleep": Sale(folder=run.folder, seller="asleep", then="approval first"),
    }
    tx.start_all(sell, sales, key="april")


app = App(flows=[sell, sell_abroad, regret, settle, settle_all, sell_all, report])
