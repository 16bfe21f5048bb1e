"""A marketplace checkout with several sellers, 3-D Secure, a review and a second carrier.

It needs FastAPI, which raytx does not install: run `pip install fastapi -e '.[serve]'` in raytx's
repository. Start it with `raytx up --app marketplace:app` and `uvicorn marketplace:api`, and review
orders with `raytx console`.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta

from fastapi import FastAPI, Response
from pydantic import BaseModel, Field, PositiveInt

import raytx
from raytx import (
    Abort,
    App,
    Event,
    Flow,
    Refused,
    SerializableService,
    Service,
    State,
    StepError,
    Tx,
)
from raytx.serve import error_response

REVIEW_ABOVE_MINOR = 100_000


class Basket(BaseModel):
    seller: str
    items: list[str]  # catalogue numbers; each item is one of a kind
    price_minor: PositiveInt


class Address(BaseModel):
    country: str


class Order(BaseModel):
    baskets: list[Basket] = Field(min_length=1)
    card: str
    address: Address


class Charge(BaseModel):
    card: str
    amount_minor: int
    verify_at: str | None = None


class Verdict(BaseModel):
    approved: bool


class Label(BaseModel):
    tracking: str


class Stock(SerializableService):
    name = "stock"

    def transact_reserve(self, state: State, request: Basket) -> Basket | Refused:
        for item in request.items:
            if item in state:
                return Refused("SOLD_OUT", f"{request.seller} no longer has {item}")
            state[item] = "sold"
        return request


class Cards(Service):
    """Stands in for a payment provider, which a real service calls from `async def` handlers."""

    name = "cards"

    def prepare_charge(self, state: State, request: Charge) -> Charge:
        verify_at = "https://bank.example/verify" if request.card.startswith("3ds") else None
        return request.model_copy(update={"verify_at": verify_at})

    def commit_charge(self, state: State, request: Charge, result: Charge) -> None:
        state[request.card] = state.get(request.card, 0) + request.amount_minor

    def rollback_charge(self, state: State, request: Charge, result: Charge) -> None: ...


class Carrier(SerializableService):
    def __init__(self, name: str, countries: set[str]) -> None:
        self.name = name
        self.countries = countries
        super().__init__()

    def transact_book(self, state: State, request: Address) -> Label | Refused:
        if request.country not in self.countries:
            return Refused("UNDELIVERABLE", f"{self.name} does not deliver to {request.country}")
        state.add(f"parcels/{request.country}", 1)
        return Label(tracking=f"{self.name}-{request.country}")


def example(number: int) -> Order:
    """Make the orders that `raytx test` tries."""
    price = 60_000 if number % 2 else 2_000
    baskets = [Basket(seller=name, items=[f"{name}-{number}"], price_minor=price) for name in "ab"]
    address = Address(country="GB" if number % 5 else "IE")
    return Order(baskets=baskets, card="plain" if number % 3 else "3ds", address=address)


stock = Stock()
cards = Cards()
courier = Carrier("courier", {"GB"})
post = Carrier("post", {"GB", "IE"})
verification = Event("verification", Verdict)
review = Event("review", Verdict)


@Flow.define(services=[stock, cards, courier, post], events=[verification, review], example=example)
async def checkout(tx: Tx, order: Order) -> Label:
    """If this function raises, raytx releases the items, the card and the carrier."""
    await tx.gather(*(tx.step(stock.transact_reserve, basket) for basket in order.baskets))

    total = sum(basket.price_minor for basket in order.baskets)
    charge = await tx.step(cards.prepare_charge, Charge(card=order.card, amount_minor=total))
    if charge.verify_at:
        verdict = await tx.wait(verification, timeout=timedelta(minutes=15))
        if not verdict.approved:
            raise Abort("NOT_VERIFIED")

    if total > REVIEW_ABOVE_MINOR:
        verdict = await tx.wait(review, timeout=timedelta(days=3))
        if not verdict.approved:
            raise Abort("REJECTED")

    try:
        return await tx.step(courier.transact_book, order.address, timeout=timedelta(seconds=5))
    except StepError:
        return await tx.step(post.transact_book, order.address)


app = App(flows=[checkout])


@asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[None]:
    with raytx.connect(os.getenv("RAYTX_DATA", "raytx-data"), start=False) as api.state.client:
        yield


api = FastAPI(lifespan=lifespan, exception_handlers={raytx.RaytxError: error_response})


@api.put("/orders/{key}")
async def put_order(key: str, order: Order, response: Response) -> dict[str, str | None]:
    """Place an order. Repeat the request to follow its progress."""
    client: raytx.Client = api.state.client
    handle = client.submit(checkout, order, key=key)
    if waiting := await handle.waiting():
        response.status_code = 202
        return {"waiting_for": waiting.event, "verify_at": waiting.results["charge"]["verify_at"]}
    outcome = await handle
    return {"tracking": outcome.value.tracking} if outcome.committed else {"refused": outcome.code}


@api.post("/webhooks/verification/{key}", status_code=204)
async def card_verified(key: str, verdict: Verdict) -> None:
    """Take the bank's webhook. In production, check its signature first."""
    client: raytx.Client = api.state.client
    await client.signal(verification, verdict, key=key)
