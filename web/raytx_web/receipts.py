"""The row that proves a commit. Its table belongs to raytx's role, which the app's role assumes."""

# ruff: noqa: S608 - the statements contain only numbers, quoted literals and quoted names

from .envelope import Prepare
from .lending.link import Link
from .lending.savepoints.own_sql import literal


def insertion(prepare: Prepare) -> str:
    """Return the last statements before PREPARE. Only the role at that moment can finish it."""
    values = ", ".join(map(literal, prepare.receipt))
    return (
        f"{assume_role(prepare)}; INSERT INTO {table(prepare)} "
        f"(store, identity, txn, execution, number, steps) VALUES ({values}, '')"
    )


def current_xid(link: Link) -> int:
    return int(link.rows("SELECT txid_current()")[0][0]) % 2**32


def is_committed(link: Link, prepare: Prepare, xid: int) -> bool | None:
    """Return None while the transaction is prepared.

    After a rollback, raytx may commit the same receipt in another transaction, with another id.
    """
    if link.rows(f"SELECT 1 FROM pg_prepared_xacts WHERE transaction::text = '{xid:d}'"):
        return None
    store, identity = map(literal, prepare.receipt[:2])
    rows = link.rows(
        f"BEGIN ISOLATION LEVEL READ COMMITTED; {assume_role(prepare)}; "
        f"SELECT xmin::text FROM {table(prepare)} WHERE store = {store} AND identity = {identity}"
    )
    link.rows("ROLLBACK")
    return rows == [[str(xid)]]


def assume_role(prepare: Prepare) -> str:
    return f"SET LOCAL ROLE {_name(prepare.role)}"


def table(prepare: Prepare) -> str:
    return f"{_name(prepare.schema)}.raytx_receipts"


def _name(text: str) -> str:
    return '"' + text.replace('"', '""') + '"'
