"""Where `Page[Line]` is declared, a value may be built as `Page(items=...)`."""

from decimal import Decimal

import pytest
from pydantic import BaseModel, Field, field_serializer, field_validator

from raytx import App, Call, Event, Flow, Refused, SerializableService, Service, State, Subflow, Tx
from raytx.testing import ServiceBench, given


class Line(BaseModel):
    price: Decimal


class Page[T](BaseModel):
    items: list[T]


class Aliased[T](BaseModel):
    items: list[T] = Field(alias="Items")


class Taxed[T](BaseModel):
    items: list[T]
    total: int

    @field_validator("total")
    @classmethod
    def add_tax(cls, total: int) -> int:
        return total + 1

    @field_serializer("total")
    def remove_tax(self, total: int) -> int:
        return total - 1


class Nothing(BaseModel):
    pass


LINES = [Line(price=Decimal("1.10"))]
PAGE = Page(items=LINES)
each_type = pytest.mark.parametrize(
    ("declared", "value"),
    [
        (Page[Line], PAGE),
        (Page[Line], Page[object](items=LINES)),
        (Page[Line] | None, PAGE),
        (Page[Line] | Line, PAGE),
        (list[Page[Line]], [PAGE]),
        (dict[str, Page[Line]], {"first": PAGE}),
        (Page[Page[Line]], Page(items=[PAGE])),
        (Aliased[Line], Aliased(Items=LINES)),
        (Taxed[Line], Taxed(items=LINES, total=10)),
    ],
    ids=["model", "other", "optional", "union", "list", "dict", "nested", "alias", "validator"],
)


def value_of(run, services=(), events=()):
    flow = Flow(name="run", input=Nothing, run=run, services=services, events=events)
    return given(App(flows=[flow])).submitted(flow, {}).run().value()


@each_type
def test_every_handler_may_return_it(declared, value):
    class Catalog(SerializableService):
        name = "catalog"

        def transact_list(self, state: State) -> declared | Refused:
            return value

        def query_list(self, state: State) -> declared:
            return value

    class Shelf(Service):
        name = "shelf"

        def prepare_list(self, state: State) -> declared:
            return value

        def commit_list(self, state: State, result: declared) -> None:
            assert result == value

        def rollback_list(self, state: State, result: declared) -> None: ...

    class Supplier(Service):
        name = "supplier"

        async def perform_list(self, call: Call) -> declared:
            return value

        async def query_offer(self, call: Call) -> declared:
            return value

    async def run(tx: Tx, _: Nothing) -> list[bool]:
        handlers = catalog.transact_list, shelf.prepare_list, supplier.query_offer
        return [await tx.step(handler) == value for handler in (*handlers, supplier.perform_list)]

    catalog = Catalog()
    shelf = Shelf()
    supplier = Supplier()
    assert value_of(run, [catalog, shelf, supplier]) == [True] * 4
    assert ServiceBench(catalog).query("list") == value


@each_type
def test_a_flow_may_return_it(declared, value):
    async def run(tx: Tx, _: Nothing) -> declared:
        return value

    assert value_of(run) == value


@each_type
def test_an_event_may_carry_it(declared, value):
    event = Event("listed", declared)
    assert event.read(event.encode(value)) == value


@pytest.mark.parametrize("has_undo", [False, True])
def test_a_subflow_may_return_it(has_undo):
    @Flow.define(services=[])
    async def list_lines(tx: Tx, _: Nothing) -> Page[Line]:
        return PAGE

    @Flow.define(services=[])
    async def drop_lines(tx: Tx, page: Page[Line]) -> None: ...

    async def run(tx: Tx, nothing: Nothing) -> bool:
        return await tx.step(listing.prepare, nothing) == PAGE

    listing = Subflow(do=list_lines, undo=drop_lines if has_undo else None)
    assert value_of(run, [listing])


def test_its_content_must_fit_the_declared_type():
    class Catalog(SerializableService):
        name = "catalog"

        def query_list(self, state: State) -> Page[Line]:
            return Page(items=["lamp"])

    with pytest.raises(TypeError, match=r"its annotation says Page\[Line\]: items"):
        ServiceBench(Catalog()).query("list")
