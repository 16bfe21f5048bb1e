"""Reduces reads from the store by caching values and by guessing which keys a round will read."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, Final

import msgspec

from raytx.values.notes import without_notes

_NOTHING: Final[Any] = object()

# The maximum number of times per round that `KeyGuesser` predicts which keys will be read. Keys
# that are built from two request fields cannot be predicted, so without a limit every cache miss
# would cause another useless read.
GUESSES_MAX = 16
# Within a key, a field is assumed to start and end at the boundary of a word or number.
_BORDERS = re.compile(r"[^\W\d_]+|\d+|.", re.DOTALL)
_BORDERS_MAX = 64
_FIELDS_MAX = 64
_DEPTH_MAX = 8


class LruCache[K, V]:
    """A cache of recently used values, in two generations.

    A value that is used moves to the young generation. When the young generation is full, it
    replaces the old generation. Swapping generations is faster than reordering entries on each use.
    The cache keeps at least the `entries_max / 2` most recently used values. Hot paths may read
    `young` directly.
    """

    __slots__ = ("_half", "_old", "young")

    def __init__(self, entries_max: int) -> None:
        self._half = max(entries_max // 2, 1)
        self.young: dict[K, V] = {}
        self._old: dict[K, V] = {}

    def __len__(self) -> int:
        return len(self.young) + len(self._old)

    def get(self, key: K, default: V) -> V:
        value: V = self.young.get(key, _NOTHING)
        if value is _NOTHING:
            value = self._old.pop(key, _NOTHING)
            if value is _NOTHING:
                return default
            self.put(key, value)
        return value

    def peek(self, key: K, default: V) -> V:
        """Return a value like `get`, but without marking the value as recently used."""
        value: V = self.young.get(key, _NOTHING)
        return self._old.get(key, default) if value is _NOTHING else value

    def put(self, key: K, value: V) -> None:
        if len(self.young) >= self._half and key not in self.young:
            self._old = self.young
            self.young = {}
        if self._old:
            self._old.pop(key, None)
        self.young[key] = value

    def update(self, values: Mapping[K, V]) -> None:
        if len(self.young) + len(values) > self._half:
            if len(values) > self._half:
                for key, value in values.items():
                    self.put(key, value)
                return
            self._old = self.young
            self.young = {}
        # The old generation may still have these keys, but the young generation is checked first.
        self.young.update(values)

    def forget(self, key: K) -> None:
        self.young.pop(key, None)
        self._old.pop(key, None)


class RecentIds:
    """Tracks recent ids, so that most new ids are known to be absent without a database query.

    Every stored id above a limit is kept in memory. The limit starts at the highest stored id, and
    rises when too many ids are in memory. Ids increase with time, so almost every new id is above
    the limit.
    """

    __slots__ = ("_half", "_limit", "_middle", "_old", "_young")

    def __init__(self, highest: str, ids_max: int) -> None:
        self._half = max(ids_max // 2, 1)
        self._limit = self._middle = highest
        # The stored ids between the limit and the midpoint.
        self._old: set[str] = set()
        # The stored ids above the midpoint.
        self._young: set[str] = set()

    def __len__(self) -> int:
        return len(self._old) + len(self._young)

    def absent(self, identity: str) -> bool:
        """Return True if an id is certainly not stored. False means that it may be stored."""
        if identity > self._middle:
            return identity not in self._young
        return identity > self._limit and identity not in self._old

    def stored(self, identities: Collection[str]) -> None:
        limit = self._limit
        middle = self._middle
        self._young.update([identity for identity in identities if identity > middle])
        self._old.update([identity for identity in identities if limit < identity <= middle])
        if len(self) > 2 * self._half or len(self._young) > self._half:
            self._raise_limit()

    def _raise_limit(self) -> None:
        highest = max(self._young, default=self._middle)
        self._limit = self._middle
        self._middle = highest
        self._old = self._young
        self._young = set()


class KeyGuesser:
    """Guesses which keys a round will read, given the round's requests and its first cache miss.

    Keys usually consist of a constant and a request field, such as `sku/85123A`. The other keys can
    then be built from the same field of the round's other requests, and read in one round trip. A
    wrong guess only wastes a read. A key that was not guessed is read separately.
    """

    def __init__(self, requests: Iterable[bytes]) -> None:
        self._requests = requests
        self._fields: list[set[str]] | None = None
        self._guesses = 0

    def like(self, key: str) -> Iterable[str]:
        """Guess other keys by varying the longest part of this key that matches a request field."""
        if self._guesses >= GUESSES_MAX:
            return []
        if self._fields is None:
            self._fields = list(
                _fields([_decoded(request) for request in self._requests], _DEPTH_MAX)
            )
        for before, part, after in _splits(key):
            if fields := [field for field in self._fields if part in field]:
                self._guesses += 1
                return (before + text + after for field in fields for text in field)
        return []


def _splits(key: str) -> list[tuple[str, str, str]]:
    """Yield every way to split a key into three parts, longest middle part first."""
    borders = [word.start() for word in _BORDERS.finditer(key)][:_BORDERS_MAX]
    borders.append(len(key))
    splits = [(key[:i], key[i:j], key[j:]) for i in borders for j in borders if i < j]
    return sorted(splits, key=lambda split: -len(split[1]))


def _fields(values: list[Any], depth: int) -> Iterator[set[str]]:
    """Yield, for each request field, the texts that the field has in all the requests."""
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
        # If the keys of a nested dict differ between requests, treat them as data rather than as
        # field names. An example is a dict of quantities by SKU.
        if depth < _DEPTH_MAX and len(names) > min(_FIELDS_MAX, *map(len, maps)):
            yield from _fields(names, 0)
        if len(names) > _FIELDS_MAX:
            yield from _fields([value for mapping in maps for value in mapping.values()], depth - 1)
        else:
            for name in names:
                yield from _fields([mapping.get(name) for mapping in maps], depth - 1)


def _decoded(request: bytes) -> Any:
    try:
        return msgspec.msgpack.decode(without_notes(request))
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        # No handler runs for an invalid request, so it reads no keys.
        return None
