"""Notices an app that answers from its cache for a write that raytx has rolled back.

A write under an `Idempotency-Key` leaves a row in the table of receipts. The row commits on its own
connection, so it survives the rollback, a lost answer and a restart. It names the write's
transaction, whose outcome PostgreSQL can report. raytx purges it with that flow's receipt.
"""

# ruff: noqa: S608 - the statements contain only numbers, quoted literals and quoted names

import hashlib
from collections.abc import Callable
from typing import Final

from .envelope import CannotJoinError, ConflictError, Prepare, Reason, Request, Response
from .lending.link import Link
from .lending.own_sql import literal
from .receipts import assume_role, table

_ROWS_WRITTEN: Final = """
SELECT sum(pg_stat_get_xact_tuples_inserted(oid) + pg_stat_get_xact_tuples_updated(oid)
    + pg_stat_get_xact_tuples_deleted(oid))
FROM pg_class WHERE relkind = 'r' AND relname <> 'raytx_marks'"""
# After a restore from a dump, a row may name a transaction that this server has not reached.
_STATUS: Final = """
CASE WHEN steps LIKE '% undone' THEN 'aborted' WHEN id < txid_current() THEN txid_status(id) END"""
_REPLAYED: Final = (
    "{} has succeeded without writing, but an earlier write under its Idempotency-Key was rolled "
    "back, so the app seems to have answered from a cache: let the app keep its keys in the same "
    "database, or send no key, because raytx commits a flow's request only once"
)


class KeyedWrites:
    """The writes of one transaction. `outside` commits statements on another connection."""

    def __init__(
        self, link: Link, prepare: Prepare, outside: Callable[[str], list[list[str]]]
    ) -> None:
        self._link, self._prepare, self._outside = link, prepare, outside
        # The position of each key's write, and the identity of its row.
        self._own: dict[str, tuple[int, str]] = {}

    def checked(self, position: int, request: Request, run: Callable[[], Response]) -> Response:
        """Run a request. `request` still has its placeholders, which a rerun does not change."""
        keys = [value for name, value in request.headers if name.endswith("idempotency-key")]
        if not keys or request.is_read:
            return run()
        before, response = self._link.rows(_ROWS_WRITTEN), run()
        name = _digest(f"{request} {keys}".encode())
        if response.is_success and name not in self._own:
            # Some clients send one key with different requests, which are then no repeats.
            bodies = _digest(request.target.encode() + request.body), _digest(response.body)
            if self._link.rows(_ROWS_WRITTEN) == before:
                self._check(request, name, bodies)
            else:
                self._own[name] = position, self._note(name, bodies)
        return response

    def undo(self, position: int) -> None:
        """Mark the writes that stay undone even if the transaction commits."""
        for name in [name for name, (at, _) in self._own.items() if at >= position]:
            self._outside(
                f"{assume_role(self._prepare)}; UPDATE {table(self._prepare)} "
                f"SET steps = steps || ' undone' WHERE store = {literal(self._prepare.receipt[0])} "
                f"AND identity = {literal(self._own.pop(name)[1])}"
            )

    def _note(self, name: str, bodies: tuple[str, str]) -> str:
        store, _, transaction, *_ = self._prepare.receipt
        ((xid,),) = self._link.rows("SELECT txid_current()")
        names = store, f"(key) {name} {xid}", f"{transaction}:{name}:{xid}"
        row = *names, "0", "0", " ".join(bodies)
        self._outside(
            f"{assume_role(self._prepare)}; INSERT INTO {table(self._prepare)} "
            f"VALUES ({', '.join(map(literal, row))}) "
            "ON CONFLICT (store, identity) DO UPDATE SET steps = excluded.steps"
        )
        return names[1]

    def _check(self, request: Request, name: str, bodies: tuple[str, str]) -> None:
        rows = self._outside(
            f"{assume_role(self._prepare)}; SELECT {_STATUS}, encode(steps, 'escape') "
            f"FROM {table(self._prepare)}, CAST(split_part(txn, ':', 3) AS bigint) id "
            f"WHERE store = {literal(self._prepare.receipt[0])} "
            f"AND identity > '(key) {name}' AND identity < '(key) {name}~'"
        )
        if any(status == "committed" for status, _ in rows):
            return
        repeated = {status for status, digests in rows if set(bodies) & set(digests.split())}
        if "in progress" in repeated:
            raise ConflictError(f"{request} repeats the Idempotency-Key of an undecided flow")
        if "aborted" in repeated:
            raise CannotJoinError(_REPLAYED.format(request), Reason.REPLAYED)


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:32]
