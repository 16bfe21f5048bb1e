"""Misspelt members are found in events of plain types, as they are in models."""

from dataclasses import dataclass
from typing import Annotated

import pytest
from pydantic import Field
from typing_extensions import TypedDict

from raytx import Event
from raytx.orchestrator.client.spelling import typo_in_event


class Options(TypedDict, total=False):
    insured: bool


@dataclass
class Parcel:
    options: Options | None = None
    tracking_id: Annotated[str, Field(alias="trackingId")] = ""


@pytest.mark.parametrize(
    ("kind", "body", "member"),
    [
        (Parcel, {"trakingId": "1"}, "trakingId"),
        (Options, {"insurd": True}, "insurd"),
        (list[Parcel], [{"options": {"insurd": True}}], "0.options.insurd"),
        (Parcel, {"trackingId": "1", "carrier": "post"}, None),
        (dict[str, Options], {"insurd": {}}, None),
    ],
)
def test_a_misspelt_optional_member_is_named(kind, body, member):
    typo = typo_in_event(Event("packed", kind).body_model, body)
    assert (typo and typo.field) == member
