"""Shared by the tests of `added_fields.py` in tests/unit and tests/cpu."""

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID, uuid4

from pydantic import BaseModel, Field, PlainSerializer, create_model

from raytx.values.added_fields import extends, extends_any
from raytx.values.codec import codec_of, encode_request
from raytx.wire.ids import fingerprint_of


class Plain(BaseModel):
    total_minor: int = 1
    old_note: str = ""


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


def payload_of(value: BaseModel) -> bytes:
    return encode_request(value, [codec_of(type(value))])


def verdicts(model: type, new: bytes, old: bytes, marks: bytes = b"") -> set[bool]:
    """Compare a payload with an old one, and with only the fingerprint of the old one."""
    codec = codec_of(model)
    known = fingerprint_of("", old)
    found = extends_any(codec, new, lambda guess: fingerprint_of("", guess) == known, marks)
    return {extends(codec, new, old), found}
