"""An app whose provider keeps a file for each payment, so that any process or release can run it.

It imports nothing else from this repository.
"""

from datetime import timedelta
from pathlib import Path

from pydantic import BaseModel

from raytx import (
    App,
    Call,
    Event,
    Flow,
    RateLimit,
    SerializableService,
    Service,
    State,
    Subflow,
    Turns,
    Tx,
)

DAY = timedelta(days=1)


class Invoice(BaseModel):
    # The folder of the provider's files.
    books: str
    name: str
    steps: list[str] = ["charge"]

    def file_of(self, call: Call) -> Path:
        return Path(self.books, call.reference)


class Invoices(BaseModel):
    books: str
    names: list[str]
    flow: str = "bill"


class Cards(Service):
    name = "cards"
    keys_kept_ms = 3 * DAY
    rate_limit = RateLimit(calls_per_s=5)
    commit_charge = None
    commit_charge_spare = None

    async def prepare_charge(self, call: Call, invoice: Invoice) -> str:
        invoice.file_of(call).write_text(invoice.name)
        return call.reference

    async def rollback_charge(self, call: Call, invoice: Invoice, result: str | None) -> None:
        invoice.file_of(call).unlink(missing_ok=True)

    async def prepare_charge_spare(self, call: Call, invoice: Invoice) -> str:
        return await self.prepare_charge(call, invoice)

    async def rollback_charge_spare(self, call: Call, invoice: Invoice, result: str | None) -> None:
        await self.rollback_charge(call, invoice, result)


class Ledger(SerializableService):
    name = "ledger"

    def transact_book(self, state: State, account: str) -> None:
        state[account] = state.get(account, 0) + 1


cards = Cards()
ledger = Ledger()
turns = Turns()
approved = Event("approved", bool)


@Flow.define(services=[cards])
async def bill(tx: Tx, invoice: Invoice) -> None:
    for step in invoice.steps:
        await tx.step(cards.prepare_charge, invoice, name=step)


@Flow.define(services=[cards], deadline_ms=1_500)
async def bill_quickly(tx: Tx, invoice: Invoice) -> None:
    await tx.step(cards.prepare_charge, invoice)


@Flow.define(services=[turns, cards], deadline_ms=1_500)
async def bill_in_turn(tx: Tx, invoice: Invoice) -> None:
    await turns.take(tx, "account")
    await tx.step(cards.prepare_charge, invoice)


@Flow.define(services=[cards], events=[approved])
async def bill_and_wait(tx: Tx, invoice: Invoice) -> None:
    await tx.step(cards.prepare_charge, invoice)
    await tx.wait(approved, timeout=DAY)


@Flow.define(services=[ledger, cards], deadline_ms=1_500)
async def book_and_bill(tx: Tx, invoice: Invoice) -> None:
    await tx.step(ledger.transact_book, invoice.name)
    await tx.step(ledger.transact_book, "revenue")
    await tx.step(cards.prepare_charge, invoice)


@Flow.define(services=[cards], events=[approved])
async def bill_chosen_card(tx: Tx, invoice: Invoice) -> None:
    is_main = await tx.wait(approved, timeout=DAY)
    await tx.step(cards.prepare_charge if is_main else cards.prepare_charge_spare, invoice)


@Flow.define(services=[])
async def bill_by_id(tx: Tx, invoice: Invoice) -> None:
    tx.start(bill, invoice, key=f"charge/{tx.transaction}")


@Flow.define(services=[])
async def bill_all_by_id(tx: Tx, invoice: Invoice) -> None:
    tx.start_all(bill, {f"charge/{tx.transaction}": invoice}, key=f"charges/{tx.transaction}")


billing = Subflow(do=bill, undo=None)


@Flow.define(services=[billing])
async def bill_in_subflow(tx: Tx, invoice: Invoice) -> None:
    await tx.step(billing.prepare, invoice)


BILLS = {
    flow.name: flow
    for flow in (
        bill,
        bill_quickly,
        bill_in_turn,
        book_and_bill,
        bill_by_id,
        bill_all_by_id,
        bill_in_subflow,
    )
}


@Flow.define(services=[])
async def deliver(tx: Tx, invoices: Invoices) -> None:
    for name in invoices.names:
        tx.start(BILLS[invoices.flow], Invoice(books=invoices.books, name=name), key=f"bill/{name}")


@Flow.define(services=[])
async def deliver_all(tx: Tx, invoices: Invoices) -> None:
    children = {f"bill/{name}": Invoice(books=invoices.books, name=name) for name in invoices.names}
    tx.start_all(BILLS[invoices.flow], children, key=f"bills/{tx.transaction}")


app = App(flows=[*BILLS.values(), bill_and_wait, bill_chosen_card, deliver, deliver_all])
