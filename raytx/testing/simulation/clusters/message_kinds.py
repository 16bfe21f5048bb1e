"""Names the contents of a message, so that faults can be aimed at any kind of them.

The names come from the protocol's own types, so a new method, record or status needs no entry here.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import Any

import msgspec

from raytx.orchestrator.wire.erasure import EraseRequest
from raytx.orchestrator.wire.log_messages import AppendRequest, RedoReply, TakeReply
from raytx.orchestrator.wire.messages import (
    BUILT_IN,
    Command,
    CommandBatch,
    Position,
    ReplyBatch,
    Wire,
)
from raytx.orchestrator.wire.records import Decided
from raytx.testing.simulation.decoders import APPEND, COMMANDS, INQUIRIES, REPLIES
from raytx.testing.simulation.processes.process import NetworkMessage

_IDLE = ("poll", "nothing")
_DECODERS: dict[str, msgspec.msgpack.Decoder[Any]] = {
    "commands": COMMANDS,
    "replies": REPLIES,
    "append": APPEND,
    "inquire": INQUIRIES,
    "erase": msgspec.msgpack.Decoder(EraseRequest),
    "answer to inquire": COMMANDS,
    "answer to redo": msgspec.msgpack.Decoder(RedoReply),
    "answer to take": msgspec.msgpack.Decoder(TakeReply),
    "answer to position": msgspec.msgpack.Decoder(Position),
}


def name_of(message: NetworkMessage) -> str:
    return f"answer to {message.call.method}" if message.method == "answer" else message.method


def content_of(message: NetworkMessage) -> Any:
    """Return the decoded body, or None for an error or a message that nobody looks into."""
    return _decoded(name_of(message), message.body) if isinstance(message.body, bytes) else None


def kinds_of(message: NetworkMessage) -> list[str]:
    """Return each kind of command, reply or record in a batch, or else the message's name."""
    if message.method in _IDLE:
        return []
    name = name_of(message)
    return _kinds(name, message.body) if isinstance(message.body, bytes) else [name]


def _decoded(name: str, body: bytes) -> Any:
    return _DECODERS[name].decode(body) if name in _DECODERS else None


# Each message is named when it is sent, when it is transmitted, and when it arrives.
@lru_cache(maxsize=64)
def _kinds(name: str, body: bytes) -> list[str]:
    content = _decoded(name, body)
    kinds = dict.fromkeys(_kinds_in(content))
    return [*kinds] or [f"{name} with {work}" for work in work_in(content)] or [name]


def work_in(content: object) -> list[str]:
    """Name the fields of a message that list transactions, votes or the like, and are not empty."""
    fields = msgspec.structs.asdict(content) if isinstance(content, Wire) else {}
    lists = ((name, value) for name, value in fields.items() if value and isinstance(value, list))
    return [name for name, items in lists if isinstance(items[0], Wire)]


def _kinds_in(content: object) -> Iterator[str]:
    if isinstance(content, CommandBatch):
        yield from map(_kind_of_command, content.commands)
    elif isinstance(content, ReplyBatch):
        yield from (f"{reply.status.name} to {reply.kind.name}" for reply in content.replies)
    elif isinstance(content, AppendRequest):
        for record in (record.record for record in content.records):
            name = type(record).__name__
            yield f"{name} {record.decision.name}" if isinstance(record, Decided) else name


def _kind_of_command(command: Command) -> str:
    if not command.execution:
        return command.kind.name
    what = command.operation if command.operation in BUILT_IN else "a locking step"
    return f"{command.kind.name} of {what}"
