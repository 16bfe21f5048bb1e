"""Shared by the tests of `openapi.py` in tests/unit and tests/cpu."""

from __future__ import annotations

import math
from datetime import date
from decimal import Decimal
from typing import Annotated, Generic, Literal, TypeVar

from pydantic import AfterValidator, BaseModel, Field, SecretStr

T = TypeVar("T")


class Odd:
    """A type that JSON Schema cannot describe."""


class Transaction(BaseModel):
    """A model with the same name as one of raytx's own schemas."""

    model_config = {"arbitrary_types_allowed": True}
    pin: SecretStr


class Strange(BaseModel):
    model_config = {"arbitrary_types_allowed": True}
    odd: Odd


class Page(BaseModel, Generic[T]):
    items: list[T]


class Tree(BaseModel):
    children: list[Tree] = []


class Größe(BaseModel):  # noqa: PLC2401 - OpenAPI allows only ASCII in the name of a schema
    value: float = Field(default=math.inf, ge=0)


class Cat(BaseModel):
    kind: Literal["cat"]


class Dog(BaseModel):
    kind: Literal["dog"]


class Varied(BaseModel):
    page: Page[Tree]
    size: Größe
    pet: Cat | Dog = Field(discriminator="kind")
    amount: Decimal = Field(default=Decimal("1.50"), max_digits=8, decimal_places=2)
    pair: tuple[int, str] = (1, "a")
    day: date | None = None


class Letters(BaseModel):
    word: str = Field(pattern=r"^\p{L}+$")
    lower: Annotated[str, AfterValidator(str.lower), Field(pattern=r"^\p{L}+$")]
    counts: dict[Annotated[str, Field(pattern=r"^\p{L}+$")], int]
