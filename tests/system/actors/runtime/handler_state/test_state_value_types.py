"""A state value of any type either reads back as it was assigned, or is refused."""

from __future__ import annotations

import collections
import math
import subprocess
import sys
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag, IntEnum, StrEnum
from fractions import Fraction
from pathlib import Path
from typing import NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import numpy as np
import pytest
from pydantic import BaseModel, SecretStr

from raytx.actors.runtime.handler_state.state import (
    OperationState,
    RoundState,
    decode_value,
    encode_value,
)
from raytx.testing.benches import PlainState
from raytx.values.codec import decode_plain


class Status(StrEnum):
    PAID = "paid"


class Colour(Enum):
    RED = (255, 0, 0)


class Level(IntEnum):
    HIGH = 3


class Right(Flag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: int
    y: int


class Line(BaseModel):
    price: Decimal
    at: date


EXACT = [
    Decimal("0.10"),
    Decimal("-0"),
    Decimal("1e400"),
    Decimal("-Infinity"),
    date(2027, 2, 28),
    datetime(2027, 2, 28, 1, 2, 3, 4),  # noqa: DTZ001
    datetime(2027, 2, 28, tzinfo=UTC),
    datetime(2027, 2, 28, 0, 5, tzinfo=timezone(-timedelta(hours=9, minutes=30))),
    time(23, 59, 59, 999_999),
    time(8, tzinfo=timezone(timedelta(hours=1))),
    timedelta(days=-3, microseconds=7),
    UUID(int=2**100),
    {1, 2},
    set(),
    frozenset({"a", None}),
    (),
    (1, (2, [3, (4,)])),
    2**200,
    -(2**63) - 1,
    2**64,
    2**64 - 1,
    -(2**63),
    bytearray(b"\xff"),
    {"numbers": [196, 197], "data": [b"a", bytearray(b"a")]},
    {"numbers": [196, 197], "data": [b"a"]},
    b"\xff",
    "\x00é",
    True,
    None,
    1.5,
    math.inf,
    [],
    {},
    {"": 0},
    {1: "one", None: 0, 1.5: 2, b"k": 4},
    {(1, 2): 3},
    {date(2027, 1, 1): [Decimal(1)]},
    {UUID(int=1): {2**70: {"a"}}},
    Status.PAID,
    Colour.RED,
    Level.HIGH,
    Right.READ | Right.WRITE,
    {Status.PAID: [Level.HIGH]},
    {"lines": [{"price": Decimal("9.90"), "tags": {"a"}}]},
]


def members(value):
    """Return a text form of a value that is identical for equal sets."""
    return sorted(map(repr, value)) if isinstance(value, set | frozenset) else repr(value)


@pytest.mark.parametrize(
    "state",
    [OperationState(RoundState(lambda _: None, tuple)), PlainState()],
    ids=["service", "bench"],
)
@pytest.mark.parametrize("value", EXACT, ids=lambda value: str(members(value)))
def test_a_value_reads_back_as_it_was_assigned(state, value):
    state["it"] = value
    read = state["it"]
    assert read == value
    assert type(read) is type(value)
    assert members(read) == members(value)
    # Decode the value as the audit does.
    assert decode_plain(encode_value("it", value)) == value


@pytest.mark.parametrize(
    ("value", "equal"),
    [
        (collections.Counter("aab"), {"a": 2, "b": 1}),
        (collections.OrderedDict(a=1), {"a": 1}),
        (collections.defaultdict(list, a=[(1,)]), {"a": [(1,)]}),
        (Point(1, 2), (1, 2)),
        (
            Line(price=Decimal("1.5"), at=date(2027, 1, 1)),
            {"price": Decimal("1.5"), "at": date(2027, 1, 1)},
        ),
    ],
)
def test_a_subclass_or_a_model_reads_back_as_equivalent_plain_data(value, equal):
    assert decode_value(encode_value("it", value)) == equal
    assert isinstance(value, BaseModel) or value == equal


def test_nan_and_secrets_are_preserved():
    assert math.isnan(decode_value(encode_value("it", [math.nan]))[0])
    assert decode_value(encode_value("it", (SecretStr("x"),)))[0].get_secret_value() == "x"


class Text(str):
    __slots__ = ()


def local():
    class Inner(Enum):
        A = "a"

    return Inner.A


@pytest.mark.parametrize(
    "state",
    [OperationState(RoundState(lambda _: None, tuple)), PlainState()],
    ids=["service", "bench"],
)
@pytest.mark.parametrize(
    ("value", "remedy"),
    [
        (np.int64(3), "numpy.int64 is not plain data: write value.tolist()"),
        (np.float64(0.1), "write float(value)"),
        (np.str_("a"), "write str(value)"),
        (np.arange(2), "write value.tolist()"),
        (Text("a"), "write str(value)"),
        ([{"deep": Fraction(1, 3)}], "fractions.Fraction is not plain data"),
        (3j, "complex is not plain data"),
        (Path("/a"), "is not plain data"),
        (local(), "use the member's .value"),
        (range(3), "range is not plain data"),
        (time(8, tzinfo=ZoneInfo("Europe/Berlin")), "use a datetime"),
        ("\ud800", "surrogates not allowed"),
        ((x for x in "a"), "generator"),
    ],
)
def test_an_unstorable_value_is_refused_with_its_key(state, value, remedy):
    with pytest.raises(TypeError) as caught:
        state["stock/7"] = value
    assert str(caught.value).startswith("state['stock/7']: ")
    assert remedy in str(caught.value)
    assert "stock/7" not in state


def test_values_stored_by_earlier_releases_read_the_same():
    for value in (
        "1.50",
        [1, [2]],
        {"a": {"b": None}},
        datetime(2027, 1, 1, tzinfo=UTC),
        {1: 2},
        b"x",
        2**63,
    ):
        assert decode_value(msgspec.msgpack.encode(value)) == value
        assert encode_value("it", value) == msgspec.msgpack.encode(value)


def test_a_reader_without_the_class_gets_the_value_and_imports_nothing():
    stored = [encode_value("it", member).hex() for member in (Status.PAID, Colour.RED)]
    code = (
        "import sys; from raytx.actors.runtime.handler_state.state import decode_value as d\n"
        f"print([d(bytes.fromhex(h)) for h in {stored!r}], {__name__!r} in sys.modules)"
    )
    told = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    ).stdout
    assert told == "['paid', (255, 0, 0)] False\n"
