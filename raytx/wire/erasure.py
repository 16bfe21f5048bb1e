"""What an erasure removes from a record, and the messages that carry out an erasure."""

from __future__ import annotations

from enum import IntEnum
from typing import Any, Final

from msgspec.structs import replace

from raytx.wire.messages import Wire
from raytx.wire.records import LoggedStep, encode
from raytx.wire.sends import decode_send
from raytx.wire.step_names import OWN_SERVICE

ERASED_TEXT: Final = "[erased]"
# This payload decodes as `ERASED_TEXT`. No user's value has this encoding, because encoders choose
# a shorter header for such a short text.
ERASED: Final = b"\xdb\x00\x00\x00\x08" + ERASED_TEXT.encode()
# What a store's owner reports as `waiting_for` while it rebuilds its database.
COMPACTION: Final = "its database, which an erasure is compacting"
# The fields that hold users' data, in records of any type, and the values that replace them.
REPLACEMENTS: Final[dict[str, Any]] = {
    **dict.fromkeys(("input", "request", "result", "body", "value"), ERASED),
    **dict.fromkeys(("message", "reason", "item", "sender"), ERASED_TEXT),
    **dict.fromkeys(("labels", "taken"), ()),
    "business_key": "",
    "basis": b"",
}


class ForgetStatus(IntEnum):
    # The log's content is erased, and the ledgers' content will be.
    STORED = 0
    OPEN = 1
    # A service has yet to finish a step that an operator resolved.
    UNSETTLED = 2
    UNKNOWN = 3
    DAMAGED = 4
    # The step that has run it as a subflow may still need its value.
    PARENT_OPEN = 5
    # The request is stored, and the log carries it out after the last late rollback.
    POSTPONED = 6


class ForgetRequest(Wire, frozen=True):
    """An operator's request to erase ended transactions; repeating the request is harmless."""

    transactions: list[str]
    who: str
    reason: str
    at_ms: int
    # Whether to compact every database afterwards.
    compacts: bool


class ForgetReply(Wire, frozen=True):
    # The statuses in order. Transactions beyond the last status were not processed.
    statuses: list[ForgetStatus]
    # The number of the erasure. The log numbers the requests that it stores.
    number: int
    # Why the database has rejected the erasure, in which case nothing was stored.
    rejection: str = ""


class ErasureProgress(Wire, frozen=True):
    # Every erasure up to this number is complete.
    finished: int
    # A description of the current work or, if `is_blocked` is true, of the obstacle.
    detail: str = ""
    is_blocked: bool = False


class EraseRequest(Wire, frozen=True):
    """The log's request to a service, which answers with an obstacle, or with b"" when done."""

    transactions: list[str]
    # If this is not 0, the service compacts its database on behalf of the erasure with this number.
    compaction: int = 0
    # The retention by which the service purges expired rows before it compacts.
    watermark_ms: int = 0
    exempt: list[str] = []  # noqa: RUF012
    # The services whose receipts may have copies of decisions.
    deciders: tuple[str, ...] = ()


def erased[T](value: T) -> T:
    """Return a record, or a part of one, without its users' data. Empty fields stay empty."""
    found: Any = value
    if isinstance(value, list | tuple):
        found = type(value)(map(erased, value))
    elif isinstance(value, LoggedStep) and value.service == OWN_SERVICE and value.request:
        # Keep the target's key, by which the audit checks the link between the transactions.
        found = replace(value, request=encode(erased(decode_send(value.request))))
    elif isinstance(value, Wire):
        parts = {name: part for name in value.__struct_fields__ if (part := getattr(value, name))}
        found = replace(
            value,
            **{
                name: REPLACEMENTS[name] if name in REPLACEMENTS else erased(part)
                for name, part in parts.items()
            },
        )
    return found  # type: ignore[no-any-return]
