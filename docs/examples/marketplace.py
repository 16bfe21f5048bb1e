"""A marketplace checkout with several sellers, 3-D Secure, a review and a second carrier.

Run it with `uvicorn marketplace:api`, and review orders with `raytx console`.
"""

from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta

from fastapi import FastAPI, Response
from pydantic import BaseModel, PositiveInt

from raytx import Abort, App, Event, Flow, Refused, Service, State, StepFailed, Tx, connect

REVIEW_ABOVE_MINOR = 100_000


class Item(BaseModel):
    seller: str
    sku: str
    quantity: PositiveInt
    price_minor: PositiveInt


class Order(BaseModel):
    items: list[Item]
    card: str
    country: str


class Basket(BaseModel):
    seller: str
    quantities: dict[str, int]


class Charge(BaseModel):
    card: str
    amount_minor: int


class Authorization(BaseModel):
    verify_at: str | None = None


class Verdict(BaseModel):
    approved: bool
    reason: str = ""


class Parcel(BaseModel):
    country: str


class Label(BaseModel):
    tracking: str


verification = Event("verification", Verdict)
review = Event("review", Verdict)


async def place(tx: Tx, order: Order) -> Label:
    """If this function does not return, raytx releases the stock, the card and the carrier."""
    await tx.gather(*(tx.step(stock.prepare_reserve, basket) for basket in by_seller(order)))

    amount_minor = sum(item.quantity * item.price_minor for item in order.items)
    card = await tx.step(cards.prepare_charge, Charge(card=order.card, amount_minor=amount_minor))
    if card.verify_at:
        verdict = await tx.wait(verification, timeout=timedelta(minutes=15))
        if not verdict.approved:
            raise Abort("NOT_VERIFIED", verdict.reason)

    if amount_minor > REVIEW_ABOVE_MINOR:
        verdict = await tx.wait(review, timeout=timedelta(days=3))
        if not verdict.approved:
            raise Abort("REJECTED", verdict.reason)

    parcel = Parcel(country=order.country)
    try:
        return await tx.step(courier.prepare_book, parcel, timeout=timedelta(seconds=5))
    except StepFailed:
        return await tx.step(post.prepare_book, parcel)


def by_seller(order: Order) -> list[Basket]:
    quantities: dict[str, dict[str, int]] = defaultdict(lambda: defaultdict(int))
    for item in order.items:
        quantities[item.seller][item.sku] += item.quantity
    return [Basket(seller=seller, quantities=wanted) for seller, wanted in quantities.items()]


class Stock(Service):
    """Counts the units that are sold or held. Every seller has 1,000 of everything."""

    name = "stock"

    def prepare_reserve(self, state: State, request: Basket) -> Basket | Refused:
        for sku, quantity in request.quantities.items():
            key = f"{request.seller}/{sku}"
            state[key] = state.get(key, 0) + quantity
            if state[key] > 1_000:
                return Refused("OUT_OF_STOCK", f"{request.seller} has too few of {sku}")
        return request

    def commit_reserve(self, state: State, request: Basket, result: Basket) -> None: ...

    def rollback_reserve(self, state: State, request: Basket, result: Basket) -> None:
        for sku, quantity in request.quantities.items():
            key = f"{request.seller}/{sku}"
            state[key] -= quantity
            if not state[key]:
                del state[key]


class Cards(Service):
    """Stands in for a payment provider, which a real service calls from `async def` handlers."""

    name = "cards"

    def prepare_charge(self, state: State, request: Charge) -> Authorization:
        needs_3ds = request.card.startswith("3ds")
        return Authorization(verify_at="https://bank.example/verify" if needs_3ds else None)

    def commit_charge(self, state: State, request: Charge, result: Authorization) -> None:
        state[request.card] = state.get(request.card, 0) + request.amount_minor

    def rollback_charge(self, state: State, request: Charge, result: Authorization) -> None: ...


class Carrier(Service):
    def __init__(self, name: str, countries: set[str]) -> None:
        self.name, self.countries = name, countries
        super().__init__()

    def prepare_book(self, state: State, request: Parcel) -> Label | Refused:
        if request.country not in self.countries:
            return Refused("UNDELIVERABLE", f"{self.name} does not deliver to {request.country}")
        return Label(tracking=f"{self.name}-{request.country}")

    def commit_book(self, state: State, request: Parcel, result: Label) -> None:
        state[request.country] = state.get(request.country, 0) + 1

    def rollback_book(self, state: State, request: Parcel, result: Label) -> None: ...


def example(number: int) -> Order:
    sku, price_minor = f"lamp-{number}", 60_000 if number % 2 else 2_000
    items = [Item(seller=name, sku=sku, quantity=1, price_minor=price_minor) for name in "ab"]
    return Order(
        items=items, card=("3ds", "plain")[number % 3 > 0], country=("IE", "GB")[number % 5 > 0]
    )


stock, cards = Stock(), Cards()
courier, post = Carrier("courier", {"GB"}), Carrier("post", {"GB", "IE"})
services = [stock, cards, courier, post]
checkout = Flow(
    name="checkout",
    input=Order,
    run=place,
    services=services,
    events=[verification, review],
    example=example,
)
app = App(services=services, sagas=[checkout])


@asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[None]:
    with connect("raytx-data", app="marketplace:app") as api.state.client:
        yield


api = FastAPI(lifespan=lifespan)


@api.put("/orders/{key}")
async def put_order(key: str, order: Order, response: Response) -> dict[str, object]:
    """Place an order. Repeat the request to learn how it has progressed."""
    handle = api.state.client.submit(checkout, order, key=key)
    if waiting := await handle.waiting():
        response.status_code = 202
        return {"waiting_for": waiting.event, **waiting.results["charge"]}
    outcome = await handle
    return {"tracking": outcome.value.tracking} if outcome.committed else {"refused": outcome.code}


@api.post("/webhooks/verification/{key}", status_code=204)
async def card_verified(key: str, verdict: Verdict) -> None:
    """The bank's webhook. In production, check its signature first."""
    await api.state.client.signal(verification, verdict, key=key)
