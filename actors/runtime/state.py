"""A service's state as its handlers see it; their writes count only if they succeed."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, MutableMapping
from typing import Any, Final

import msgspec
from ormsgpack import packb

from raytx.orchestrator.limits import is_encodable
from raytx.orchestrator.storage.tables import ANY_LENGTH
from raytx.orchestrator.values.value_types import NATIVE_ONLY, read_extension, with_extensions

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(ext_hook=read_extension).decode
# No value is encoded so: msgpack does not use this byte
_UNREAD: Final = b"\xc1"
# How msgpack begins bytes of up to 255, up to 65,535 and more bytes
_BIN_8, _BIN_16, _BIN_32 = 0xC4, 0xC5, 0xC6


def check_key(key: object) -> None:
    """Reject a key that is not text: a database would find "42" for 42, but a cache would not."""
    if not isinstance(key, str):
        raise _not_text(key)


def _not_text(key: object) -> TypeError:
    return TypeError(f"a key of the state must be text; got {key!r}: write str(key)")


def encode_value(key: str, value: Any) -> bytes:
    """Encode a value so that `decode_value` returns an equal one of the same type.

    A model comes back as a dictionary of its fields. Raises `TypeError`, naming the key and a
    remedy, for a value that could not be decoded.
    """
    try:
        return _encode(with_extensions(value))
    except (TypeError, ValueError) as error:
        raise TypeError(f"state[{key!r}]: {error}") from None


decode_value = _decode


class BatchState:
    """The stored state, with the writes of one batch.

    Values are encoded. None means absent in `stored`, and deleted in `writes`.
    """

    __slots__ = ("_stored_keys", "key_length_max", "stored", "writes")

    def __init__(
        self,
        stored: Callable[[str], bytes | None],
        stored_keys: Callable[[], Iterable[str]],
        key_length_max: int = ANY_LENGTH,
    ) -> None:
        self.stored, self._stored_keys = stored, stored_keys
        self.key_length_max = key_length_max
        self.writes: dict[str, bytes | None] = {}

    def keys(self) -> set[str]:
        """All keys; reads the whole table, so it is not for handlers that run often."""
        keys = set(self._stored_keys())
        keys.update(key for key, value in self.writes.items() if value is not None)
        return keys.difference(key for key, value in self.writes.items() if value is None)


class OperationState(MutableMapping[str, Any]):
    """The state as one operation sees it.

    `merge` adds its writes to the batch; without it they are lost. Keys are text. A value is copied
    when it is read and when it is assigned.
    """

    __slots__ = ("_batch", "_stored", "_writes", "_written")

    def __init__(self, batch: BatchState) -> None:
        self._batch, self._written, self._stored = batch, batch.writes, batch.stored
        self._writes: dict[str, bytes | None] = {}

    def merge(self) -> None:
        """Add the writes to the batch: the operation has succeeded."""
        self._written.update(self._writes)

    def __getitem__(self, key: str) -> Any:
        value = self._read(key)
        if value is None:
            raise KeyError(key)
        return _decode(value)

    def get(self, key: str, default: Any = None) -> Any:
        # Like `_read`, without a call: handlers use this most
        if type(key) is not str:
            check_key(key)
        value = self._writes.get(key, _UNREAD)
        if value is _UNREAD:
            value = self._written.get(key, _UNREAD)
            if value is _UNREAD:
                value = self._stored(key)
        return default if value is None else _decode(value)

    def __contains__(self, key: object) -> bool:
        return self._read(key) is not None

    def __setitem__(self, key: str, value: Any) -> None:
        if type(key) is not str:
            raise _not_text(key)
        if not (key.isascii() or is_encodable(key)):
            raise ValueError(f"state[{key!r}]: the key has half of a character: remove it")
        if len(key) > self._batch.key_length_max:
            raise ValueError(
                f"state[{key[:40]!r}...]: the key has {len(key)} characters, this database takes "
                f"{self._batch.key_length_max}: use a hash of it"
            )
        try:
            # Most values have only types that msgpack has
            packed = packb(value, None, NATIVE_ONLY)
        except TypeError:
            packed = encode_value(key, value)
        else:
            # A bytearray is packed as bytes, but needs an extension. To look for three numbers is
            # faster than a regular expression.
            if _BIN_8 in packed or _BIN_16 in packed or _BIN_32 in packed:
                packed = encode_value(key, value)
        self._writes[key] = packed

    def __delitem__(self, key: str) -> None:
        if self._read(key) is None:
            raise KeyError(key)
        self._writes[key] = None

    def __iter__(self) -> Iterator[str]:
        keys = self._batch.keys()
        keys.update(key for key, value in self._writes.items() if value is not None)
        return iter(
            sorted(keys.difference(key for key, value in self._writes.items() if value is None))
        )

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def _read(self, key: Any) -> bytes | None:
        if type(key) is not str:
            check_key(key)
        value = self._writes.get(key, _UNREAD)
        if value is _UNREAD:
            value = self._written.get(key, _UNREAD)
            if value is _UNREAD:
                value = self._stored(key)
        return value
