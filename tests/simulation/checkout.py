"""An app with an external card provider: it reserves stock, charges a card and sends a letter."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel

from raytx.actors.service import Call, NotYet, Refused, Service, State
from raytx.application.app import App
from raytx.definitions.definition import Context, Step
from raytx.definitions.saga import Saga


class Purchase(BaseModel):
    number: int


class Held(BaseModel):
    number: int


class Stock(Service):
    name = "stock"

    def prepare_hold(self, state: State, request: Purchase) -> Held | Refused:
        if str(request.number) in state:
            return Refused("SOLD", "somebody else was quicker")
        state[str(request.number)] = "held"
        return Held(number=request.number)

    def commit_hold(self, state: State, request: Purchase, result: Held) -> None:
        state[str(request.number)] = "sold"

    def rollback_hold(self, state: State, request: Purchase, result: Held) -> None:
        del state[str(request.number)]


class Cards(Service):
    name = "cards"

    async def prepare_charge(self, call: Call, request: Purchase) -> Held | Refused | NotYet:
        if request.number % 7 == 3:
            return Refused("DECLINED", "try another card")
        if request.number % 7 == 5 and call.attempt == 1:
            return NotYet("the customer has to confirm it")
        if request.number % 7 == 1 and call.attempt > 1:
            return Refused("TOO_LATE", "the first attempt may have charged the card")
        return Held(number=request.number)

    async def commit_charge(
        self, call: Call, request: Purchase, result: Held
    ) -> Refused | None: ...

    async def rollback_charge(self, call: Call, request: Purchase, result: Held | None) -> None: ...


class Letters(Service):
    name = "letters"

    async def perform_send(self, call: Call, request: Purchase) -> Held:
        return Held(number=request.number)


def _purchase(context: Context) -> Any:
    return context.input


app = App(
    services=[Stock(), Cards(), Letters()],
    flows=[
        Saga(
            name="buy",
            input=Purchase,
            example=lambda number: {"number": number},
            steps=[
                Step(name="hold", service="stock", request=_purchase, compensation="free"),
                Step(name="charge", service="cards", request=_purchase, compensation="void"),
                Step(name="send", service="letters", request=_purchase, after_commit=True),
            ],
        )
    ],
)
