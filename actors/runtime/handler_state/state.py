"""A service's state as its handlers see it. The writes of a failed handler are discarded."""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator, MutableMapping
from enum import Enum
from itertools import islice
from operator import itemgetter
from typing import Any, Final, NoReturn, Protocol

import msgspec
from msgspec import to_builtins
from ormsgpack import packb

from raytx.actors.runtime.handler_state.holds import Holds
from raytx.actors.runtime.handler_state.quantities import (
    Hold,
    TooLittle,
    check_amount,
    check_floor,
    checked_quantity,
)
from raytx.limits import is_encodable
from raytx.storage.tables import ALL_ROWS, ANY_LENGTH, key_range
from raytx.values.value_types import NATIVE_ONLY, may_contain_bytes, read_extension, with_extensions

_encode = msgspec.msgpack.Encoder().encode
decode_value = msgspec.msgpack.Decoder(ext_hook=read_extension).decode
# This sentinel cannot be an encoded value, because msgpack never uses this byte.
_UNREAD: Final = b"\xc1"
# Up to this many new keys are inserted into a sorted list one by one.
_INSERTS_MAX = 64
# A scan without a limit begins with a short page, because the caller may stop early.
_PAGE_MIN = 16
_PAGE_MAX = 1_024

# Keys with their encoded values, in key order or its reverse.
Items = Iterator[tuple[str, bytes]]
# The same with decoded values.
Pairs = Iterator[tuple[str, Any]]


class Scan(Protocol):
    """Like `State.scan`, but the limit is only a hint: the iterator continues past it."""

    def __call__(self, prefix: str, after: str | None, limit: int, *, reverse: bool) -> Items: ...


