"""Sends envelopes to a web service outside any flow, for `raytx doctor` and `raytx test`."""

import secrets
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any, Final, cast

import psycopg
from msgspec.structs import replace

from raytx.actors.runtime.databases.connector import Connector
from raytx.actors.runtime.databases.postgres.connection import DatabaseConnection, literal
from raytx.actors.runtime.databases.web import open_transaction
from raytx.actors.runtime.databases.web.envelope import (
    EndpointError,
    Prepare,
    WebEndpoint,
    WebEnvelope,
    WebOutcome,
    WebReply,
    WebRequest,
    options_of,
)
from raytx.actors.runtime.databases.web.outcomes import Mistake
from raytx.actors.runtime.databases.web.session import CLAIM_BITS
from raytx.hazards.rules import DEFAULT_RULES, HazardRules

# The stores of probes begin with this, which no deployment's store does.
_STORE: Final = "probe-"
_LOCK_MS: Final = 300
# How long a probe waits for one more worker, while it occupies the others.
OPEN_MS_MAX: Final = 2_000
_OWN_VOTES: Final = """
SELECT gid FROM pg_prepared_xacts WHERE database = current_database() AND owner = current_user"""
_LOGIN: Final = """
SELECT current_user, coalesce((SELECT nspname FROM pg_namespace n JOIN pg_class c
    ON n.oid = relnamespace AND c.oid = to_regclass('raytx_receipts')
), current_schema(), 'public')"""


class Probe:
    """Acts as raytx, but never commits. Methods may raise `psycopg.Error` and `EndpointError`."""

    def __init__(self, service: Any, rules: HazardRules = DEFAULT_RULES) -> None:
        self.rules = rules
        self._options = options_of(service, rules)
        self.store = f"{_STORE}{secrets.token_hex(8)}"
        self.endpoint = service.endpoint()
        self.connection = cast("DatabaseConnection", Connector(service).connect(self.store))
        ((self.role, self.schema),) = self.connection.rows(_LOGIN)

    def close(self) -> None:
        """Roll back this probe's transactions, and any that a killed probe has left."""
        with suppress(psycopg.Error):
            self.roll_back()
            old = f"starts_with(gid, 'raytx:{_STORE}') AND prepared < now() - interval '5 minutes'"
            for (name,) in self.connection.rows(f"{_OWN_VOTES} AND {old}"):
                self.connection.rows(f"ROLLBACK PREPARED {literal(name)}")
        self.connection.close()
        self.endpoint.close()

    def envelope(
        self, requests: Sequence[WebRequest], name: str = "a", order: str = "a"
    ) -> WebEnvelope:
        """`name` tells the prepared transactions apart, and `order` their receipts."""
        receipt = self.store, order, order, "1", "1"
        prepare = Prepare(f"raytx:{self.store}:{name}:1", self.role, self.schema, receipt)
        claim = secrets.randbits(CLAIM_BITS)
        session = f"raytx:{self.store}"
        return WebEnvelope(
            claim,
            session,
            lock_timeout_ms=_LOCK_MS,
            timeout_ms=self.endpoint.timeout_ms,
            prepare=prepare,
            requests=list(requests),
            **self._options,
        )

    def send(self, envelope: WebEnvelope) -> WebReply:
        with self.claiming(envelope):
            reply: WebReply = self.endpoint.post(envelope)
        return reply

    @contextmanager
    def claiming(self, envelope: WebEnvelope) -> Iterator[None]:
        self.connection.rows(f"BEGIN; SELECT pg_advisory_xact_lock({envelope.claim:d})")
        try:
            yield
        finally:
            self.connection.rows("ROLLBACK")

    def hurry(self, timeout_ms: int) -> None:
        """Wait at most this long for an answer from now on."""
        own = self.endpoint
        timeout_ms = min(self.endpoint.timeout_ms, timeout_ms)
        self.endpoint = WebEndpoint(own.base_url, own.signer, timeout_ms, own.tls)
        own.close()

    def occupy_workers(self, count: int) -> tuple[int, Mistake | None]:
        """Keep transactions open for a moment. Return how many could, and why no more could."""
        own = self.endpoint
        with ExitStack() as stack:
            quick = WebEndpoint(own.base_url, own.signer, min(own.timeout_ms, OPEN_MS_MAX), own.tls)
            stack.callback(quick.close)
            self.connection.rows("BEGIN")
            stack.callback(self.roll_back)
            stack.callback(self.connection.rows, "ROLLBACK")
            for number in range(count):
                first = replace(self.envelope([]), open=open_transaction.new_open(4 * OPEN_MS_MAX))
                first = replace(first, session=f"{first.session}:{number}")
                self.connection.rows(f"SELECT pg_advisory_xact_lock({first.claim:d})")
                try:
                    reply = next(stack.enter_context(closing(quick.replies(first))))
                except EndpointError as error:
                    cause = open_transaction.cause_of_silence(self.connection, first, error)
                    return number, cause or Mistake.reported(str(error))
                if reply.outcome is not WebOutcome.OPEN:
                    refusal = Mistake.reported(reply.message)
                    return number, refusal if reply.claim else open_transaction.OLD_MIDDLEWARE
        return count, None

    def roll_back(self) -> int:
        """Roll back the transactions that were prepared under raytx's role, and count them."""
        own = f"starts_with(gid, {literal(f'raytx:{self.store}:')})"
        names = self.connection.rows(f"{_OWN_VOTES} AND {own}")
        for (name,) in names:
            self.connection.rows(f"ROLLBACK PREPARED {literal(name)}")
        return len(names)
