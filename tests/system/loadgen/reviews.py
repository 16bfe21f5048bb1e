"""An order whose child and grandchild wait for events that the order itself lacks."""

from datetime import timedelta

from pydantic import BaseModel

from raytx import Abort, App, Event, Flow, Tx

DAY = timedelta(days=1)
approval = Event("approval", bool)
receipt = Event("receipt", None)


class Claim(BaseModel):
    number: int


@Flow.define(services=[], events=[receipt])
async def archive(tx: Tx, claim: Claim) -> None:
    await tx.sleep(timedelta(milliseconds=200))
    await tx.wait(receipt, timeout=DAY)


@Flow.define(services=[], events=[approval])
async def review(tx: Tx, claim: Claim) -> None:
    if not await tx.wait(approval, timeout=DAY):
        raise Abort("REJECTED")
    tx.start(archive, claim, key=f"archive/{claim.number}")


@Flow.define(services=[], example=lambda number: Claim(number=number))
async def submit(tx: Tx, claim: Claim) -> None:
    tx.start(review, claim, key=f"review/{claim.number}")


app = App(flows=[submit, review, archive])