class State(MutableMapping[str, Any]):
    """A service's data: a mapping from text keys to values, iterated in key order.

    Reading a key returns a copy of its value. To change the value, assign to the key. Queries and
    audits cannot write.
    """

    __slots__ = ()

    def scan(
        self,
        prefix: str = "",
        after: str | None = None,
        limit: int | None = None,
        *,
        reverse: bool = False,
    ) -> Iterator[tuple[str, Any]]:
        """Iterate over the keys that start with a prefix, with their values, in key order.

        Keys are ordered by code point, like Python's strings, so pad numbers with zeros.

        Args:
            prefix: the text that the keys start with; by default, all keys are returned.
            after: the key after which the scan begins, such as the last key of the previous page.
            limit: the maximum number of items; by default, there is no limit.
            reverse: whether to scan backwards, from the highest key.

        Raises:
            TypeError, ValueError: an argument is invalid. The message names the argument.

        Note:
            A scan sees the writes that were made before this call, but not the writes that are made
            during the iteration.

            The cost depends on the number of items read, not on the size of the state.
        """
        prefix = _checked_bound("prefix", prefix)
        if after is not None:
            after = _checked_bound("after", after)
        if limit is not None and (type(limit) is not int or limit < 0):
            raise ValueError(
                f"state.scan: `limit` must be a whole number, at least 0; got {limit!r}"
            )
        if type(reverse) is not bool:
            raise TypeError(f"state.scan: `reverse` must be True or False; got {reverse!r}")
        most = ALL_ROWS if limit is None else min(limit, ALL_ROWS)
        return islice(self._scan(prefix, after, most, reverse=reverse), most)

    def take(self, key: str, amount: int, *, floor: int | None = 0) -> None:
        """Subtract from a quantity, which is an `int` under an ordinary key.

        In a `SerializableService`, many transactions can take from and add to one key at once. A
        take waits only if its success depends on another transaction, as when two buyers want the
        last seat. While a flow sleeps, other transactions can take whatever it has not reserved. An
        absent key counts as 0.

        Args:
            key: the key of the quantity.
            amount: how much to subtract. Taking 0 always succeeds.
            floor: the least that must remain, such as -500 for a credit limit. None means no lower
                limit.

        Raises:
            TooLittle: the quantity minus the amounts that other flows hold would fall below
                `floor`. Unless the handler catches it, the step is refused with E_TOO_LITTLE.
            TypeError, ValueError: the amount, the floor or the key's value is not an `int`, or the
                amount is negative.
        """
        key = checked_key(key)
        check_amount("take", key, amount)
        check_floor(key, floor)
        value = checked_quantity("take", key, self.get(key, 0))
        if amount and floor is not None and value - amount < floor:
            raise TooLittle(key, amount, value)
        self[key] = value - amount

    def add(self, key: str, amount: int) -> None:
        """Add to a quantity; see `take`. Others can take the amount once it is committed.

        Raises:
            TypeError, ValueError: the amount or the key's value is not an `int`, or the amount is
                negative.
        """
        key = checked_key(key)
        check_amount("add", key, amount)
        self[key] = checked_quantity("add", key, self.get(key, 0)) + amount

    def held(self, key: str) -> int:
        """Return how much of a quantity is reserved by waiting flows.

        For example, if a waiting flow has taken 2 of 10 seats, `state[key]` is still 10, and
        `held(key)` is 2. The calling flow's own reservation is not counted.

        Note:
            If a waiting flow has assigned to the key instead of taking from it, the result is 1.
            The result is always 0 in a snapshot. It is also 0 in any service other than a
            `SerializableService`. This call takes no lock.
        """
        checked_key(key)
        return 0

    def holds(self, prefix: str = "") -> list[Hold]:
        """In a query, list the holds on the keys that start with a prefix, in key order.

        Each `Hold` says how much one waiting flow has reserved, whereas `held` returns the total
        for a key.

        Raises:
            RuntimeError: it was called from a step's handler instead of a query.

        Note:
            Holds with an amount of 0 are left out. The list is always empty in a snapshot, and in
            any service other than a `SerializableService`. This call takes no lock.
        """
        _checked_bound("prefix", prefix, "holds")
        return []

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __bool__(self) -> bool:
        return any(True for _ in self)

    def _scan(self, prefix: str, after: str | None, limit: int, *, reverse: bool) -> Pairs:  # noqa: ARG002 - a hint for subclasses
        return iter(
            [(key, self[key]) for key in _in_range(sorted(self), prefix, after, reverse=reverse)]
        )


def _checked_bound(name: str, text: object, method: str = "scan") -> str:
    if not isinstance(text, str):
        raise TypeError(f"state.{method}: `{name}` must be text; got {text!r}: write str({name})")
    if not (text.isascii() or is_encodable(text)):
        raise ValueError(
            f"state.{method}: `{name}` contains an unpaired surrogate character: remove it"
        )
    return str.__str__(text)


def paged(read: Callable[..., list[tuple[str, bytes]]]) -> Scan:
    """Build a scan from a function with the same arguments that reads one page. The pages grow."""

    def scan(prefix: str, after: str | None, limit: int, *, reverse: bool) -> Items:
        size = _PAGE_MIN if limit == ALL_ROWS else max(min(limit, _PAGE_MAX), 1)
        while True:
            page = read(prefix, after, size, reverse=reverse)
            yield from page
            if len(page) < size:
                return
            after = page[-1][0]
            size = min(4 * size, _PAGE_MAX)

    return scan


def checked_key(key: object) -> str:
    """Return a key as plain text. A `(str, Enum)` member is replaced by its value.

    Keys of any other type are rejected, because a database would treat 42 as "42" but a cache would
    not.
    """
    if not isinstance(key, str):
        remedy = "key.value" if isinstance(key, Enum) else "key"
        raise TypeError(f"a key of the state must be text; got {key!r}: write str({remedy})")
    return str.__str__(key)


def encode_value(key: str, value: Any) -> bytes:
    """Encode a value so that `decode_value` returns an equal value of the same type.

    A model is decoded as a dictionary of its fields. If a value could not be decoded again, this
    function raises a `TypeError` that names the key and suggests a remedy.
    """
    try:
        return _encode(with_extensions(value))
    except (TypeError, ValueError) as error:
        raise TypeError(f"state[{key!r}]: {error}") from None


