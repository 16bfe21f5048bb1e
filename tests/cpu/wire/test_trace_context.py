"""W3C Trace Context in submits and messages, and how older readers handle the new fields."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raytx.wire.messages import Command, Kind, SubmitRequest
from raytx.wire.records import Begun, encode
from raytx.wire.trace_context import TraceParent, parse, problem_of, span_id_of

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
SPAN = "00f067aa0ba902b7"
GOOD = f"00-{TRACE}-{SPAN}-01"


def test_the_sampled_flag_is_read_from_the_traceparent() -> None:
    found = parse(GOOD)
    assert found == TraceParent(TRACE, SPAN, 1)
    assert found.sampled
    assert not found.is_root
    assert str(found) == GOOD
    unsampled = parse(f"00-{TRACE}-{SPAN}-02")
    assert unsampled is not None
    assert not unsampled.sampled


def test_a_later_version_of_traceparent_is_accepted() -> None:
    found = parse(f"cc-{TRACE}-{SPAN}-fd-what-the-future-will-be-like")
    assert found is not None
    assert str(found) == GOOD


@pytest.mark.parametrize(
    "text",
    [
        "",
        "nonsense",
        GOOD.upper(),
        GOOD[:-1],
        GOOD + "0",
        GOOD + "-more",
        f"ff-{TRACE}-{SPAN}-01",
        GOOD + "\n",
        f"00-{'0' * 32}-{SPAN}-01",
        f"00-{TRACE}-{SPAN}-0g",
        f"01-{TRACE}-{SPAN}-01-" + "x" * 300,
        None,
        7,
        GOOD.encode(),
        GOOD.replace("4", "\u0664"),
    ],
)
def test_an_invalid_traceparent_is_rejected(text: object) -> None:
    assert parse(text) is None
    assert "traceparent" in str(problem_of(text))


def test_a_callers_traceparent_needs_a_span_id() -> None:
    rootless = f"00-{TRACE}-{'0' * 16}-01"
    assert problem_of(rootless)
    assert problem_of(GOOD) is None
    # The log uses this form for a transaction that is the root of its trace.
    found = parse(rootless)
    assert found is not None
    assert found.is_root


@given(st.text())
def test_parsing_never_raises_for_any_text(text: str) -> None:
    found = parse(text)
    assert found is None or parse(str(found)) == found


def test_span_ids_are_derived_from_transaction_and_step() -> None:
    ids = {span_id_of("t"), span_id_of("t", "a"), span_id_of("t", "b"), span_id_of("u", "a")}
    assert len(ids) == 4
    assert all(len(one) == 16 and int(one, 16) for one in ids)
    assert span_id_of("t", "a") == span_id_of("t", "a")


class OldCommand(msgspec.Struct, frozen=True, array_like=True):
    transaction: str
    step: str
    kind: Kind
    attempt: int
    epoch: int
    operation: str
    request: bytes = b""


class OldBegun(msgspec.Struct, frozen=True, array_like=True, tag="begun"):
    transaction: str
    key: str
    fingerprint: bytes
    saga: str
    version: int
    input: bytes
    began_ms: int
    deadline_ms: int
    duration_ms: int
    business_key: str = ""


def test_old_readers_skip_the_new_field_and_new_readers_supply_its_default() -> None:
    command = Command(
        "t", "s", Kind.PREPARE, attempt=1, epoch=1, operation="o", request=b"r", traceparent=GOOD
    )
    old = msgspec.msgpack.decode(encode(command), type=OldCommand)
    assert old == OldCommand("t", "s", Kind.PREPARE, 1, 1, "o", b"r")
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(old), type=Command).traceparent == ""
    begun = Begun(
        "t",
        "k",
        b"f",
        "g",
        version=1,
        input=b"i",
        began_ms=1,
        deadline_ms=2,
        duration_ms=1,
        business_key="b",
        traceparent=GOOD,
    )
    former = msgspec.msgpack.decode(encode(begun), type=OldBegun)
    assert former.business_key == "b"
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(former), type=Begun).traceparent == ""
    assert SubmitRequest(number=1, key="k", flow="s", input=b"", duration_ms=0).traceparent == ""


def test_changing_the_parent_span_keeps_the_trace_id() -> None:
    place = parse("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01")
    below = place.under("00f067aa0ba902b7")
    assert str(below) == "00-0af7651916cd43dd8448eb211c80319c-00f067aa0ba902b7-01"
