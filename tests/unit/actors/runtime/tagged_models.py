"""Models with sets, which other processes import too."""

from __future__ import annotations

from datetime import date
from typing import Generic, TypeVar

from pydantic import BaseModel

T = TypeVar("T")


class Box(BaseModel, Generic[T]):
    inside: T


class Tagged(BaseModel):
    tags: set[str]
    days: dict[str, frozenset[date]] = {}
    numbers: set[int] = set()