def encode_quantity(value: int) -> bytes:
    try:
        return _encode(value)
    except OverflowError:
        return _encode(with_extensions(value))


def check_new_key(key: str, length_max: int) -> None:
    """Raise `ValueError` if the database cannot store a key."""
    if not (key.isascii() or is_encodable(key)):
        raise ValueError(
            f"state[{key!r}]: the key contains an unpaired surrogate character: remove it"
        )
    if len(key) > length_max:
        raise ValueError(
            f"state[{key[:40]!r}...]: the key has {len(key)} characters, but this database "
            f"allows at most {length_max}: use a hash of the key"
        )


class Layer(Protocol):
    """The data below an operation's state. `writes` overrides `stored`; None means absent."""

    writes: dict[str, bytes | None]
    key_length_max: int

    @property
    def stored(self) -> Callable[[str], bytes | None]:
        """The function that reads an encoded value."""

    def keys(self) -> Iterator[str]:
        """All keys, in order."""

    def scan(self, prefix: str, after: str | None, limit: int, *, reverse: bool) -> Items:
        """See `Scan`."""


class RoundState:
    """A `Layer`: the stored state, with the writes of one round.

    If `stored_scan` is given, `stored_keys` must return the keys in order. Otherwise the keys are
    sorted on each use, which suits only small amounts of data. No key is ever removed from
    `writes`.
    """

    __slots__ = ("_index", "_stored_keys", "_stored_scan", "key_length_max", "stored", "writes")

    def __init__(
        self,
        stored: Callable[[str], bytes | None],
        stored_keys: Callable[[], Iterable[str]],
        key_length_max: int = ANY_LENGTH,
        stored_scan: Scan | None = None,
    ) -> None:
        self.stored = stored
        self._stored_keys = stored_keys
        self._stored_scan = stored_scan
        self.key_length_max = key_length_max
        self.writes: dict[str, bytes | None] = {}
        self._index: list[str] = []

    def value(self, key: str) -> bytes | None:
        value = self.writes.get(key, _UNREAD)
        return self.stored(key) if value is _UNREAD else value

    def keys(self) -> Iterator[str]:
        stored = self._stored_keys() if self._stored_scan else sorted(self._stored_keys())
        return _overlaid_keys(stored, self._written("", None, reverse=False))

    def scan(self, prefix: str, after: str | None, limit: int, *, reverse: bool) -> Items:
        stored: Iterable[tuple[str, bytes | None]]
        if self._stored_scan is None:
            keys = _in_range(sorted(self._stored_keys()), prefix, after, reverse=reverse)
            stored = ((key, self.stored(key)) for key in keys)
        else:
            stored = self._stored_scan(prefix, after, limit, reverse=reverse)
        return _overlaid(stored, self._written(prefix, after, reverse=reverse), reverse=reverse)

    def layered(self, writes: dict[str, bytes | None], index: list[str]) -> RoundState:
        """Return a state that overlays this one with more writes.

        `index` caches the sorted keys of `writes`. It must be empty or belong to the same `writes`.
        """
        above = RoundState(self.value, self.keys, self.key_length_max, self.scan)
        above.writes = writes
        above._index = index
        return above

    def _written(
        self, prefix: str, after: str | None, *, reverse: bool
    ) -> Iterator[tuple[str, bytes | None]]:
        return _writes_in_range(self.writes, self._index, prefix, after, reverse=reverse)


def _writes_in_range(
    writes: dict[str, bytes | None],
    index: list[str],
    prefix: str,
    after: str | None,
    *,
    reverse: bool,
) -> Iterator[tuple[str, bytes | None]]:
    """Yield the writes in a key range, in scan order. `index` caches their sorted keys."""
    new = list(islice(reversed(writes), len(writes) - len(index)))
    if len(new) > _INSERTS_MAX:
        index += new
        index.sort()
    else:
        for key in new:
            insort(index, key)
    return ((key, writes[key]) for key in _in_range(index, prefix, after, reverse=reverse))


