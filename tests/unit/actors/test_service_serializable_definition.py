"""A serializable service has only `transact_x` operations; errors say how to fix the class."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import BaseModel

from raytx.actors.http_service import HttpService
from raytx.actors.service import NotYet, Refused, SerializableService, Service, State
from raytx.actors.sql_service import SqlService
from raytx.errors import DefiniteError, ErrorCode


class Seat(BaseModel):
    row: int = 1


def book(self: Any, state: State, request: Seat) -> Seat | Refused:
    return request


async def async_book(self: Any, state: State, request: Seat) -> Seat:
    return request


def undecided(self: Any, state: State, request: Seat) -> Seat | NotYet:
    return request


def yielding(self: Any, state: State, request: Seat) -> Seat:
    yield request


def stateless(self: Any, request: Seat) -> Seat:
    return request


def untyped(self: Any, state: State, request) -> Seat:
    return Seat()


def resultless(self: Any, state: State, request: Seat): ...


def define(*bases: type, **members: Any) -> Service:
    return type("Hall", bases or (SerializableService,), {"name": "hall", **members})()


def test_the_operations_of_a_serializable_service_take_locks() -> None:
    hall = define(transact_book=book, query_seat=book, transact_limit=3)
    assert (hall.raytx_kind.locks, hall.operations()) == (True, {"book": True})
    assert (hall.external_operations(), list(hall.models_of_queries())) == (set(), ["seat"])
    operation = hall.bound["book"]
    assert (operation.locks, operation.request, operation.result) == (True, Seat, Seat)


def test_a_plain_service_ignores_transact_methods() -> None:
    hall = define(Service, transact_book=async_book, perform_ring=book)
    assert (hall.raytx_kind.locks, hall.operations()) == (False, {"ring": False})
    assert not hall.bound["ring"].locks


@pytest.mark.parametrize("part", ["prepare", "commit", "rollback", "perform", "ask"])
def test_compensating_handlers_are_refused_on_a_serializable_service(part: str) -> None:
    with pytest.raises(DefiniteError, match=f"{part}_pay is not allowed.*`def transact_pay"):
        define(transact_book=book, **{f"{part}_pay": book})


@pytest.mark.parametrize(
    ("members", "advice"),
    [
        ({}, "has no operation: write `def transact_x"),
        ({"transact_Book": book}, "lower-case letters"),
        ({"transact_book": async_book}, "makes no external calls.*write `def transact_book"),
        ({"transact_book": undecided}, "must not return NotYet"),
        ({"transact_book": yielding}, "contains a yield"),
        ({"transact_book": stateless}, "the state first, not Seat: write `def transact_book"),
        ({"transact_book": staticmethod(book)}, "must be a plain method"),
        ({"transact_book": untyped}, "must annotate its request with a type"),
        ({"transact_book": resultless}, "must annotate one result besides Refused with"),
    ],
)
def test_the_error_for_an_invalid_definition_says_how_to_fix_it(
    members: dict[str, Any], advice: str
) -> None:
    with pytest.raises(DefiniteError, match=f"service Hall: .*{advice}") as raised:
        define(**members)
    assert raised.value.code == ErrorCode.SERVICE_DEFINITION


@pytest.mark.parametrize("other", [SqlService, HttpService])
def test_a_service_with_external_data_cannot_be_serializable(other: type) -> None:
    for bases in [(SerializableService, other), (other, SerializableService)]:
        with pytest.raises(DefiniteError, match=f"only one of {other.__name__} and Serializ"):
            define(*bases, transact_book=book)
