"""Guesses which keys of the state a batch will read, from the first one that it misses.

Keys are usually made of a constant and a field of the request: `sku/85123A`. When a handler asks
for such a key, the same field of every request in the batch gives the others, and one round trip
reads them all. A wrong guess reads a key in vain; a key that is not guessed is read by itself.
"""

from __future__ import annotations

import re
from collections import defaultdict
from itertools import chain
from typing import TYPE_CHECKING, Any

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

# Guesses in one batch: keys of two fields would lead to another wrong one with each miss
GUESSES_MAX = 16
# A field begins and ends where a word or a number does
_BORDERS = re.compile(r"[^\W\d_]+|\d+|.", re.DOTALL)
_BORDERS_MAX = 64
_FIELDS_MAX = 64
_DEPTH_MAX = 8


class KeyGuesser:
    """Guesses for one batch.

    Args:
        requests: msgpack of each; they are read at the first miss.
    """

    def __init__(self, requests: Iterable[bytes]) -> None:
        self._requests = requests
        self._fields: list[set[str]] | None = None
        self._guesses = 0

    def like(self, key: str) -> Iterable[str]:
        """The keys that differ from this one in the longest part that is a field of a request."""
        if self._guesses >= GUESSES_MAX:
            return []
        if self._fields is None:
            self._fields = list(_fields([_decoded(one) for one in self._requests], _DEPTH_MAX))
        for before, part, after in _splits(key):
            if fields := [field for field in self._fields if part in field]:
                self._guesses += 1
                return (before + text + after for field in fields for text in field)
        return []


def _splits(key: str) -> list[tuple[str, str, str]]:
    """All ways to cut a key into three, the longest middle part first."""
    borders = [word.start() for word in _BORDERS.finditer(key)][:_BORDERS_MAX]
    borders.append(len(key))
    splits = [(key[:i], key[i:j], key[j:]) for i in borders for j in borders if i < j]
    return sorted(splits, key=lambda split: -len(split[1]))


def _fields(values: list[Any], depth: int) -> Iterator[set[str]]:
    """The texts of each field, from the values that stand at the same place of the requests."""
    by_type: dict[type, list[Any]] = defaultdict(list)
    for value in values:
        by_type[type(value)].append(value)
    if by_type[str]:
        yield set(by_type[str])
    if by_type[int]:
        yield set(map(str, set(by_type[int])))
    if not depth:
        return
    if by_type[list]:
        yield from _fields(list(chain.from_iterable(by_type[list])), depth - 1)
    if maps := by_type[dict]:
        names = list(dict.fromkeys(chain.from_iterable(maps)))
        # Within a request, names that vary are data, such as quantities by SKU
        if depth < _DEPTH_MAX and len(names) > min(_FIELDS_MAX, *map(len, maps)):
            yield from _fields(names, 0)
        if len(names) > _FIELDS_MAX:
            yield from _fields([value for one in maps for value in one.values()], depth - 1)
        else:
            for name in names:
                yield from _fields([one.get(name) for one in maps], depth - 1)


def _decoded(request: bytes) -> Any:
    try:
        return msgspec.msgpack.decode(request)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        # Its handler is not called
        return None
