"""Bytes that no raytx client would send are refused, and other transactions continue."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.msgpack import Ext

from raytx.orchestrator.core.effects import ReplyTo
from raytx.wire.messages import SubmitRequest
from unit.orchestrator.core.coordinator_bench import NOW_MS, CoreBench

# The msgpack extension code for a datetime with an offset.
DATETIME = 3


@pytest.mark.parametrize(
    "payload",
    [
        b"\xc7\x05\x03ab",
        b"\xc7\x05\x03never",
        b"\xc7\x03\x03\xff\xfe\xfd",
        msgspec.msgpack.encode({"amount": Ext(DATETIME, b"2026-13-01T00:00:00+02:00")}),
        msgspec.msgpack.encode({"amount": Ext(DATETIME, b"0001-01-01T00:00:00+02:00")}),
        msgspec.msgpack.encode({"amount": [Ext(DATETIME, b"now"), Ext(99, b"what is that")]}),
        b"\x91" * 5_000 + b"\xc7\x03\x03now",
    ],
)
@pytest.mark.parametrize("running", [False, True])
def test_an_unreadable_input_fails_only_its_own_submit(payload: bytes, *, running: bool) -> None:
    bench = CoreBench()
    # The unreadable input uses the same key as the running transaction.
    if running:
        bench.begun()
    effects = bench.core.submit(
        [
            (
                ReplyTo("client", 2),
                SubmitRequest(number=2, key="k", flow="sample", input=payload, duration_ms=0),
            )
        ],
        NOW_MS,
    )
    assert not effects.records
    told = [outcome.code for _, outcome in effects.outcomes]
    assert told == (["E_KEY_CONFLICT"] if running else [])
    assert [lookup.default.code for lookup in effects.lookups] == (
        [] if running else ["E_INVALID_INPUT"]
    )
