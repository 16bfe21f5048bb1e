"""What a commit or rollback may declare: the prepare's parameters or none, and None or not."""

from typing import Annotated, Any

import pytest
from pydantic import BaseModel, Field

from raytx import AbortReason, Call, DefiniteError, Service, State
from raytx.definitions.definition import encode_plain
from raytx.wire.messages import Command, Kind


class Seat(BaseModel):
    number: int


def provider(result, rollback):
    async def prepare(self, call: Call, flight: str, row: int): ...

    prepare.__annotations__["return"] = result
    handlers = {"prepare_hold": prepare, "commit_hold": None, "rollback_hold": rollback}
    return type("Airline", (Service,), {"name": "airline", **handlers})()


def rollback_of(result, *, is_short):
    async def short(self, call: Call, result) -> None: ...

    async def whole(self, call: Call, flight: str, row: int, result) -> None: ...

    rollback = short if is_short else whole
    rollback.__annotations__["result"] = result
    return rollback


@pytest.mark.parametrize("is_short", [False, True])
@pytest.mark.parametrize(
    ("returned", "declared", "needs_result"),
    [
        (str, str, True),
        (Seat, Seat, True),
        (Annotated[int, Field(gt=0)], int, True),
        (int | str, str | int, True),
        (str, str | None, False),
        (str | None, str | None, False),
        (None, None, False),
        (Any, Any | None, False),
    ],
)
def test_a_rollback_needs_a_result_that_cannot_be_none(returned, declared, needs_result, is_short):
    operation = provider(returned, rollback_of(declared, is_short=is_short)).bound["hold"]
    assert (operation.needs_result, operation.may_arrive_late) == (needs_result, not needs_result)


async def forgets_the_result(self, call: Call, flight: str) -> None: ...


async def takes_some(self, call: Call, flight: str, result: str) -> None: ...


@pytest.mark.parametrize(
    ("returned", "rollback"),
    [
        (str, forgets_the_result),
        (str, takes_some),
        (str, rollback_of(int, is_short=True)),
        (str | None, rollback_of(str, is_short=True)),
        (Any, rollback_of(Any, is_short=True)),
    ],
)
def test_any_other_rollback_is_refused(returned, rollback):
    with pytest.raises(DefiniteError, match=r"rollback_hold .*must take \(call, "):
        provider(returned, rollback)


class Seats(Service):
    name = "seats"

    def prepare_one(self, state: State, request: Seat) -> Seat:
        return request

    def commit_one(self, state: State, result: Seat) -> None:
        state["got"] = result

    def rollback_one(self, state: State, result: Seat, reason: AbortReason) -> None:
        state["got"] = result

    def prepare_many(self, state: State, first: int, count: int = 1) -> list[int]:
        return list(range(first, first + count))

    def commit_many(self, state: State, _result: list[int]) -> None:
        state["got"] = _result

    def rollback_many(self, state: State, first: int, count: int, result: list[int]) -> None:
        state["got"] = result[:count]


@pytest.mark.parametrize("kind", [Kind.COMMIT, Kind.ROLLBACK])
@pytest.mark.parametrize(
    ("name", "sent", "expected"), [("one", {"number": 7}, Seat(number=7)), ("many", [7, 2], [7, 8])]
)
def test_a_handler_without_the_parameters_gets_the_result(kind, name, sent, expected):
    operation = Seats().bound[name]
    command = Command("order", name, kind, 1, 1, name)
    request = operation.read_request(encode_plain(sent))
    state = {}
    operation.finish(command, state, request, operation.start(command, state, request, None))
    assert state == {"got": expected}
