"""Handlers and flows may be annotated with `type` aliases, and with names that Python defers."""

from typing import Annotated, Generic, TypeVar

import pytest
from pydantic import BaseModel
from typing_extensions import TypeAliasType

from raytx import App, DefiniteError, Flow, NotYet, Refused, Service, State, Tx
from raytx.testing import given

T = TypeVar("T")
E = TypeVar("E")


class Item(BaseModel):
    id: str


class Page(BaseModel, Generic[T]):
    items: list[T]


Seat = TypeAliasType("Seat", Item)
Noted = TypeAliasType("Noted", Annotated[Seat, "a note"])
Either = TypeAliasType("Either", T | E, type_params=(E, T))
Paged = TypeAliasType("Paged", Page[T] | Refused, type_params=(T,))


@pytest.mark.parametrize(
    "returns",
    [Seat, Noted | NotYet, TypeAliasType("Booked", Item | Refused), Either[Refused, Seat]],
    ids=str,
)
def test_a_type_alias_is_resolved_to_its_value(returns):
    class Airline(Service):
        name = "airline"

        def prepare_book(self, state: State, request: Seat) -> returns:
            return request

        def commit_book(self, state: State, request: Item, result: Noted) -> None: ...

        def rollback_book(self, state: State, request: Seat, result: Item) -> None: ...

        def query_seats(self, state: State, request: Seat) -> Paged[Item]: ...

    async def run(tx: Tx, item: Item) -> Seat:
        return await tx.step(airline.prepare_book, item)

    airline = Airline()
    assert airline.bound_queries["seats"].answer is Page[Item]
    flow = Flow(name="book", input=Item, run=run, services=[airline])
    ended = given(App(services=[airline], flows=[flow])).submitted(flow, {"id": "1A"}).run()
    assert ended.value() == Item(id="1A")


DEFERRED = """
from raytx import Call, Flow, Service, State, Step

async def run(tx: OnlyForTypeCheckers, item: Item) -> {returns}: ...

def build(context: OnlyForTypeCheckers) -> OnlyForTypeCheckers: ...

class Mail(Service):
    name = "mail"

    async def perform_send(self, it: Call, request: {takes}) -> Later: ...

    def query_count(self, state: State, request: OnlyForTypeCheckers) -> Item: ...

class Later(Item): ...

mail = Mail()
Step(name="send", service="mail", request=build)
flow = Flow(name="send", input=Item, run=run, services=[mail])
"""


def define(**annotations):
    names = {"Item": Item, "__name__": __name__}
    exec(DEFERRED.format(**annotations), names)
    return names


def test_only_the_annotations_that_raytx_needs_must_be_defined():
    names = define(returns="list[Later]", takes="Later")
    assert names["flow"].value_type.__args__ == (names["Later"],)
    assert "OnlyForTypeCheckers" in names["mail"].bound_queries.misfits["count"].message


@pytest.mark.parametrize(("returns", "takes"), [("list[Missing]", "Item"), ("None", "Missing")])
def test_a_required_but_undefined_annotation_is_named(returns, takes):
    with pytest.raises(DefiniteError, match=r"cannot be resolved .*'Missing' is not defined"):
        define(returns=returns, takes=takes)
