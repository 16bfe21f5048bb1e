"""Requests and inputs stored by the first release are recognised when they are resent."""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict, Field, SecretStr, computed_field

from raytx.definitions.definition import encode_plain
from raytx.wire.ids import fingerprint_of

EAST = timezone(timedelta(hours=2))


class Seats(BaseModel):
    numbers: frozenset[int]


class Row(BaseModel):
    seats: Seats
    extra: dict[str, set[int]] = {}


class Hall(BaseModel):
    model_config = ConfigDict(extra="allow")

    numbers: frozenset[int] = frozenset()


class Counted(BaseModel):
    numbers: list[int]

    @computed_field
    def count(self) -> int:
        return len(self.numbers)


class Named(BaseModel):
    model_config = ConfigDict(populate_by_name=True)

    door_code: SecretStr = Field(alias="doorCode")


# These are the fingerprints that the first release computed. In a small set, numbers that differ by
# 8 iterate in insertion order.
FIRST = [
    (Seats(numbers=[3, 27]), "e7e3a6f17223da4f7061e6a17646a116"),
    (Seats(numbers=[27, 3]), "3828396962ed14b66d6b752bfcce91a6"),
    (Row(seats=Seats(numbers=[5, 13, 21])), "4222abfb8b1cb294968f8c4606e70e84"),
    (Row(seats=Seats(numbers=[1]), extra={"a": {9, 17}}), "c5353e0a017a0ab672d635f4e6ea1c97"),
    ({"rows": [Seats(numbers=[8, 0])]}, "e6d76ef8feda0c9a9dc962a5c5ae1a74"),
    ({"numbers": frozenset([16, 8])}, "7c49f77a593692a02168bc0d2fc26067"),
    (Hall(numbers=[3, 27], name="blue"), "c0b9e655661cb1ef953154e14240d1c1"),
    (Counted(numbers=[1, 2]), "7901e4ac65146d3393aef53cfe7c28b3"),
    (Named(door_code="12"), "fad169edfd0a91b1c596cda0aaa04f23"),
    (
        {"at": datetime(2027, 7, 1, 0, 15, tzinfo=EAST), "paid": Decimal("1.50")},
        "b4f12065e6c685d1caf8f8c16a4e5149",
    ),
    (
        {"at": datetime(2027, 7, 1, tzinfo=UTC), "days": [date(2027, 7, 1)]},
        "3d5d6c89d6c920a97add7a6a77471d74",
    ),
    (
        {"at": datetime.fromisoformat("2027-07-01T09:30"), "note": b"\xc7\x05\x03never"},
        "d6f008630f5ebaba1b7f729dd4664bb5",
    ),
]


@pytest.mark.parametrize(("request_", "fingerprint"), FIRST)
def test_stored_data_of_the_first_release_has_the_same_fingerprint(
    request_: Any, fingerprint: str
) -> None:
    assert fingerprint_of("book", encode_plain(request_)).hex() == fingerprint
