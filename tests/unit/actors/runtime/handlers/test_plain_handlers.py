"""A handler may take and return any type that pydantic validates, and gets it unchanged."""

from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Literal, NamedTuple, NewType
from uuid import UUID

import pytest
from pydantic import AfterValidator, BaseModel, PositiveInt
from typing_extensions import TypeAliasType

from raytx import DefiniteError, Event, Hold, Refused, SerializableService
from raytx.app_code.user_code import describe_failure
from raytx.testing import ServiceBench


@dataclass(frozen=True)
class Seat:
    row: int
    price: Decimal = Decimal("0.50")


class Pair(NamedTuple):
    day: date
    seat: Seat


class Cat(BaseModel):
    name: str


class Dog(Cat):
    pass


Size = Enum("Size", {"SMALL": "s"})


def bench_of(kind, answer=lambda request: request):
    class Echo(SerializableService):
        name = "echo"

        def transact_echo(self, state, request: kind) -> kind | Refused:
            return answer(request)

    return ServiceBench(Echo())


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (str, ""),
        (int, 0),
        (bool, False),
        (None, None),
        (bytes, b"\xff"),
        (Decimal, Decimal("1.10")),
        (UUID, UUID(int=1)),
        (Size, Size.SMALL),
        (Literal["a"], "a"),
        (NewType("Sku", str), "tea"),
        (list[Seat], [Seat(1)]),
        (Pair, Pair(date(2026, 1, 2), Seat(2))),
        (frozenset[int], frozenset({1})),
        (dict[str, int], {"root": 1}),
        (dict[int, tuple[int, ...]], {1: (2,)}),
        (dict[str, int] | None, None),
        (str | Decimal, Decimal(1)),
        (str | Decimal, "1"),
        (list[int] | tuple[int, ...], (1,)),
        (Cat | Dog, Dog(name="rex")),
        (list[Cat], [Dog(name="rex")]),
        (Any, {"at": date(2026, 1, 2)}),
    ],
    ids=lambda _: "",
)
def test_a_value_reads_back_unchanged(kind, value):
    bench = bench_of(kind)
    event = Event("news", kind)
    assert repr(bench.done("t", "echo", value)) == repr(value)
    operation = bench.service.bound["echo"]
    payload, _ = operation.encode_result(operation.run(None, value))
    assert repr(operation.read_result(payload).root) == repr(value)
    assert repr(event.read(event.encode(value))) == repr(value)


@pytest.mark.parametrize("kind", [PositiveInt, TypeAliasType("Count", PositiveInt)])
def test_constraints_apply_to_requests_and_results(kind):
    with pytest.raises(DefiniteError, match="greater than 0"):
        bench_of(kind).done("t", "echo", 0)
    with pytest.raises(TypeError, match=r"transact_echo returned.*greater than 0"):
        bench_of(kind, lambda _: 0).done("t", "echo", 1)


def test_a_value_that_would_change_is_refused():
    with pytest.raises(DefiniteError, match=r"read back|arrive|change"):
        bench_of(Annotated[int, AfterValidator(lambda n: n + 1)]).done("t", "echo", 1)


def test_a_type_that_pydantic_does_not_know_is_refused():
    class Socket:
        pass

    with pytest.raises(DefiniteError, match=r"its request with a type that pydantic.*got Socket"):
        bench_of(Socket)
    for wrong in (Socket, "bool", 1):
        with pytest.raises(DefiniteError, match="`model` must be a type"):
            Event("news", wrong)


def test_a_forgotten_return_names_only_the_handlers_line():
    with pytest.raises(TypeError) as caught:
        bench_of(str, lambda _: None).done("t", "echo", "a")
    # In a deployment, no frame of the app calls the handler.
    text = describe_failure(caught.value.with_traceback(caught.tb.tb_next))
    assert "transact_echo returned None, but its annotation says str" in text
    assert text.endswith(", transact_echo)")


def test_a_query_may_take_nothing_and_answer_with_holds():
    class Fleet(SerializableService):
        name = "fleet"

        def transact_rent(self, state, request: str) -> None:
            state.take(request, 2, floor=-5)

        def query_holds(self, state, request: None) -> list[Hold]:
            return state.holds()

    bench = ServiceBench(Fleet())
    bench.prepare("t", "rent", "tent")
    bench.hold("t")
    holds = bench.query("holds")
    model = bench.service.bound_queries["holds"].answer
    expected = {"key": "tent", "amount": 2, "transaction": holds[0].transaction}
    assert model(holds).model_dump(mode="json") == [expected]