def _in_range(keys: list[str], prefix: str, after: str | None, *, reverse: bool) -> Iterator[str]:
    start, end = key_range(prefix, after, reverse=reverse)
    stop = len(keys) if end is None else bisect_left(keys, end)
    indexes = range(bisect_left(keys, start), stop)
    return map(keys.__getitem__, indexes[::-1] if reverse else indexes)


def _overlaid(
    below: Iterable[tuple[str, bytes | None]],
    writes: Iterable[tuple[str, bytes | None]],
    *,
    reverse: bool,
) -> Items:
    """Merge sorted items and writes. A write replaces or deletes the item with the same key."""
    last = None
    for key, value in heapq.merge(writes, below, key=itemgetter(0), reverse=reverse):
        if key != last and value is not None:
            yield key, value
        last = key


def _overlaid_keys(
    below: Iterable[str], writes: Iterable[tuple[str, bytes | None]]
) -> Iterator[str]:
    return map(itemgetter(0), _overlaid(((key, b"") for key in below), writes, reverse=False))


def decoded(items: Items) -> Pairs:
    return ((key, decode_value(value)) for key, value in items)


class QueryState(State):
    """The state of a query or an audit; see `RoundState` for the arguments."""

    __slots__ = ("_holds", "_stored")

    def __init__(
        self,
        read: Callable[[str], bytes | None],
        keys: Callable[[], Iterable[str]],
        scan: Scan | None = None,
        holds: Holds | None = None,
    ) -> None:
        self._stored = RoundState(read, keys, ANY_LENGTH, scan)
        self._holds = holds

    def take(self, key: str, amount: int, *, floor: int | None = 0) -> None:  # noqa: ARG002 - see `State`
        _refuse_write(key)

    def held(self, key: str) -> int:
        key = checked_key(key)
        return 0 if self._holds is None else self._holds.amount(key)

    def holds(self, prefix: str = "") -> list[Hold]:
        prefix = _checked_bound("prefix", prefix, "holds")
        return [hold for hold in self._holds.listed(prefix) if hold.amount] if self._holds else []

    def end(self) -> None:
        """Reject any further use of this state, because the query's view of the data has ended."""
        self.__class__ = _EndedQueryState

    def __getitem__(self, key: str) -> Any:
        key = checked_key(key)
        value = self._stored.stored(key)
        if value is None:
            raise KeyError(key)
        return decode_value(value)

    def __iter__(self) -> Iterator[str]:
        return self._stored.keys()

    def __setitem__(self, key: str, value: Any) -> None:
        _refuse_write(key)

    def __delitem__(self, key: str) -> None:
        _refuse_write(key)

    def _scan(self, prefix: str, after: str | None, limit: int, *, reverse: bool) -> Pairs:
        return decoded(self._stored.scan(prefix, after, limit, reverse=reverse))


def _refuse_write(key: object) -> NoReturn:
    raise TypeError(
        f"state[{key!r}]: a query only reads the state: move the write to a prepare, commit, "
        "rollback, perform or transact handler"
    )


