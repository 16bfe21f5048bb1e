"""A provider without idempotency keys, whose answers to rollbacks are lost."""

from datetime import timedelta
from pathlib import Path

from pydantic import BaseModel

from raytx import Abort, App, Call, Event, Flow, Service, StepError, Tx, repeatable

LOST_ANSWERS = 2


class Purchase(BaseModel):
    # A folder with a file for each step, in which each rollback leaves a line.
    books: str
    step: str


def undo(call, books):
    path = Path(books, call.step)
    with path.open("a") as file:
        file.write("\n")
    if path.stat().st_size <= LOST_ANSWERS:
        raise TimeoutError


class GiftCards(Service):
    name = "gift_cards"
    keys_kept_ms = 0
    call_ms_max = 2_000
    commit_debit = None
    commit_hold = None

    def prepare_debit(self, call: Call, books: str) -> str:
        return books

    def rollback_debit(self, call: Call, result: str) -> None:
        undo(call, result)

    def prepare_hold(self, call: Call, books: str) -> str:
        return books

    @repeatable
    def rollback_hold(self, call: Call, result: str) -> None:
        undo(call, result)


gift_cards = GiftCards()
shipped = Event("shipped", bool)


@Flow.define(services=[gift_cards], events=[shipped])
async def buy(tx: Tx, purchase: Purchase) -> None:
    prepare = gift_cards.prepare_hold if purchase.step == "void" else gift_cards.prepare_debit
    try:
        async with tx.attempt():
            await tx.step(prepare, purchase.books, name=purchase.step)
            raise Abort("SOLD_OUT")  # noqa: TRY301 - this fails the block
    except Abort, StepError:
        if purchase.step != "sleeper":
            raise
    await tx.wait(shipped, timeout=timedelta(days=90))


app = App(flows=[buy])
