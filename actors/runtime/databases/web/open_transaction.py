"""A transaction that one of the app's workers keeps open, in the first envelope's HTTP request.

Later envelopes reach the worker through `raytx_receipts`, and its replies continue the response.
Each row is encrypted with a key from the previous envelope, so no request reaches the database's
logs or backups in the clear.
"""

# ruff: noqa: S608 - the statements contain only numbers and quoted literals

import secrets
from contextlib import closing, suppress
from http import HTTPStatus
from typing import Any, Final

import msgspec

from raytx.actors.runtime.databases.postgres.connection import DatabaseConnection, literal
from raytx.actors.runtime.databases.protocol.jobs import (
    Failure,
    FailureCause,
    Receipt,
    StepFailedError,
)
from raytx.actors.runtime.databases.web.envelope import (
    EndpointError,
    Open,
    Replies,
    SilenceError,
    WebEnvelope,
    WebOutcome,
    WebReason,
    WebReply,
)
from raytx.actors.runtime.databases.web.outcomes import UPGRADE_MIDDLEWARE, Mistake, failure
from raytx.errors import ErrorCode
from raytx.extras import install_extra
from raytx.rpc.http_connections import Signer

BUFFERED: Final = Mistake(
    "a proxy buffers the app's response, which `stays_open` needs as a stream",
    "turn buffering off for /_raytx/, or add `proxy_pass_header X-Accel-Buffering` to an inner "
    "nginx",
)
NO_WORKER: Final = Mistake(
    "the app has no free worker", "give it more workers or threads, or lower connections_max"
)
OLD_MIDDLEWARE: Final = Mistake(
    "the app's middleware does not support `stays_open`", UPGRADE_MIDDLEWARE
)
# Proxies cut a response that has been silent for some time, which is rarely less than 10 s.
HEARTBEAT_MS: Final = 4_000
_KEY_BYTES = 32
_NONCE_BYTES = 12
# After a crash of the server, the open transaction is gone too.
_UNFLUSHED: Final = "SET LOCAL synchronous_commit = off"
_WAITERS: Final = """
SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted
AND classid = '{}' AND objid = '{}'"""


class OpenWebTransaction:
    """`connection` holds the latest envelope's claim, in a transaction with these `settings`.

    Attributes:
        kept: the position of the step of each request whose writes are in the transaction.
    """

    def __init__(
        self,
        connection: DatabaseConnection,
        settings: str,
        signer: Signer,
        first: WebEnvelope,
        replies: Replies,
    ) -> None:
        assert first.prepare is not None
        self._connection = connection
        self._settings = settings
        self._signer = signer
        self._last = first
        _store, _identity, self._transaction, _execution, _number = first.prepare.receipt
        self._replies = replies
        self._loss: Failure | None = None
        self.kept: list[int] = []

    def send(self, envelope: WebEnvelope) -> WebReply:
        """Once the transaction is gone, every call raises the same `StepFailedError`."""
        if self._loss is None:
            self._deposit(envelope)
            try:
                reply = next(self._replies)
            except EndpointError as error:
                reply = WebReply(WebOutcome.ERROR, str(error))
            if reply.claim == envelope.claim and reply.outcome is not WebOutcome.ERROR:
                return reply
            cause = FailureCause.EXPIRED if reply.reason == WebReason.EXPIRED else FailureCause.LOST
            message = f"the app has ended the open transaction: {reply.message}"
            self._loss = failure(cause, ErrorCode.UNAVAILABLE, message)
            self.close()
        raise StepFailedError(self._loss)

    def end(self) -> None:
        """Free the claim, and wait until the worker has rolled back."""
        with closing(self):
            self._connection.rows(f"{_UNFLUSHED}; COMMIT")
            self.await_end()

    def await_end(self) -> None:
        with suppress(EndpointError):
            list(self._replies)

    def close(self) -> None:
        self._replies.close()

    def _deposit(self, envelope: WebEnvelope) -> None:
        connection = self._connection
        last = self._last
        self._last = envelope
        assert last.open is not None
        name = f"(next) {last.claim:d}"
        body = msgspec.json.encode(envelope)
        claim = envelope.claim
        signed = self._signer.headers(name, 0, body)["webhook-signature"].encode() + b"\n" + body
        nonce = secrets.token_bytes(_NONCE_BYTES)
        hidden = nonce + _cipher()(bytes.fromhex(last.open.key)).encrypt(nonce, signed, None)
        # After a crash, the purge removes this row as it does an `answers_row`.
        row = Receipt(name, f"{self._transaction}:{name}", execution=0, number=0, steps=hidden)
        # The new claim must be held before the old one is freed. The DELETE commits later. The
        # message ends inside a transaction, so that a pooler keeps the session.
        connection.rows(
            f"{connection.insertion(row)}; {_UNFLUSHED}; SELECT pg_advisory_lock({claim:d}); "
            "COMMIT AND CHAIN; "
            f"SELECT pg_advisory_xact_lock({claim:d}), pg_advisory_unlock({claim:d}); "
            f"{self._settings}; DELETE FROM raytx_receipts "
            f"WHERE store = {literal(connection.store)} AND identity = '{name}'"
        )


def new_open(timeout_ms: int) -> Open:
    """Raise `StepFailedError` if the cipher is not installed."""
    _cipher()
    return Open(secrets.token_hex(_KEY_BYTES), timeout_ms, HEARTBEAT_MS)


def cause_of_silence(
    connection: DatabaseConnection, first: WebEnvelope, error: EndpointError
) -> Mistake | None:
    """Explain a timeout if the database shows its cause. `connection` still holds the claim."""
    if not (isinstance(error, SilenceError) or error.status == HTTPStatus.GATEWAY_TIMEOUT):
        return None
    high_bits, low_bits = divmod(first.claim, 2**32)
    if connection.rows(_WAITERS.format(high_bits, low_bits)):
        return BUFFERED
    is_running = connection.rows(
        "SELECT 1 FROM pg_stat_activity "
        f"WHERE application_name = {literal(first.session)} AND pid <> pg_backend_pid()"
    )
    return None if is_running else NO_WORKER


def _cipher() -> Any:
    try:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415 - it is optional
    except ImportError:
        message = f"`stays_open` needs cryptography: {install_extra('stays-open')}"
        missing = Failure(FailureCause.MISFIT, ErrorCode.SERVICE_DEFINITION, message)
        raise StepFailedError(missing) from None
    return AESGCM
