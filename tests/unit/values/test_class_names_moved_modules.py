"""Stored data names raytx's classes and example apps by the modules that they had at the time."""

from importlib import import_module
from typing import Any

import pytest
from pydantic import BaseModel

from raytx import BatchResult, Hold
from raytx.actors.models import RefusalCode
from raytx.errors import ErrorCode
from raytx.values.class_names import class_named, current_name
from raytx.values.codec import codec_of

# Release 0.11.0 has encoded `Kept(anything=[Hold("seats", 2, "t1"), RefusalCode.OUT_OF_STOCK])`.
STORED = (
    b"\xc9\x00\x00\x00\xf1\x11\x00\x00\x00:\x81\xa8anything\x92\x83\xa3key\xa5seats\xa6amount\x02"
    b"\xabtransaction\xa2t1\xacOUT_OF_STOCK\x96\x80\x81\xa8anything\x82\x00\x91\xc7Y"
    b"\x12\x94\xd9,raytx.actors.runtime.stored_state.quantities"
    b'\xa4Hold\xc4"\x83\xa3key\xa5seats\xa6amount\x02\xabtransaction\xa2t1\xc3\x01\x91\xc7'
    b"?\x0f\x93\xd9#raytx.actors.example_support.models"
    b"\xabRefusalCode\xacOUT_OF_STOCK\xc0\xc2\xc2\x80"
)


class Kept(BaseModel):
    anything: Any


def test_a_stored_value_keeps_the_classes_whose_modules_have_moved() -> None:
    hold, code = codec_of(Kept).decode(STORED).anything
    assert hold == Hold("seats", 2, "t1")
    assert code is RefusalCode.OUT_OF_STOCK


@pytest.mark.parametrize(
    "stored",
    [
        "raytx.actors.runtime.operation:Refused",
        "raytx.actors.runtime.quantities:Hold",
        "raytx.orchestrator.client.handle:OutcomeKind",
        "raytx.orchestrator.core.retry:RetryPolicy",
        "raytx.orchestrator.core.saga:AbortReason",
        "raytx.orchestrator.core.settings:Settings",
        "raytx.orchestrator.core.tx:Event",
        "raytx.orchestrator.definitions.definition:AbortReason",
        "raytx.orchestrator.errors:ErrorCode",
        "raytx.orchestrator.runtime.participant:ServiceAudit",
        "raytx.orchestrator.runtime.schedule:Schedule",
    ],
)
def test_a_public_class_is_found_under_its_stored_name(stored: str) -> None:
    module, name = stored.split(":")
    public = getattr(import_module("raytx"), name)
    import_module(current_name(module))
    assert class_named(module, name) is public


@pytest.mark.parametrize(
    ("stored", "current"),
    [
        ("actors.orders", "raytx.actors.shop"),
        ("actors.shop", "raytx.actors.shop"),
        ("raytx.orchestrator.checkers.list_append", "raytx.checkers.list_append"),
    ],
)
def test_an_example_app_is_found_under_its_stored_name(stored: str, current: str) -> None:
    assert import_module(current_name(stored)).app is import_module(current).app


@pytest.mark.parametrize(
    ("value", "module"),
    [(ErrorCode.TIMEOUT, b"errors"), (BatchResult(total=1), b"definitions.batch")],
)
def test_a_value_is_encoded_as_it_was_before_its_package_moved(value, module) -> None:
    """Otherwise the request of an open flow would change its fingerprint in a replay."""
    payload, _ = codec_of(Kept).encode(Kept(anything=value))
    assert b"raytx.orchestrator." + module in payload
    assert codec_of(Kept).decode(payload).anything == value
