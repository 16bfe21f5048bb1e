"""The rows of the log's table `raytx_votes`: the carried votes of commits that are not durable yet.

A row is stored with its transaction's COMMIT, and deleted when the services have acknowledged.
"""

import zlib
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from raytx.errors import DefiniteError
from raytx.storage.tables import Columns
from raytx.wire.records import CarriedVotes

_CRC_BYTES: Final = 4


class StoredVotes(msgspec.Struct, frozen=True, array_like=True):
    transaction: str
    # The sequence of the Decided record.
    sequence: int
    entries: tuple[CarriedVotes, ...]

    def rows_at(self, service: str) -> list[bytes]:
        """Return the encoded lock rows of one service's entry, by position."""
        return next((votes.rows for votes in self.entries if votes.service == service), [])


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(StoredVotes).decode


def vote_row(votes: StoredVotes) -> Columns:
    data = _encode(votes)
    # SQLite's binding accepts a bytearray faster than bytes.
    return votes.transaction, bytearray(zlib.crc32(data).to_bytes(_CRC_BYTES) + data)


def read_votes(
    rows: Iterable[Columns], damaged: Callable[[str], DefiniteError]
) -> list[StoredVotes]:
    """Decode rows of (txn, data), and sort them in the order of their decisions."""
    found = []
    for transaction, stored in rows:
        data = bytes(stored) if isinstance(stored, bytes | bytearray) else b""
        if not data or zlib.crc32(data[_CRC_BYTES:]).to_bytes(_CRC_BYTES) != data[:_CRC_BYTES]:
            raise damaged(f"the votes of {transaction} are damaged")
        found.append(_decode(data[_CRC_BYTES:]))
    return sorted(found, key=lambda votes: votes.sequence)
