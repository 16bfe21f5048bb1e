"""Transaction ids, partitions of keys, and fingerprints.

An id is text of fixed width, `ms(12) partition(2) epoch(8) counter(10)`, all lower-case
hexadecimal. The partition, epoch and counter make the id unique. The time keeps new ids close
together in an index, and gives the transaction's age.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Sequence
from functools import lru_cache

from raytx.values.notes import members_of, without_notes
from raytx.values.plain import without_offsets
from raytx.values.value_types import BEGINS_EXACT

PARTITIONS = 256
ID_LENGTH = 32
_TIME_LENGTH = 12
_COUNTER_LENGTH = 10
_TIME = slice(0, 12)
_PARTITION = slice(12, 14)
_EPOCH = slice(14, 22)
_PARTITION_AND_EPOCH = slice(12, 22)
_COUNTER = slice(22, None)
KEY_BYTES_MAX = 256
# The epochs that a failover or restore has lost are unknown. However, epochs rise by less than one
# per second, so the clock gives an upper bound. This margin allows for bursts, and for a few lost
# restarts if the clock is behind.
LOST_EPOCHS_MARGIN = 64
# An epoch must fit into an id, even if the clock is a century ahead.
_CLOCK_EPOCH_MAX = 0xF000_0000
_ID = re.compile(r"[0-9a-f]{32}")
_DIGITS = re.compile(r"[0-9a-f]*")
# The first byte of a msgpack extension, such as a time with an offset.
_EXTENSION = 0xC7
# Copying a hash takes half as long as configuring a new one.
_PARTITION_HASH = hashlib.blake2b(digest_size=8)


def partition_of_key(key: str) -> int:
    """The partition of a key, which never changes: the first byte of its BLAKE2b digest."""
    digest = _PARTITION_HASH.copy()
    digest.update(key.encode())
    return digest.digest()[0]


def counter_digits(transaction: str) -> str:
    """Return the end of an id, which counts the transactions that its shard has begun."""
    return transaction[-_COUNTER_LENGTH:]


def fingerprint_of(flow: str, payload: bytes) -> bytes:
    """Return a 16-byte digest for comparing two inputs of a flow, or two requests."""
    if payload.startswith(BEGINS_EXACT):
        payload = without_notes(payload)
    if _EXTENSION in payload:
        payload = without_offsets(payload)
    digest = _hash_of(flow).copy()
    digest.update(payload)
    return digest.digest()


def input_fingerprint(flow: str, payload: bytes) -> bytes:
    """Return an input's fingerprint, including the classes of ambiguous union members."""
    fingerprint = fingerprint_of(flow, payload)
    if payload.startswith(BEGINS_EXACT) and (members := members_of(payload)):
        return fingerprint + fingerprint_of(flow, members.encode())
    return fingerprint


@lru_cache(maxsize=1_024)
def _hash_of(name: str) -> hashlib.blake2b:
    return hashlib.blake2b(digest_size=16, person=name.encode()[:16])


def make_id(began_ms: int, partition: int, epoch: int, counter: int) -> str:
    return f"{began_ms:012x}{partition:02x}{epoch:08x}{counter:010x}"


def is_id(text: str) -> bool:
    return _ID.fullmatch(text) is not None


def began_ms_of(transaction: str) -> int:
    """When the id was made, Unix time in milliseconds."""
    return int(transaction[_TIME], 16)


def begin_order(transaction: str) -> str:
    """Return a text that sorts one shard's transactions in the order in which they began."""
    return transaction[_TIME] + transaction[_COUNTER] + transaction[_PARTITION_AND_EPOCH]


def partition_of(transaction: str) -> int:
    return int(transaction[_PARTITION], 16)


def partition_in(text: str) -> int:
    """Return the partition of a transaction id, or -1 if the text is not an id."""
    return int(text[_PARTITION], 16) if _ID.fullmatch(text) else -1


def partitions_in(texts: Sequence[str]) -> Sequence[int]:
    """Apply `partition_in` to each text; this is much faster if all of them are ids."""
    joined = "".join(texts)
    if set(map(len, texts)) == {ID_LENGTH} and _DIGITS.fullmatch(joined):
        # Two digits make a byte, so the partition is the seventh byte of each id.
        return bytes.fromhex(joined)[6 :: ID_LENGTH // 2]
    return [partition_in(text) for text in texts]


def epoch_of(transaction: str) -> int:
    """The partition's epoch when the id was made."""
    return int(transaction[_EPOCH], 16)


def epoch_after_loss(highest_kept: int, now_ms: int) -> int:
    """Return an epoch above those that were issued in the lost commits."""
    return max(highest_kept + LOST_EPOCHS_MARGIN, min(now_ms // 1_000, _CLOCK_EPOCH_MAX))


def oldest_id(began_ms: int) -> str:
    """Return the prefix of all ids of that millisecond; older ids sort below it."""
    return f"{max(began_ms, 0):012x}"


def kept_from_ms(watermark_ms: int, exempt: Iterable[str]) -> int:
    """Return the time from which services keep the ledger rows of all transactions.

    This is the watermark, unless its exempt list has an `oldest_id` that stands for the deferred
    transactions; see `Watermark`.
    """
    return min(
        (began_ms_of(prefix) for prefix in exempt if len(prefix) == _TIME_LENGTH),
        default=watermark_ms,
    )
