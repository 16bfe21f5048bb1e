"""A watch function sees every synchronous handler call of a local participant."""

from __future__ import annotations

import msgspec

from raytx.actors.shop.inventory import Inventory, Reserved
from raytx.definitions.definition import encode_plain
from raytx.storage.memory.journal import Journal
from raytx.wire.ids import make_id
from raytx.wire.messages import (
    SCHEMA_VERSION,
    Command,
    CommandBundle,
    Kind,
    Reply,
    ReplyBundle,
    Status,
)
from raytx.wire.records import encode


def send(participant, *commands: Command) -> list[Reply]:
    participant.arrive(encode(CommandBundle(SCHEMA_VERSION, "shard", "1", list(commands))))
    return [
        reply
        for mail in participant.run_round(1, 0)
        for reply in msgspec.msgpack.decode(mail.payload, type=ReplyBundle).replies
    ]


def command(kind: Kind, operation: str, step: str, request=None) -> Command:
    return Command(
        make_id(9, 0, 1, 1),
        step,
        kind,
        attempt=1,
        epoch=1,
        operation=operation,
        request=encode_plain(request) if request else b"",
    )


def test_every_handler_call_is_watched() -> None:
    seen = []

    def watch(call, run):
        seen.append((call.part, call.operation, call.step, type(call.result).__name__))
        return run()

    participant = Inventory().local(Journal("inventory"), watch)
    send(
        participant,
        command(Kind.PREPARE, "receive", "in", {"lines": [{"sku": "A", "quantity": 2}]}),
    )
    send(participant, command(Kind.COMMIT, "receive", "in"))
    reserve = {"order_id": "o", "lines": [("A", 1)]}
    assert [
        reply.status
        for reply in send(participant, command(Kind.PREPARE, "reserve", "out", reserve))
    ] == [Status.YES]
    send(participant, command(Kind.ROLLBACK, "reserve", "out"))
    send(participant, command(Kind.ROLLBACK, "reserve", "out"))
    assert seen == [
        ("prepare", "receive", "in", "NoneType"),
        ("commit", "receive", "in", "Received"),
        ("prepare", "reserve", "out", "NoneType"),
        ("rollback", "reserve", "out", Reserved.__name__),
    ]
    assert set(participant.values) == {"sku/A"}


def test_an_exception_in_the_watch_function_counts_as_a_handler_error() -> None:
    def watch(call, run):
        run()
        raise OSError("unplugged")

    participant = Inventory().local(Journal("inventory"), watch)
    (reply,) = send(
        participant,
        command(Kind.PREPARE, "receive", "in", {"lines": [{"sku": "A", "quantity": 2}]}),
    )
    assert reply.status == Status.ERROR
    assert reply.message.partition(" (")[0] == "OSError: unplugged"
    assert participant.values == {}
