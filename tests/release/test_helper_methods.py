"""Annotations that release 0.2.0 ignored do not keep a service from running."""

import dataclasses
import enum
from typing import Annotated, Any, Self

import pytest
from pydantic import Field

from raytx import App, DefiniteError, State
from raytx.serve.openapi import openapi_document
from raytx.testing import ServiceBench
from raytx.testing.simulation.workload import snapshot_queries
from release.kiosk import Note, Shelf, app, supplier

Row = dataclasses.make_dataclass("Row", [("counts", "list of int")])
Order = enum.Enum("Order", {"UNSORTED": object()})


def shelf_with_helper(returned: Any) -> Shelf:
    class Helped(Shelf):
        def query_helper(self, state: State, key: str) -> returned: ...

        def query_echo(self, state: State, request: Note) -> Note:
            return request

    return Helped()


@pytest.mark.parametrize("returned", [(int, str), [str], Row, "list of int", Annotated[str, Field(pattern="(?=a)")]])
def test_a_helper_with_an_unusable_type_fails_only_when_it_is_called(returned: Any) -> None:
    bench = ServiceBench(shelf_with_helper(returned))
    assert bench.query("echo", {"text": "a"}) == Note(text="a")
    with pytest.raises(DefiniteError, match=r"E_SERVICE_DEFINITION.*query_helper"):
        bench.query("helper", "a")


@pytest.mark.parametrize("returned", [Order, Self])
def test_a_helper_without_a_json_schema_does_not_break_the_openapi_document(returned: Any) -> None:
    helped = App(services=[shelf_with_helper(returned), supplier], sagas=app.sagas)
    assert "/v1/services/shelf/queries/echo" in openapi_document({}, helped)["paths"]


def test_a_result_may_have_unhashable_metadata() -> None:
    class Documented(Shelf):
        def transact_echo(self, state: State, request: Note) -> Annotated[Note, {"doc": "the request"}]:
            return request

    assert Documented().bound["echo"].result is Note


def test_the_simulator_invents_no_empty_dict_for_a_helper() -> None:
    class Filtered(Shelf):
        def query_helper(self, state: State, where: dict) -> int:
            return state[where["key"]]

        def query_page(self, state: State, page: dataclasses.make_dataclass("Page", [("size", int, 10)])) -> int:
            return page.size

    filtered = App(services=[Filtered(), supplier], sagas=app.sagas)
    assert [one.name for one in snapshot_queries(filtered, [])] == ["page"]
