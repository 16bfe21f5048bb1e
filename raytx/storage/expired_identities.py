"""The identities of expired transactions, which tell an old payment from that of a lost order.

The log keeps those that a provider may have seen. Each is a row of `raytx_spent_keys`, with the
identity's 16 bytes in place of a key's digest, so no key ever finds it.
"""

from collections.abc import Sequence
from itertools import batched
from typing import Final

from raytx.storage.log_rows import load_begun
from raytx.storage.spent_keys import day_of
from raytx.storage.tables import Columns, Sql

# A Begun record can be a megabyte.
_LOADED_AT_ONCE: Final = 100
_EXPIRED: Final = "SELECT digest FROM raytx_spent_keys WHERE digest IN"


def identity_rows(sql: Sql, transactions: Sequence[str]) -> list[Columns]:
    """Return the identities and days of transactions that are about to be deleted."""
    return [
        (bytes.fromhex(begun.identity), day_of(begun.began_ms))
        for page in batched(transactions, _LOADED_AT_ONCE, strict=False)
        for begun in load_begun(sql, page)
        if begun.may_reach_providers
    ]


def expired_identities(sql: Sql, identities: Sequence[str]) -> set[str]:
    """Return those of the identities that are remembered. Some may still be in the log too."""
    rows = sql.rows_in(_EXPIRED, [bytes.fromhex(identity) for identity in identities])
    return {bytes(digest).hex() for (digest,) in rows}
