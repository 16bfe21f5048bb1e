"""The tests of `added_fields.py` that take seconds of CPU time."""

from datetime import datetime
from typing import Any

import pytest
from pydantic import (
    ConfigDict,
    RootModel,
    SecretStr,
    computed_field,
    create_model,
    field_serializer,
    field_validator,
    model_serializer,
)
from pydantic.alias_generators import to_camel

from raytx.values.added_fields import marks_of
from raytx.values.stored_json import stored_json
from unit.values.added_fields_fixtures import FIELDS, Plain, inside, payload_of, verdicts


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


PLACES = {
    "top": lambda one: one,
    "list": lambda one: inside(list[type(one)], [one, one]),
    "map": lambda one: inside(dict[str, type(one) | None], {"a": None, "b": one}),
    "root": lambda one: RootModel[list[type(one)]]([one]),
}


# pydantic warns when it dumps the unvalidated default.
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", FIELDS)
@pytest.mark.parametrize("base", [Plain, Camel, Computed, Converted, Wrapped])
def test_only_a_new_field_with_its_default_is_no_change(base, kind, place) -> None:
    (definition, other) = FIELDS[kind]
    put = PLACES[place]
    grown = create_model(base.__name__, __base__=base, added=definition)
    before = put(base(total_minor=5))
    after = put(grown(total_minor=5))
    old = payload_of(before)
    for marks in (b"", marks_of(type(before))):
        assert verdicts(type(after), payload_of(after), old, marks) == {True}
    for changes in ({"added": other}, {"total_minor": 6}, {"old_note": "x"}):
        changed = put(grown(**{"total_minor": 5} | changes))
        assert verdicts(type(changed), payload_of(changed), old) == {False}
    then, now = (stored_json([type(one)], old, redacted=False) for one in (before, after))
    assert now.form == then.form
    assert now.is_whole is True
