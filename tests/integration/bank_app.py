"""An app that charges cards through its own Ray actor, which raytx does not manage."""

from __future__ import annotations

import asyncio
from typing import Any

import ray
from pydantic import BaseModel

from raytx import App, Call, Refused, Saga, Service, Step

NAMESPACE = "money"
# The bank authorizes this amount but never replies.
SILENT = 13


class Bank:
    """The payment provider, which runs as a Ray actor."""

    def __init__(self) -> None:
        self.held: dict[str, int] = {}
        self.captured = 0
        self.voided: list[str] = []

    async def authorize(self, key: str, amount: int) -> bool:
        if amount > 100:
            return False
        self.held[key] = amount
        if amount == SILENT:
            await asyncio.Event().wait()
        return True

    async def capture(self, key: str) -> None:
        self.captured += self.held.pop(key, 0)

    async def void(self, key: str) -> None:
        self.held.pop(key, None)
        self.voided.append(key)

    async def books(self) -> tuple[dict[str, int], int, list[str]]:
        return self.held, self.captured, self.voided


class Charge(BaseModel):
    amount: int


class Authorization(BaseModel):
    id: str


class Cards(Service):
    name = "cards"
    call_ms_max = 500

    @property
    def bank(self) -> Any:
        return ray.get_actor("bank", namespace=NAMESPACE)

    async def prepare_charge(self, call: Call, request: Charge) -> Authorization | Refused:
        if await self.bank.authorize.remote(call.reference, request.amount):
            return Authorization(id=call.reference)
        return Refused("DECLINED")

    async def commit_charge(self, call: Call, request: Charge, result: Authorization) -> None:
        await self.bank.capture.remote(result.id)

    async def rollback_charge(
        self, call: Call, request: Charge, result: Authorization | None
    ) -> None:
        await self.bank.void.remote(call.reference)


charge = Saga(
    name="charge",
    input=Charge,
    steps=[
        Step(name="charge", service="cards", request=lambda given: given.input, compensation="void")
    ],
)
app = App(services=[Cards()], flows=[charge])
