"""An app for the tests of a client's life: one flow ends, one waits, and one renews itself."""

import threading
from datetime import timedelta
from typing import Any

from pydantic import BaseModel

from raytx import App, Event, Flow, SerializableService, State, Tx

DAY = timedelta(days=1)


class Member(BaseModel):
    number: int = 0
    name: str = ""
    more: Any = None


class Desk(SerializableService):
    name = "desk"

    def __init__(self) -> None:
        super().__init__()
        # Like the client of a provider, this cannot be pickled.
        self.lock = threading.Lock()

    def transact_note(self, state: State, number: int) -> None:
        state["last"] = number

    def query_echo(self, state: State, member: Member) -> Member:
        return member


paid = Event("paid", Member)


async def join(tx: Tx, member: Member) -> Member:
    return member


async def pay(tx: Tx, member: Member) -> Member:
    return (await tx.receive(paid, timeout=DAY)).body


async def renew(tx: Tx, member: Member) -> None:
    await tx.wait(paid, timeout=DAY)
    tx.start(app.flow_named("pay"), member, key=f"receipt-{member.number}")
    tx.start(
        app.flow_named("renew"), Member(number=member.number + 1), key=f"month-{member.number + 1}"
    )


flows = [
    Flow(name=run.__name__, input=Member, run=run, services=[], events=[paid])
    for run in (join, pay, renew)
]
app = App(services=[Desk()], flows=flows)
