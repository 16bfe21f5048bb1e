"""Notices an app that answers from its cache for a write that raytx has rolled back.

A write under an `Idempotency-Key` leaves a row in the table of receipts. The row commits on its own
connection, so it survives the rollback, a lost answer and a restart. It names the write's
transaction, whose outcome PostgreSQL can report. raytx purges it with that flow's receipt.

A repeat may also write nothing because somebody else has done the work meanwhile. The row therefore
has the first run's `Findings`, and a repeat that finds something else only causes a warning.
"""

# ruff: noqa: S608 - the statements contain only numbers, quoted literals and quoted names

from collections.abc import Callable
from typing import Final

from raytx_web.envelope import CannotJoinError, ConflictError, Prepare, Reason, Request, Response
from raytx_web.footprint import rows_written, tables_written
from raytx_web.lending.link import Link
from raytx_web.lending.loan import Loan
from raytx_web.lending.savepoints.own_sql import literal
from raytx_web.receipts import assume_role, table

from .findings import Findings, digest

# After a restore from a dump, a row may name a transaction that this server has not reached.
_STATUS: Final = """
CASE WHEN steps LIKE '% undone' THEN 'aborted' WHEN id < txid_current() THEN txid_status(id) END"""
_REPLAYED: Final = (
    "{} has succeeded without writing, but an earlier write under its Idempotency-Key was rolled "
    "back, so the app seems to have answered from a cache: let the app keep its keys in the same "
    "database, or send no key, because raytx commits a flow's request only once"
)
_MAYBE_REPLAYED: Final = (
    "{} has succeeded without writing, and an earlier write under its Idempotency-Key may not have "
    "committed: if the app has answered from a cache, that write is lost, so send no key"
)


class KeyedWrites:
    """The writes of one transaction. `outside` commits statements on another connection."""

    def __init__(
        self, link: Link, prepare: Prepare, outside: Callable[[str], list[list[str]]]
    ) -> None:
        self._link = link
        self._prepare = prepare
        self._outside = outside
        # The position of each key's write, and the identity of its row.
        self._own: dict[str, tuple[int, str]] = {}

    def checked(
        self, position: int, request: Request, loan: Loan, run: Callable[[], Response]
    ) -> Response:
        """Run a request. `request` still has its placeholders, which a rerun does not change."""
        keys = [value for name, value in request.headers if name.endswith("idempotency-key")]
        if not keys or request.is_read:
            return run()
        findings = Findings(tables_written(self._link))
        loan.observers.append(findings.observe)
        before = rows_written(self._link)
        response = run()
        name = digest(f"{request} {keys}".encode())
        if response.is_success and name not in self._own:
            # Some clients send one key with different requests, which are then no repeats.
            bodies = digest(request.target.encode() + request.body), digest(response.body)
            if rows_written(self._link) != before:
                self._own[name] = position, self._note(name, " ".join([*bodies, str(findings)]))
            elif self._check(request, name, bodies, findings) and loan.warn:
                loan.warn(_MAYBE_REPLAYED.format(request))
        return response

    def undo(self, position: int) -> None:
        """Mark the writes that stay undone even if the transaction commits."""
        for name in [name for name, (at, _) in self._own.items() if at >= position]:
            self._outside(
                f"{assume_role(self._prepare)}; UPDATE {table(self._prepare)} "
                f"SET steps = steps || ' undone' WHERE store = {literal(self._prepare.receipt[0])} "
                f"AND identity = {literal(self._own.pop(name)[1])}"
            )

    def _note(self, name: str, digests: str) -> str:
        store, _, transaction, *_ = self._prepare.receipt
        ((xid,),) = self._link.rows("SELECT txid_current()")
        identity = f"(key) {name} {xid}"
        row = store, identity, f"{transaction}:{name}:{xid}", "0", "0", digests
        self._outside(
            f"{assume_role(self._prepare)}; INSERT INTO {table(self._prepare)} "
            f"VALUES ({', '.join(map(literal, row))}) "
            "ON CONFLICT (store, identity) DO UPDATE SET steps = excluded.steps"
        )
        return identity

    def _earlier(self, name: str, bodies: tuple[str, str]) -> list[list[str]]:
        """Return the status and the digests of the uncommitted runs that may be replayed."""
        rows = self._outside(
            f"{assume_role(self._prepare)}; SELECT {_STATUS}, encode(steps, 'escape') "
            f"FROM {table(self._prepare)}, CAST(split_part(identity, ' ', 3) AS bigint) id "
            f"WHERE store = {literal(self._prepare.receipt[0])} "
            f"AND identity > '(key) {name}' AND identity < '(key) {name}~'"
        )
        committed = [digests for status, digests in rows if status == "committed"]
        if any(bodies[1] in digests for digests in committed):
            return []
        # Once a run has committed, only the answer can show that another one is being replayed.
        signs = bodies[1:] if committed else bodies
        return [row for row in rows if any(sign in row[1] for sign in signs)]

    def _check(
        self, request: Request, name: str, bodies: tuple[str, str], findings: Findings
    ) -> bool:
        """Refuse a replay, and return whether a doubt remains."""
        earlier = self._earlier(name, bodies)
        replayed = {
            status
            for status, digests in earlier
            if findings.agree_with(digests) and (bodies[1] in digests or findings.are_in(digests))
        }
        if "in progress" in replayed:
            raise ConflictError(f"{request} repeats the Idempotency-Key of an undecided flow")
        if "aborted" in replayed:
            raise CannotJoinError(_REPLAYED.format(request), Reason.REPLAYED)
        return bool(earlier)
