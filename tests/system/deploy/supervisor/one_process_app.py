"""An app whose handlers misbehave on request."""

import ctypes
import os
import re
import time

from pydantic import BaseModel

from raytx import App, Flow, SerializableService, State, Tx


class Order(BaseModel):
    how: str = "add"


class Tally(SerializableService):
    name = "tally"

    def transact_add(self, state: State, how: str) -> int:
        if how == "print":
            print("printed by the app", flush=True)  # noqa: T201
        elif how == "raise":
            raise LookupError("raised by the app")
        elif how == "exit":
            os._exit(70)
        elif os.environ.get("MISBEHAVES"):
            _misbehave(how)
        state["total"] = state.get("total", 0) + 1
        return state["total"]


def _misbehave(how: str) -> None:
    if how == "hold the interpreter":
        ctypes.PyDLL(None).sleep(3_600)
    elif how == "spin in C":
        re.fullmatch("(a*)*b", "a" * 100)
    elif how == "sleep":
        time.sleep(3_600)


tally = Tally()


@Flow.define(services=[tally], deadline_ms=300_000)
async def add(tx: Tx, order: Order) -> int:
    tx.log.info("a line of the flow")
    if order.how == "block the actors" and os.environ.get("MISBEHAVES"):
        _misbehave("sleep")
    return await tx.step(tally.transact_add, order.how)


app = App(flows=[add])
