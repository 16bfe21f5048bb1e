"""The trace of a transaction: W3C Trace Context's `traceparent`, and the ids of the spans.

The format is defined in https://www.w3.org/TR/trace-context/ section 3.2. Span ids are derived from
the ids of the transaction and its steps. All processes therefore name the same parent spans,
including a shard that recovers a transaction and a service that never saw the shard's spans.

A caller's `traceparent` is stored even if tracing is off, and a key that is submitted again stays
in its first trace. `tracestate` is not propagated.
"""

from __future__ import annotations

import hashlib
import re
from typing import NamedTuple

_FIRST_VERSION = "00"
_NO_VERSION = "ff"
_SAMPLED = 1
# The bits for "sampled" and "random trace id".
_KNOWN_FLAGS = 3
_SHAPE = re.compile(r"([0-9a-f]{2})-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(-.*)?", re.ASCII)
TEXT_MAX = 256


class TraceParent(NamedTuple):
    """A position in a trace; a `parent_id` of zeros makes the transaction the root."""

    trace_id: str
    parent_id: str
    flags: int

    @property
    def sampled(self) -> bool:
        return bool(self.flags & _SAMPLED)

    @property
    def is_root(self) -> bool:
        return not int(self.parent_id, 16)

    def __str__(self) -> str:
        return f"{_FIRST_VERSION}-{self.trace_id}-{self.parent_id}-{self.flags:02x}"

    def under(self, span_id: str) -> TraceParent:
        return self._replace(parent_id=span_id)


def parse(text: object) -> TraceParent | None:
    """Parse a `traceparent`, including later versions; return None if it is invalid."""
    if not isinstance(text, str) or len(text) > TEXT_MAX:
        return None
    match = _SHAPE.fullmatch(text)
    if (
        match is None
        or match[1] == _NO_VERSION
        or (match[5] is not None and match[1] == _FIRST_VERSION)
    ):
        return None
    if not int(match[2], 16):
        return None
    return TraceParent(match[2], match[3], int(match[4], 16) & _KNOWN_FLAGS)


def problem_of(text: object) -> str | None:
    """Return an error message if a caller's `traceparent` is invalid, or None if it is valid."""
    found = parse(text)
    if found is None or found.is_root:
        return (
            "traceparent: must be version-traceid-parentid-flags in lower-case hexadecimal, "
            "like 00-<32 digits>-<16 digits>-01"
        )
    return None


def span_id_of(transaction: str, step: str = "") -> str:
    """The span id of a transaction or of one of its steps: 16 hexadecimal digits."""
    digest = hashlib.blake2b(
        f"{transaction}/{step}".encode(), digest_size=8, person=b"raytx-span"
    ).hexdigest()
    return digest if int(digest, 16) else "0" * 15 + "1"
