"""Rentals whose step with a `timeout` meets a provider that is down, in various ways."""

import json
from datetime import timedelta

import httpx2
from pydantic import BaseModel

from raytx import App, Call, Flow, HttpService, Service, Tx

TIMEOUT = timedelta(seconds=1)


class Rental(BaseModel):
    handler: str


class Garage(Service):
    name = "garage"

    async def prepare_car(self, call: Call, rental: Rental) -> None:
        raise ConnectionRefusedError

    def prepare_van(self, call: Call, rental: Rental) -> None:
        raise ConnectionRefusedError

    async def prepare_bus(self, call: Call, rental: Rental) -> None:
        raise KeyError(rental.handler)

    commit_car = commit_van = commit_bus = None

    async def rollback_car(self, call: Call, result: None) -> None: ...

    def rollback_van(self, call: Call, result: None) -> None: ...

    async def rollback_bus(self, call: Call, result: None) -> None: ...


def answering(status: int) -> HttpService:
    def answer(request: httpx2.Request) -> httpx2.Response:
        message = json.loads(request.content)
        is_prepare = message["type"] == "car.prepare"
        return httpx2.Response(status if is_prepare else 200, json={"key": message["key"]})

    return HttpService(
        f"http_{status}",
        "http://127.0.0.1",
        operations={"car": (Rental, dict)},
        transport=httpx2.MockTransport(answer),
    )


@Flow.define(services=[Garage(), answering(429), answering(500)])
async def rent(tx: Tx, rental: Rental) -> None:
    await tx.step(rental.handler, rental, timeout=TIMEOUT)


app = App(flows=[rent])
