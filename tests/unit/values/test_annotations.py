"""Handlers and flows may be annotated with `type` aliases, and with names that Python defers."""

from typing import Annotated, Generic, TypeVar

import pytest
from pydantic import BaseModel
from typing_extensions import TypeAliasType

from raytx import App, DatabaseService, DefiniteError, Flow, NotYet, Refused, Service, State, Tx
from raytx.actors.runtime.databases.attributes import value_of
from raytx.deploy.in_process.loaded_code import digest_of_loaded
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
from typing import Annotated, Literal

from pydantic import Field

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
    names = {"Item": Item, "Page": Page, "__name__": __name__}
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


UNNEEDED = """
from dataclasses import dataclass

import raytx
from raytx import App, Flow, Service

@dataclass
class Receipt:
    id: str

    def __init__(self, id: str, printer: Missing | None = None) -> None:
        self.id = id
        self._printer = printer

class Order(Item):
    def printed(self, printer: Missing) -> raytx.missing: ...

def receipt_of(order: Missing[int]) -> Missing:
    return Receipt(order.id)

class Desk(Service):
    name = "desk"

    def __init__(self, printer: Missing | None = None) -> None:
        super().__init__()

    async def ask_book(self, order: Order) -> Missing: ...

    def prepare_book(self: Missing, state: Missing, order: Order, answer: Missing) -> Receipt:
        return receipt_of(order)

    def commit_book(self, state: Missing, order: Order, result: Receipt) -> Missing: ...

    def rollback_book(self, state: Missing, result: Receipt, reason: Missing) -> None: ...

    async def perform_send(self, call: Call, to: str, copies: int) -> None: ...

    def query_count(self, state: State, day: int) -> int:
        return 0

desk = Desk()

@Flow.define(services=[desk])
async def book(tx: Missing, order: Order) -> str:
    receipt = await tx.step(desk.prepare_book, order)
    await tx.step(desk.perform_send, order.id, 1)
    return receipt.id

app = App(flows=[book])
"""


def test_an_app_runs_without_the_annotations_that_raytx_does_not_need():
    names = {"Item": Item, "__name__": __name__}
    exec(UNNEEDED, names)
    assert not names["desk"].bound_queries.misfits
    assert digest_of_loaded(names["app"])
    assert given(names["app"]).submitted("book", {"id": "1A"}).run().value() == "1A"


@pytest.mark.parametrize(
    "takes",
    [
        "Missing | None",
        "Annotated[int, Missing(0)]",
        "Annotated[int, Field(gt=Missing)]",
        "Literal[Missing.RED]",
        "Page[Missing]",
    ],
)
def test_no_part_of_a_required_annotation_may_be_undefined(takes):
    with pytest.raises(DefiniteError, match=r"perform_send .*Missing.* the type of `request`"):
        define(returns="None", takes=takes)


def test_a_database_needs_only_the_annotation_of_its_handlers_connection():
    def url() -> Missing:  # noqa: F821
        return "postgresql:///shop"

    class Store(DatabaseService):
        name = "store"

        def count(self, db: Missing) -> Missing: ...  # noqa: F821

        def transact_take(self, db, sku: str) -> None: ...

    class Unclear(Store):
        def transact_take(self, db: Missing, sku: str) -> None: ...  # noqa: F821

    assert value_of(url) == url()
    assert "take" in Store(url()).bound
    with pytest.raises(DefiniteError, match=r"transact_take .*'Missing'.* the type of `db`"):
        Unclear(url())
