"""An app whose input uses each feature of pydantic that could change its stored form."""

import decimal
import os
import uuid
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BaseModel, Field, SecretStr, field_serializer, field_validator

from raytx import App, Call, Event, Flow, Service, State, Tx


class Tier(Enum):
    BASIC = "basic"
    GOLD = "gold"


class Card(BaseModel):
    kind: Literal["card"] = "card"
    token: SecretStr


class Transfer(BaseModel):
    kind: Literal["transfer"] = "transfer"
    iban: str = Field(alias="IBAN")


class Invoice(BaseModel):
    customer: str = Field(alias="customerId")
    price: Decimal = Decimal("1.00")
    currency: str = "EUR"
    tags: list[str] = Field(default_factory=lambda: ["new"])
    payment: Annotated[Card | Transfer, Field(discriminator="kind")] | None = None
    reference: int | str | uuid.UUID | Decimal = 0
    tier: Tier = Tier.BASIC
    gross: int = 0
    due: date | datetime | None = None
    grace: timedelta = timedelta(0)
    seats: frozenset[str] = frozenset()
    origin: IPv4Address | Path | None = None
    notes: dict[str, Any] = {}

    @field_validator("price")
    @classmethod
    def in_cents(cls, price: Decimal) -> Decimal:
        return price.quantize(Decimal("0.01"), decimal.ROUND_HALF_UP)

    @field_validator("gross")
    @classmethod
    def add_fee(cls, net: int) -> int:
        return net + 5

    @field_serializer("gross")
    def remove_fee(self, gross: int) -> int:
        return gross - 5

    @field_validator("customer")
    @classmethod
    def known(cls, customer: str) -> str:
        if customer == "unlisted":
            raise KeyError(customer)
        if customer == "offline":
            raise ConnectionError("the directory is down")
        while customer == "endless":
            pass
        if customer == "fatal":
            os._exit(1)
        return customer.lower()


class Visit(BaseModel):
    ticket: uuid.UUID = Field(default_factory=uuid.uuid4)


class Note(BaseModel):
    text: str


class Mailer(Service):
    name = "mailer"

    async def prepare_send(self, call: Call, invoice: Invoice) -> str:
        return invoice.customer

    commit_send = None

    async def rollback_send(self, call: Call, invoice: Invoice, result: str | None) -> None: ...


class Prices(Service):
    name = "prices"

    def query_of(self, state: State, request: Note) -> Note:
        return Note(text=request.text.upper())


mailer = Mailer()
prices = Prices()
approved = Event("approved", Note)


@Flow.define(services=[mailer])
async def bill(tx: Tx, invoice: Invoice) -> Note:
    await tx.step(mailer.prepare_send, invoice)
    return Note(text=f"{invoice.customer} {invoice.price} {invoice.currency} {invoice.gross}")


@Flow.define(services=[], events=[approved])
async def review(tx: Tx, visit: Visit) -> Note:
    return await tx.wait(approved, timeout=timedelta(hours=1))


app = App(flows=[bill, review], extra_services=[prices])
