"""Guesses from its request that a new flow would lose a popular row; no I/O or clock.

Nobody knows which rows a flow needs. But the requests of the losers of one row usually have a value
in common, such as a product's id. A value that all requests have, such as a currency, says nothing.
Two flows that have held their rows at the same time show which values those are.

A wrong guess only delays a flow, because the database still decides every conflict.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from raytx.actors.runtime.databases.protocol.entries import SqlEntry
from raytx.values.plain import decode_plain, parts_of

# Two flows may have fitted together only for a while, as when their product was sold out.
PAIR_MS_MAX: Final = 10_000
_PARTS_MAX: Final = 256


class _Pair(NamedTuple):
    requests: tuple[bytes, bytes]
    at_ms: int


class LikelyLosers:
    """Makes one guess for each kind, which is the first operation of a flow."""

    def __init__(self) -> None:
        self._common: dict[str, set[object]] = {}
        self._pairs: dict[str, _Pair] = {}

    def note_loser(self, entry: SqlEntry, now_ms: int) -> None:
        """Keep the values that all losers share, or start afresh if those say nothing."""
        values = _values_in(_request_of(entry))
        common = self._common.get(entry.kind, values) & values
        is_useless = common <= self._harmless_values(entry.kind, now_ms)
        self._common[entry.kind] = values if is_useless else common

    def note_seal(self, entry: SqlEntry, running: Iterable[SqlEntry], now_ms: int) -> None:
        """Look for another flow that has made the same steps, and has yet to release its rows."""
        for other in running:
            is_alike = other.kind == entry.kind and other.kept.keys() == entry.kept.keys()
            if is_alike and other is not entry and not (other.has_lost or other.may_have_committed):
                self._pairs[entry.kind] = _Pair((_request_of(entry), _request_of(other)), now_ms)
                return

    def forget(self, kind: str) -> None:
        self._common.pop(kind, None)

    def is_likely(self, entry: SqlEntry, now_ms: int) -> bool:
        common = self._common.get(entry.kind)
        if not (common and common <= _values_in(_request_of(entry))):
            return False
        return not common <= self._harmless_values(entry.kind, now_ms)

    def _harmless_values(self, kind: str, now_ms: int) -> set[object]:
        pair = self._pairs.get(kind)
        if pair is None or now_ms - pair.at_ms >= PAIR_MS_MAX:
            return set()
        one, other = map(_values_in, pair.requests)
        return one & other


def _request_of(entry: SqlEntry) -> bytes:
    assert entry.request is not None
    _, request = entry.request
    return request


def _values_in(request: bytes) -> set[object]:
    """Return a request's possible ids, each with its field. The items of a list share a field."""
    try:
        plain = decode_plain(request)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return set()
    return {
        (*path[:1], *(name for name in path[1:] if isinstance(name, str)), value)
        for path, value in islice(parts_of(plain), _PARTS_MAX)
        if isinstance(value, str | int)
    }
