"""A stored value is recognised, and keeps its JSON, after its model has gained a field."""

from dataclasses import field, make_dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID, uuid4

import pytest
from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    PlainSerializer,
    RootModel,
    SecretStr,
    computed_field,
    create_model,
    field_serializer,
    field_validator,
    model_serializer,
    model_validator,
)
from pydantic.alias_generators import to_camel

from raytx.orchestrator.values.added_fields import extends, extends_any, marks_of
from raytx.orchestrator.values.codec import codec_of, encode_request
from raytx.orchestrator.values.stored_json import stored_json
from raytx.orchestrator.wire.ids import fingerprint_of


class Plain(BaseModel):
    total_minor: int = 1
    old_note: str = ""


class Camel(Plain):
    model_config = ConfigDict(alias_generator=to_camel, validate_by_name=True, extra="forbid")
    paid_at: datetime = datetime.fromisoformat("2030-01-01T10:00+02:00")
    pin: SecretStr = SecretStr("1234")


class Computed(Camel):
    model_config = ConfigDict(serialize_by_alias=True)

    @computed_field
    def is_free(self) -> bool:
        return not self.total_minor


class Converted(Plain):
    @field_validator("total_minor", mode="before")
    @classmethod
    def to_minor(cls, pounds: float) -> int:
        return round(pounds * 100)

    @field_serializer("total_minor")
    def to_pounds(self, minor: int) -> float:
        return minor / 100


class Wrapped(Plain):
    @model_serializer(mode="wrap")
    def stamped(self, write: Any) -> Any:
        return write(self) | {"format": 1}


# The definition of a new field, and a value other than its default.
FIELDS = {
    "flag": ((bool, False), True),
    "optional": ((datetime | None, None), datetime(2030, 1, 1, tzinfo=UTC)),
    "unvalidated": ((Decimal, 0), Decimal(2)),
    "set": ((set[str], Field(default_factory=set)), {"a"}),
    "random": ((UUID, Field(default_factory=uuid4)), UUID(int=1)),
    "derived": ((int, Field(default_factory=lambda data: data["total_minor"])), 77),
    "model": ((Plain, Field(default_factory=Plain)), Plain(total_minor=9)),
    "serialized": (
        (Annotated[timedelta, PlainSerializer(str, when_used="json")], timedelta(1)),
        timedelta(2),
    ),
}


def inside(annotation: Any, content: Any) -> BaseModel:
    return create_model("Outer", content=annotation, added=(int, 0))(content=content)


PLACES = {
    "top": lambda one: one,
    "list": lambda one: inside(list[type(one)], [one, one]),
    "map": lambda one: inside(dict[str, type(one) | None], {"a": None, "b": one}),
    "root": lambda one: RootModel[list[type(one)]]([one]),
}


def payload_of(value: BaseModel) -> bytes:
    return encode_request(value, [codec_of(type(value))])


def verdicts(model: type, new: bytes, old: bytes, marks: bytes = b"") -> set[bool]:
    """Compare a payload with an old one, and with only the fingerprint of the old one."""
    codec, known = codec_of(model), fingerprint_of("", old)
    found = extends_any(codec, new, lambda guess: fingerprint_of("", guess) == known, marks)
    return {extends(codec, new, old), found}


# pydantic warns when it dumps the unvalidated default.
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", FIELDS)
@pytest.mark.parametrize("base", [Plain, Camel, Computed, Converted, Wrapped])
def test_only_a_new_field_with_its_default_is_no_change(base, kind, place) -> None:
    (definition, other), put = FIELDS[kind], PLACES[place]
    grown = create_model(base.__name__, __base__=base, added=definition)
    before, after = put(base(total_minor=5)), put(grown(total_minor=5))
    old = payload_of(before)
    for marks in (b"", marks_of(type(before))):
        assert verdicts(type(after), payload_of(after), old, marks) == {True}
    for changes in ({"added": other}, {"total_minor": 6}, {"old_note": "x"}):
        changed = put(grown(**{"total_minor": 5} | changes))
        assert verdicts(type(changed), payload_of(changed), old) == {False}
    then, now = (stored_json([type(one)], old, redacted=False) for one in (before, after))
    assert (now.form, now.is_whole) == (then.form, True)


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
    approve, reject = create_model("Approve", by=str), create_model("Reject", by=str, why=(str, ""))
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
