"""Shards and services of this release and of 0.6.0 can read each other's commands."""

import msgspec
from msgspec.msgpack import decode, encode

from raytx.orchestrator.wire.messages import Command, Kind, Wire

# Commands are arrays, and this field was their last one in 0.6.0.
LAST_FIELD = "backlog"
PLACE = 26
EarlierCommand = msgspec.defstruct(
    "EarlierCommand",
    [(field.name, field.type) for field in msgspec.structs.fields(Command)[: PLACE + 1]],
    bases=(Wire,),
)


def test_an_earlier_service_ignores_the_heir_and_an_earlier_shard_names_none():
    command = Command(
        "victim",
        "debit",
        Kind.ROLLBACK,
        attempt=0,
        epoch=1,
        operation="",
        held=7,
        backlog="b",
        heir="other",
    )
    (earlier,) = decode(encode([command]), type=list[EarlierCommand])
    assert EarlierCommand.__struct_fields__[-1] == LAST_FIELD
    assert decode(encode(earlier), type=Command) == msgspec.structs.replace(command, heir="")
