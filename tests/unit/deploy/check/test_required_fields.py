"""Which changes of a model refuse the callers of the deployed code."""

import pytest
from pydantic import BaseModel, Field, create_model

from raytx import App, Event, Flow
from raytx.application.input_shape import shape_of
from raytx.deploy.check.required_fields import (
    caller_schemas,
    recorded_schemas,
    required_field_warnings,
)

Line = create_model("Line", sku=(str, ...))
TaxedLine = create_model("Line", sku=(str, ...), tax=(int, ...))
Voucher = create_model("Voucher", code=(str, ...))


class Tree(BaseModel):
    children: list["Tree"]


async def run(tx, given) -> None: ...


def app_of(fields: dict) -> App:
    model = create_model("Order", **fields)
    return App(
        [], [Flow(name="order", input=model, run=run, services=[], events=[Event("edit", model)])]
    )


@pytest.mark.parametrize(
    ("before", "after", "field"),
    [
        ({}, {"a": (int, ...)}, "a"),
        ({}, {"a": (int | None, ...)}, "a"),
        ({"a": (int, 0)}, {"a": (int, ...)}, "a"),
        ({"a": (int, ...)}, {"a": (int, Field(alias="A"))}, "A"),
        ({"a": (list[Line], [])}, {"a": (list[TaxedLine], [])}, "a.tax"),
        ({"a": (dict[str, Line], {})}, {"a": (dict[str, TaxedLine | Voucher], {})}, "a.tax"),
        ({}, {"a": (int, 0)}, ""),
        ({}, {"a": (Line | None, None)}, ""),
        ({"a": (Line, ...)}, {"a": (Line | Voucher, ...)}, ""),
        ({"a": (Tree, ...)}, {"a": (Tree, ...)}, ""),
    ],
)
def test_only_a_field_that_callers_may_lack_is_named(before, after, field) -> None:
    found = required_field_warnings(caller_schemas(app_of(before)), caller_schemas(app_of(after)))
    assert [text.partition(",")[0] for text in found] == [
        f"the {subject} of order has the new required field {field!r}"
        for subject in ("event edit", "input")
        if field
    ]


def test_without_the_deployed_code_the_recorded_fields_are_compared() -> None:
    before = recorded_schemas({"order": shape_of(app_of({"a": (int, ...)}).flow_named("order"))})
    after = caller_schemas(app_of({"a": (int, ...), "b": (int, ...)}))
    (text,) = required_field_warnings(before, after)
    assert "the input of order has the new required field 'b'," in text
