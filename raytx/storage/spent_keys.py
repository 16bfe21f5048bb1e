"""The keys of expired transactions, which the log remembers for good so that none runs twice.

A row has the key's digest, the day on which its transaction began, and the code of its abort. A key
that is still bound to a transaction may already have a row, so look for that binding first.
The same table has the `expired_identities`.
"""

import re
from collections.abc import Iterable, Sequence
from datetime import date, timedelta
from typing import Final

from raytx.storage.log_rows import digest_of_key, load_begun
from raytx.storage.tables import Columns, Rows, Sql, SqlQuery
from raytx.wire.log_messages import SpentKey
from raytx.wire.messages import Tick
from raytx.wire.records import Begun

_FIRST_DAY: Final = date(1970, 1, 1)
_DAY_MS: Final = 86_400_000
# The columns of `transactions` that `spent_rows` needs.
SPENDING: Final = "txn, key, began_ms, code"
_SPENT: Final = "SELECT digest, day, code FROM raytx_spent_keys WHERE digest IN"
# How the keys of ticks and subflows end. Only such transactions have their Begun record read.
_OWN_KEY: Final = re.compile(r"/(\d{4}-[\d:.T-]+Z|(un)?do\.\d+)\Z")


def spent_query(keys: Iterable[str]) -> SqlQuery:
    return SqlQuery(_SPENT, [digest_of_key(key) for key in keys], is_in=True)


def spent_in(rows: Rows, keys: Iterable[str]) -> dict[str, SpentKey]:
    """Decode the rows of `spent_query`."""
    if not rows:
        return {}
    by_digest = {digest_of_key(key): key for key in keys}
    found = (
        SpentKey(by_digest[digest], str(_FIRST_DAY + timedelta(day)), code)
        for digest, day, code in rows
    )
    return {spent.key: spent for spent in found}


def spent_keys(sql: Sql, keys: Sequence[str]) -> dict[str, SpentKey]:
    (rows,) = sql.together(spent_query(keys))
    return spent_in(rows, keys)


def spent_rows(sql: Sql, ended: Sequence[Columns]) -> dict[str, Columns]:
    """Return the rows that ended transactions leave, by id, given their `SPENDING` columns."""
    own = [txn for txn, key, *_ in ended if _OWN_KEY.search(key)]
    skipped = {begun.transaction for begun in load_begun(sql, own) if not needs_row(begun)}
    return {
        txn: spent_row(key, began_ms, code)
        for txn, key, began_ms, code in ended
        if txn not in skipped
    }


def spent_row(key: str, began_ms: int, code: str) -> Columns:
    return digest_of_key(key), day_of(began_ms), code


def day_of(began_ms: int) -> int:
    return began_ms // _DAY_MS


def needs_row(begun: Begun) -> bool:
    """A schedule's position keeps a tick from running again, and a parent does so for a subflow."""
    return begun.called_by is None and not isinstance(begun.origin, Tick)
