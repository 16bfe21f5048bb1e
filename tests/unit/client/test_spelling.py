"""Misspelt members are found in events and requests of plain types, as they are in models."""

from dataclasses import dataclass
from typing import Annotated

import pytest
from pydantic import Field
from typing_extensions import TypedDict

from raytx import DefiniteError, Event
from raytx.client.spelling import check_names, typo_in_event
from raytx.values.boxes import model_for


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


@pytest.mark.parametrize(
    ("kind", "member", "meant"),
    [
        (Parcel, "tracking-id", "trackingId"),
        (Parcel | None, "Options", "options"),
        (Options, "Insured", "insured"),
    ],
)
def test_a_misspelt_member_of_a_request_is_refused(kind, member, meant):
    with pytest.raises(DefiniteError, match=f'unknown member "{member}": write {meant}$'):
        check_names("find", model_for(kind), {member: None})


@pytest.mark.parametrize(
    ("kind", "request_"),
    [
        (Parcel, {"tracking_id": "1", "carrier": "post"}),
        (Parcel, {"Insured": True}),
        (dict[str, int], {"Root": 1}),
        (dict[str, Options], {"Insured": {}}),
    ],
)
def test_only_the_fields_of_the_request_itself_can_be_misspelt(kind, request_):
    assert check_names("find", model_for(kind), request_) is None
