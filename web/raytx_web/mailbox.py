"""Receives the later envelopes of an open transaction, which no load balancer could deliver.

raytx commits each one as an encrypted row, and that commit frees the previous envelope's claim. A
free claim without a row means that raytx has rolled the flow back, or has died.
"""

# ruff: noqa: S608 - the statements contain only numbers, quoted literals and quoted names

import sys
import time
from collections.abc import Callable
from typing import Any, Final

from .database import Connection
from .envelope import CannotJoinError, Envelope, MalformedError, Prepare, Secrets
from .lending.drivers.psycopg_names import Error
from .lending.savepoints.own_sql import literal
from .receipts import assume_role, table

_NONCE_BYTES: Final = 12
_LOCK_TIMEOUT: Final = "55P03"
_AFTER_WAIT: Final = "ROLLBACK TO raytx_mail; RELEASE raytx_mail"
# A statement without any effect, which stands in for one that has run already.
_NO_OP: Final = "SELECT"
# raytx signs every later envelope with this timestamp.
_TIMESTAMP: Final = "0"


class ExpiredError(Exception):
    """A flow has kept its transaction open for too long."""


class Mailbox:
    """`outside` runs statements on another connection. `end_s` is a monotonic time."""

    def __init__(
        self,
        connection: Connection,
        outside: Callable[[str], list[list[str]]],
        owner: Prepare,
        secrets: Secrets,
        end_s: float,
    ) -> None:
        self._connection = connection
        self._outside = outside
        self._owner = owner
        self._secrets = secrets
        self._end_s = end_s
        self._cipher_class = _import_aesgcm()

    def after(self, last: Envelope, beat: Callable[[], None]) -> bytes | None:
        """Wait for the next envelope, on the transaction's own connection.

        `beat` sends a heartbeat, so that no proxy cuts the silent response.
        """
        assert last.open is not None
        name = f"(next) {last.claim:d}"
        while (rows := self._within(name, last.claim, last.open.heartbeat_ms)) is None:
            beat()
        if not rows:
            return None
        row = bytes.fromhex(rows[0][0])
        cipher = self._cipher_class(last.open.key)
        signed = cipher.decrypt(row[:_NONCE_BYTES], row[_NONCE_BYTES:], None)
        signatures, _, body = bytes(signed).partition(b"\n")
        if not self._secrets.have_signed(name, _TIMESTAMP, signatures.decode("latin-1"), body):
            raise MalformedError("a later envelope has a wrong signature")
        return body

    def _within(self, name: str, claim: int, pause_ms: int) -> list[list[str]] | None:
        """Return None if the claim is still held after the pause, unless that is 0."""
        if (left_ms := int((self._end_s - time.monotonic()) * 1_000)) <= 0:
            raise ExpiredError
        wait_ms = min(pause_ms or left_ms, left_ms)
        try:
            return self._awaited(name, claim, wait_ms)
        except Error as error:
            if error.sqlstate != _LOCK_TIMEOUT:
                raise
        if wait_ms == left_ms:
            raise ExpiredError
        self._connection.link.rows(_AFTER_WAIT)
        return None

    def _awaited(self, name: str, claim: int, left_ms: int) -> list[list[str]]:
        link = self._connection.link
        owner = self._owner
        wait = (
            "SAVEPOINT raytx_mail; SET LOCAL statement_timeout = 0; "
            f"SET LOCAL lock_timeout = {left_ms:d}; SELECT pg_advisory_xact_lock_shared({claim:d})"
        )
        store = owner.receipt[0]
        select = (
            f"{assume_role(owner)}; SELECT encode(steps, 'hex') FROM {table(owner)} "
            f"WHERE store = {literal(store)} AND identity = '{name}'"
        )
        if link.driver and "gevent" in sys.modules:
            # Unlike `rows`, psycopg's own wait lets other greenlets run.
            link.driver.execute(wait.encode())
            wait = _NO_OP
        if self._connection.sees_commits:
            rows = link.rows(f"{wait}; {select}")
        else:
            link.rows(wait)
            rows = self._outside(select)
        link.rows(_AFTER_WAIT)
        return rows


def _import_aesgcm() -> Any:
    try:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415 - it is optional
    except ImportError:
        raise CannotJoinError(
            "`stays_open` needs cryptography in the web app: pip install 'raytx-web[stays-open]'"
        ) from None
    return AESGCM