class OperationState(State):
    """The state as one operation sees it.

    `merge` adds the operation's writes to the round. If `merge` is not called, the writes are
    discarded. Keys are text. A value is copied when it is read and when it is assigned.
    """

    __slots__ = ("_index", "_layer", "_stored", "_writes", "_written")

    def __init__(self, layer: Layer) -> None:
        self._layer = layer
        self._written = layer.writes
        self._stored = layer.stored
        self._writes: dict[str, bytes | None] = {}
        self._index: list[str] | None = None

    def holds(self, prefix: str = "") -> list[Hold]:
        raise RuntimeError(
            f"state.holds({prefix!r}) works only in a query: in a step, use state.held(key), or "
            "let state.take check that there is enough"
        )

    def merge(self) -> None:
        """Add the writes to the round, once the operation has succeeded."""
        self._written.update(self._writes)

    def end(self) -> None:
        """Reject any further use of this state, because later accesses would not be locked."""
        self.__class__ = _EndedOperationState

    def __getitem__(self, key: str) -> Any:
        value = self._read(key)
        if value is None:
            raise KeyError(key)
        return decode_value(value)

    def get(self, key: str, default: Any = None) -> Any:
        # `_read` is inlined here, because handlers call this method most often.
        if type(key) is not str:
            key = checked_key(key)
        value = self._writes.get(key, _UNREAD)
        if value is _UNREAD:
            value = self._written.get(key, _UNREAD)
            if value is _UNREAD:
                value = self._stored(key)
        return default if value is None else decode_value(value)

    def __contains__(self, key: object) -> bool:
        return self._read(key) is not None

    def __setitem__(self, key: str, value: Any) -> None:
        if type(key) is not str:
            key = checked_key(key)
        if not key.isascii() or len(key) > self._layer.key_length_max:
            check_new_key(key, self._layer.key_length_max)
        try:
            # Try the fast path first, since most values contain only msgpack's native types.
            packed = packb(value, None, NATIVE_ONLY)
            # msgpack packs a bytearray as bytes, so a bytearray needs an extension type. The bytes
            # of a number can look like binary data, but `to_builtins` changes only a bytearray.
            if may_contain_bytes(packed) and to_builtins(value, builtin_types=(bytes,)) != value:
                packed = encode_value(key, value)
        except TypeError:
            packed = encode_value(key, value)
        self._writes[key] = packed

    def __delitem__(self, key: str) -> None:
        if self._read(key) is None:
            raise KeyError(key)
        self._writes[str.__str__(key)] = None

    def __iter__(self) -> Iterator[str]:
        return _overlaid_keys(
            self._layer.keys(), self._own_writes("", None, ALL_ROWS, reverse=False)
        )

    def clear(self) -> None:
        # The inherited `clear` would rescan all deleted keys to find each next key.
        for key in self:
            del self[key]

    def _scan(self, prefix: str, after: str | None, limit: int, *, reverse: bool) -> Pairs:
        below = self._layer.scan(prefix, after, limit, reverse=reverse)
        own = self._own_writes(prefix, after, limit, reverse=reverse)
        return decoded(_overlaid(below, own, reverse=reverse))

    def _own_writes(
        self, prefix: str, after: str | None, limit: int, *, reverse: bool
    ) -> list[tuple[str, bytes | None]]:
        """Copy the writes that a scan may reach, since the handler may write during the scan."""
        if self._index is None:
            self._index = []
        found = []
        for item in _writes_in_range(self._writes, self._index, prefix, after, reverse=reverse):
            if not limit:
                break
            found.append(item)
            _, value = item
            if value is not None:
                limit -= 1
        return found

    def _read(self, key: Any) -> bytes | None:
        if type(key) is not str:
            key = checked_key(key)
        value = self._writes.get(key, _UNREAD)
        if value is _UNREAD:
            value = self._written.get(key, _UNREAD)
            if value is _UNREAD:
                value = self._stored(key)
        return value


def refuse_late_use(*_: object, **__: object) -> NoReturn:
    raise RuntimeError(
        "the handler that received this state has returned: do not keep a state or its "
        "iterators, and use the `state` argument of the running handler"
    )


class _Ended:
    """A state is switched to this class when it ends, so a live state needs no checks."""

    __slots__ = ()
    __getitem__ = __setitem__ = __delitem__ = __contains__ = __iter__ = refuse_late_use
    get = held = holds = _scan = refuse_late_use


class _EndedQueryState(_Ended, QueryState):
    __slots__ = ()


class _EndedOperationState(_Ended, OperationState):
    __slots__ = ()
