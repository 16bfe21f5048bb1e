"""Hand-written JSON must have the types of its model."""

from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from enum import IntEnum
from typing import Annotated

import pytest
from pydantic import BeforeValidator, Field, create_model

from raytx.client.conversions import conversions_in
from raytx.values.json_documents import read_document, read_model


class Speed(IntEnum):
    SLOW = 1


@dataclass
class Parcel:
    grams: int


Weight = Annotated[int, BeforeValidator(lambda text: text.removesuffix(" kg"))]


def converted(annotation, text):
    model = create_model("Body", value=(annotation, Field(alias="theValue")))
    document = read_document(f'{{"theValue": {text}}}'.encode())
    read_model(model, document)
    return [one.field for one in conversions_in(model, document)]


@pytest.mark.parametrize(
    ("annotation", "text", "path"),
    [
        (int, "true", ""),
        (int | None, '"1_000"', ""),
        (float, '"nan"', ""),
        (bool, "1", ""),
        (bool, '"yes"', ""),
        (Speed, "true", ""),
        (date, "86400", ""),
        (date, '"86400"', ""),
        (timedelta, "90", ""),
        (list[int], "[2, false]", ".1"),
        (set[int], "[2, true]", ".1"),
        (dict[str, Parcel], '{"a": {"grams": true}}', ".a.grams"),
    ],
)
def test_a_conversion_is_found_at_any_depth(annotation, text, path):
    assert converted(annotation, text) == [f"theValue{path}"]


@pytest.mark.parametrize(
    ("annotation", "text"),
    [
        (int, "5.0"),
        (float, "5"),
        (float, "0.12345678901234567890123"),
        (Decimal, '"19.90"'),
        (Decimal, "19.90"),
        (int | bool, "true"),
        (int | str, '"5"'),
        (Speed, "1"),
        (date, '"2026-12-18"'),
        (timedelta, '"P3D"'),
        (Weight, '"12 kg"'),
        (object, "[true, 1]"),
    ],
)
def test_a_types_own_form_is_no_conversion(annotation, text):
    assert converted(annotation, text) == []
