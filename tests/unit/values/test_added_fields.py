"""A stored value is recognised, and keeps its JSON, after its model has gained a field."""

from dataclasses import field, make_dataclass
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict, create_model, model_serializer, model_validator

from raytx.values.added_fields import extends, marks_of
from raytx.values.codec import codec_of, encode_request
from unit.values.added_fields_fixtures import FIELDS, Plain, inside, payload_of, verdicts


@pytest.mark.parametrize("added", [{"added": 0}, {"ignored": 5}])
def test_data_may_spell_out_a_default_or_add_what_the_handler_ignores(added) -> None:
    grown = create_model("Plain", __base__=Plain, added=(int, 0))
    old, new = (encode_request({"total_minor": 5} | one, [codec_of(grown)]) for one in ({}, added))
    assert verdicts(grown, new, old) == {True}


def test_an_extra_member_that_the_handler_keeps_is_a_change() -> None:
    model = create_model("Open", __config__=ConfigDict(extra="allow"), total=(int, 0))
    assert verdicts(model, payload_of(model(tip=1)), payload_of(model())) == {False}


def test_a_dataclass_may_gain_a_field() -> None:
    old = make_dataclass("Line", [("sku", str)])
    new = make_dataclass("Line", [("sku", str), ("tags", list[str], field(default_factory=list))])
    before, after = (inside(one, one("tent")) for one in (old, new))
    assert verdicts(type(after), payload_of(after), payload_of(before)) == {True}


@pytest.mark.parametrize(
    ("added", "has_marks"), [(range(20, 32), False), ((25, 31, 38), False), (range(0, 40, 3), True)]
)
def test_a_wide_model_may_gain_many_fields(added, has_marks) -> None:
    old, new = (
        create_model("Wide", **{f"f{n}": (int, 0) for n in range(40) if n not in absent})
        for absent in (added, ())
    )
    marks = marks_of(old) if has_marks else b""
    assert verdicts(new, payload_of(new()), payload_of(old()), marks) == {True}


def test_another_member_of_a_union_is_a_change() -> None:
    approve = create_model("Approve", by=str)
    reject = create_model("Reject", by=str, why=(str, ""))
    model = create_model("Verdict", choice=approve | reject)
    old, new = (payload_of(model(choice=one(by="ann"))) for one in (approve, reject))
    assert verdicts(model, new, old, marks_of(model)) == {False}


def test_a_member_that_a_serializer_writes_for_some_values_is_a_change() -> None:
    class Payment(BaseModel):
        amount: int

        @model_serializer(mode="wrap")
        def signed(self, write: Any) -> Any:
            return {"amount": -self.amount, "refund": True} if self.amount < 0 else write(self)

        @model_validator(mode="before")
        @classmethod
        def unsigned(cls, data: Any) -> Any:
            return {"amount": -data["amount"]} if data.get("refund") else data

    old, new = (payload_of(Payment(amount=one)) for one in (5, -5))
    assert not extends(codec_of(Payment), new, old)


@pytest.mark.parametrize("kind", ["set", "model"])
def test_a_default_that_was_changed_in_place_is_a_change(kind) -> None:
    value = create_model("Plain", __base__=Plain, added=FIELDS[kind][0])()
    if kind == "set":
        value.added.add("express")
    else:
        value.added.total_minor = 9
    assert verdicts(type(value), payload_of(value), payload_of(Plain())) == {False}
