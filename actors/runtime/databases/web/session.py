"""The session of a `WebService`: the app runs the steps, and raytx finishes the transaction."""


# ruff: noqa: S608 - the statements contain only numbers and quoted literals

import secrets
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from http.cookiejar import Cookie
from typing import Any, Final, NamedTuple, NoReturn, Protocol

import httpx2
import msgspec
import psycopg
from msgspec.structs import replace
from psycopg.pq import TransactionStatus

from raytx.actors.runtime.databases.adapters.handler_watch import HandlerWatch
from raytx.actors.runtime.databases.port import LaneSession
from raytx.actors.runtime.databases.postgres.connection import (
    DatabaseConnection,
    answers_row,
    literal,
)
from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.jobs import (
    BeginResult,
    ExecutionId,
    Receipt,
    Run,
    Seal,
    StepFailedError,
)
from raytx.actors.runtime.databases.web import outcomes
from raytx.actors.runtime.databases.web.client import MissingFieldError, StatusError, Web
from raytx.actors.runtime.databases.web.envelope import (
    AFTER_A_FORM,
    EFFECTS,
    REDIRECTS,
    EndpointError,
    Prepare,
    WebEndpoint,
    WebEnvelope,
    WebOutcome,
    WebReason,
    WebReply,
    WebRequest,
    WebResponse,
    is_redirect,
    is_success,
    options_of,
    redirect_remedy,
)
from raytx.actors.runtime.databases.web.open_transaction import (
    OLD_MIDDLEWARE,
    OpenWebTransaction,
    cause_of_silence,
    new_open,
)
from raytx.actors.runtime.databases.web.outcomes import UPGRADE_MIDDLEWARE, Mistake, misfit
from raytx.actors.runtime.handlers.operation import Refused
from raytx.app_code.user_code import app_line
from raytx.errors import ErrorCode
from raytx.hazards.rules import DEFAULT_RULES, OF_MIDDLEWARE, Hazard, HazardRules, hazard_in
from raytx.lending.app_errors import whole_stack
from raytx.limits import LOCK_MS_MAX, clipped
from raytx.storage.app_sql import Timeouts, TransactionLostError
from raytx.telemetry.event_log import log_event
from raytx.telemetry.tracer import current_traceparent
from raytx.values.redaction import redact
from raytx.wire.messages import Command
from raytx.wire.receipt_names import OrderName

# A claim must fit a JavaScript number.
CLAIM_BITS: Final = 52
# The server frees the claim of a frozen process this long after the request's time limit.
_CLAIM_GRACE_MS: Final = 5_000
_BEGIN: Final = "BEGIN ISOLATION LEVEL READ COMMITTED"
# PREPARE TRANSACTION always flushes, but a commit does so only if the database is set to.
_FLUSHED: Final = (
    "SELECT set_config('synchronous_commit', 'on', true) "
    "WHERE current_setting('synchronous_commit') = 'off'"
)
_OWNER: Final = """
SELECT current_user, nspname FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE pg_class.oid = 'raytx_receipts'::regclass"""

_ADVICE: Final = (
    "read first, and send all writes together with web.send_all, or set `stays_open = True` on the "
    "service"
)

NO_REDIRECTS: Final = Mistake(
    "the app's middleware does not support `redirects_mean_success`", UPGRADE_MIDDLEWARE
)
_KEYED: Final = (
    "a writing request has an Idempotency-Key{}, so a cached answer could stand for a write that "
    "was rolled back: send no key, unless the app keeps its keys in the same database"
)
_CAUGHT: Final = (
    "a handler has caught the redirect ({}) of a writing request{}, whose writes were rolled back: "
    "{}"
)


class WebSettings(Protocol):
    """The attributes of a `WebService` that its sessions need."""

    name: str
    refusals: Mapping[Any, str]
    redirects_mean_success: bool
    stays_open: bool
    open_timeout_ms: int

    def endpoint(self) -> WebEndpoint: ...


class WebSession(LaneSession):
    """A `LaneSession` whose connection holds the claims, and has no rights on the app's tables."""

    connection: DatabaseConnection
    _run: Run

    def __init__(
        self,
        connection: DatabaseConnection,
        service: WebSettings,
        warn: Callable[[str], None] | None = None,
        rules: HazardRules = DEFAULT_RULES,
    ) -> None:
        self._warn = warn
        self._hazards = WebHazards(rules)
        self._watch = HandlerWatch(rules, warn)
        self._options = options_of(service, rules)
        self.connection = connection
        self._service = service
        self._is_pooled = connection.is_pooled
        self._stays_open = service.stays_open is True
        self._sending = threading.Lock()
        self._vote = EarlyVote(service.name, str(OLD_MIDDLEWARE) if self._stays_open else "")
        # This stays set until its first write is undone or sealed, even if the app has lost it.
        self._open: OpenWebTransaction | None = None
        # With `stays_open`, the cookies after each of the execution's steps, by position.
        self._cookies: dict[int, httpx2.Cookies] = {}
        self._endpoint: WebEndpoint | None = None
        # raytx's role, and the schema of its receipts.
        self._owner: list[str] = []
        self._ticket = 0
        self._timeouts = Timeouts(0, 0)
        self._began = BeginResult(None, 0)
        # What has ended the running step, whether or not its handler has caught it.
        self._error: Exception | None = None
        # Whether one of the step's calls has written before it failed.
        self._has_written = False
        # The refusal of a POST that has not used the database, until a later call does use it.
        self._unused = ""

    def begin(self, ticket: int, identity: str, timeouts: Timeouts, _isolation: str) -> BeginResult:
        if not self._is_pooled:
            self.connection.renew_plans()
        self._ticket = ticket
        self._timeouts = timeouts
        self._cookies = {}
        self._began = BeginResult(*self.connection.look_up(identity))
        return self._began

    def read[T](self, _timeouts: Timeouts, _query: Callable[..., T], *_arguments: Any) -> NoReturn:
        raise TypeError("a WebService has no queries")

    def enter_step(self, run: Run) -> None:
        self._run = run
        self._error = None
        self._has_written = False
        self._unused = ""
        self._hazards.enter_step()

    def call[T](self, handler: Callable[[Any], T]) -> T | Refused:
        endpoint = self._endpoint = self._endpoint or self._service.endpoint()
        accepts = self._service.redirects_mean_success
        try:
            with Web(endpoint.base_url, self._exchange, redirects_succeed=accepts) as web:
                if self._cookies:
                    web.cookies = self._cookies[max(self._cookies)]
                result: T = self._watch.call(self.connection.link, handler, web)
                if self._stays_open:
                    self._cookies[self._run.command.position] = web.cookies
        except StatusError as error:
            if code := outcomes.refusal_code(error.response.status_code, self._service.refusals):
                return Refused(code, error.response.text or str(error))
            raise StepFailedError(
                outcomes.failure_of_status(error, has_written=self._has_written)
            ) from None
        except MissingFieldError as error:
            if code := self._service.refusals.get(MissingFieldError, ""):
                return Refused(code, error.responses[-1].text)
            raise outcomes.misfit(
                f"{error}: catch Web.MissingFieldError to see the responses"
            ) from None
        finally:
            # A thread of the handler may still be sending.
            with self._sending:
                if self._error is not None:
                    raise self._error
        if not isinstance(result, Refused):
            if self._unused:
                raise outcomes.misfit(self._unused)
            self._hazards.check_success()
        return result

    def keep(self) -> None:
        """The app has checked its constraints before it prepared."""

    def undo(self, position: int) -> None:
        self._cookies = {at: jar for at, jar in self._cookies.items() if at < position}
        opened = self._open
        if opened and not (opened.kept and opened.kept[0] < position):
            self._open = None
            opened.end()
        elif opened and opened.kept[-1] >= position:
            opened.kept = [at for at in opened.kept if at < position]
            # This only frees the rows. The next envelope would undo them too, or report a loss.
            with suppress(StepFailedError):
                opened.send(self._envelope([]))
        if write := self._vote.take(position):
            self.connection.finish(write.vote, commits=False)

    def suspend(self) -> bytes | None:
        self._end_read()
        return None if self._open or self._vote.exists else encode_cookies(self._cookies)

    def resume(self, suspended: bytes) -> None:
        self._cookies = decode_cookies(suspended)

    def seal(self, seal: Seal) -> list[Callable[[], object]]:
        """Store the answers of a write or, without one, occupy its name against stray copies."""
        connection = self.connection
        receipt = seal.receipt
        if self._open:
            self._seal_open(self._open, receipt)
            return []
        gid = literal(connection.gid(ExecutionId(receipt.transaction, receipt.execution)))
        begin = f"{_BEGIN}; SET LOCAL lock_timeout = {self._timeouts.lock_ms:d}"
        if (write := self._vote.take()) is None:
            insert = connection.insertion(receipt, seal.replaces)
            connection.rows(f"{begin}; {self._naming()}; {insert}; PREPARE TRANSACTION {gid}")
            return []
        insert = connection.insertion(answers_row(receipt))
        if self._proof(f"{begin}; {_FLUSHED}; {insert}; COMMIT") != write.proof:
            raise TransactionLostError("lost its prepared transaction")
        return []

    def rollback(self) -> None:
        if not self._open and self.connection.link.status() is not TransactionStatus.IDLE:
            self.connection.rows("ROLLBACK")
        self.undo(0)

    def is_waiting(self) -> bool:
        return self._sending.locked() or self.connection.link.is_waiting()

    def close(self) -> None:
        self.connection.close()
        if self._open:
            self._open.close()
        self._forget_endpoint()

    def _seal_open(self, opened: OpenWebTransaction, receipt: Receipt) -> None:
        envelope = replace(self._envelope([]), prepare=self._prepare(), open=None)
        if failed := outcomes.failure_of_reply(
            envelope, opened.send(envelope), is_prepared=True, waited_ms=0
        ):
            raise StepFailedError(failed)
        insert = self.connection.insertion(answers_row(receipt))
        self._open = None
        with closing(opened):
            if not self._proof(f"{_FLUSHED}; {insert}; COMMIT"):
                raise TransactionLostError("lost its prepared transaction")
            opened.await_end()

    def _exchange(self, requests: list[WebRequest]) -> list[WebResponse]:
        with self._sending:
            if self._error is None:
                try:
                    self._end_read()
                    self._vote.check_may_send(requests[0].describe())
                    self._hazards.check_requests(requests)
                    return self._send(requests)
                except StepFailedError as error:
                    self._error = StepFailedError(
                        outcomes.settled(error.failure, self._has_left_trace)
                    )
                except psycopg.Error:
                    self._error = TransactionLostError("lost its connection")
            raise self._error

    def _end_read(self) -> None:
        """Roll back a `POST` that was prepared although it has only read."""
        if read := self._vote.take_read():
            self.connection.finish(read.vote, commits=False)

    def _has_left_trace(self) -> bool:
        """A running request may prepare at any moment, so look for its session first."""
        if self._open:
            return True
        try:
            return self._ticket in self.connection.tickets() or bool(self._proof(""))
        except psycopg.Error:
            return True

    def _send(self, requests: list[WebRequest]) -> list[WebResponse]:
        traceparent = current_traceparent() or self._run.command.traceparent
        envelope = self._envelope([_traced(request, traceparent) for request in requests])
        began_s = time.monotonic()
        try:
            reply = self._post(envelope, traceparent)
        finally:
            proof = "" if self._open else self._proof("ROLLBACK")
        waited_ms = int((time.monotonic() - began_s) * 1_000)
        self._has_written |= reply.has_written
        if reply.reason == WebReason.MISSING_FIELD:
            raise MissingFieldError(reply.message, reply.responses)
        if reply.reason == WebReason.UNUSED:
            self._unused = reply.message
        elif failed := outcomes.failure_of_reply(
            envelope, reply, is_prepared=bool(proof), waited_ms=waited_ms
        ):
            raise StepFailedError(failed)
        if reply.outcome is WebOutcome.PREPARED:
            self._vote.note_prepared(EarlyWrite(self._run.command, proof, reply.is_read))
        elif self._open and reply.outcome is WebOutcome.OPEN:
            self._open.kept += [self._run.command.position] * len(requests)
        if reply.outcome in (WebOutcome.PREPARED, WebOutcome.OPEN):
            self._unused = ""
        # Any write has been noted by now, so a failure of the step rolls it back.
        self._hazards.check_reply(envelope, reply)
        return reply.responses

    def _envelope(self, requests: list[WebRequest]) -> WebEnvelope:
        prepare = self._prepare() if any(request.writes for request in requests) else None
        stays = self._stays_open and (prepare or self._open)
        return WebEnvelope(
            secrets.randbits(CLAIM_BITS),
            self.connection.session_of(self._ticket),
            *self._timeouts,
            prepare,
            requests,
            open=new_open(self._service.open_timeout_ms) if stays else None,
            kept=len(self._open.kept) if self._open else 0,
            **self._options,
        )

    def _claim(self, envelope: WebEnvelope) -> str:
        """Begin a transaction that holds the claim, and return the SQL for its settings."""
        idle_ms = envelope.timeout_ms + _CLAIM_GRACE_MS
        idle_ms += LOCK_MS_MAX if envelope.open else 0
        settings = f"{self._naming()}; SET LOCAL idle_in_transaction_session_timeout = {idle_ms:d}"
        lock = f"SELECT pg_advisory_xact_lock({envelope.claim:d})"
        self.connection.rows(f"{_BEGIN}; {settings}; {lock}")
        return settings

    def _prepare(self) -> Prepare:
        connection = self.connection
        command = self._run.command
        old = self._began.receipt
        if old is not None:
            connection.retire(old)
            self._began = self._began._replace(receipt=None)
        role, schema = self._owner = self._owner or connection.rows(_OWNER)[0]
        number = max(self._run.number, self._began.top + 1)
        new = Receipt(
            OrderName.decode(command.sql.order).name, *self._own_vote(), number, steps=b""
        )
        row = connection.store, new.identity, new.transaction, str(new.execution), str(number)
        return Prepare(connection.gid(self._own_vote()), role, schema, row)

    def _post(self, envelope: WebEnvelope, traceparent: str) -> WebReply:
        try:
            reply = self._open.send(envelope) if self._open else self._first(envelope, traceparent)
        except StepFailedError as error:
            self._log(envelope.requests, None, str(error))
            raise
        if self._warn:
            for text in reply.warnings:
                self._warn(clipped(redact(text)))
        self._log(envelope.requests, reply)
        return reply

    def _first(self, envelope: WebEnvelope, traceparent: str) -> WebReply:
        """Send an envelope that begins a transaction."""
        connection = self.connection
        endpoint = self._endpoint
        settings = self._claim(envelope)
        assert endpoint is not None
        replies = endpoint.replies(envelope, traceparent)
        try:
            reply = next(replies)
        except EndpointError as error:
            # The service's `base_url` and `secret` may be functions with a newer answer.
            self._forget_endpoint()
            if cause := envelope.open and cause_of_silence(connection, envelope, error):
                error.args = (f"{error}, probably because {cause}",)
            raise StepFailedError(outcomes.failure_of_error(error)) from None
        if envelope.open and reply.outcome is WebOutcome.OPEN:
            self._open = OpenWebTransaction(
                connection, settings, endpoint.signer, envelope, replies
            )
        return reply

    def _log(self, requests: list[WebRequest], reply: WebReply | None, error: str = "") -> None:
        command = self._run.command
        log_event(
            "web_requests",
            transaction=command.transaction,
            service=self._service.name,
            step=command.step,
            status=reply.outcome.value if reply else "unanswered",
            attempt=command.attempt,
            requests=outcomes.summaries(requests, reply, error),
        )

    def _proof(self, after: str) -> str:
        """Run statements, and then identify the prepared transaction with this execution's name."""
        rows = self.connection.rows(
            f"{after}; SELECT transaction::text || ' ' || extract(epoch FROM prepared) "
            "FROM pg_prepared_xacts WHERE database = current_database() "
            f"AND gid = {literal(self.connection.gid(self._own_vote()))}"
        )
        return rows[0][0] if rows else ""

    def _own_vote(self) -> ExecutionId:
        return ExecutionId(self._run.command.transaction, self._run.command.execution)

    def _naming(self) -> str:
        return f"SET LOCAL application_name = {self.connection.session_name(self._ticket)}"

    def _forget_endpoint(self) -> None:
        endpoint = self._endpoint
        self._endpoint = None
        if endpoint is not None:
            endpoint.close()


def _traced(request: WebRequest, traceparent: str) -> WebRequest:
    if not traceparent or any(name.lower() == "traceparent" for name, _ in request.headers):
        return request
    return replace(request, headers=[*request.headers, ("traceparent", traceparent)])


def encode_cookies(jars: Mapping[int, httpx2.Cookies]) -> bytes:
    """Encode a flow's cookies, so that they can follow the flow to another lane or worker.

    `jars` has the cookies after each step, by the step's position.
    """
    fields = {at: [vars(cookie) for cookie in cookies.jar] for at, cookies in jars.items()}
    return msgspec.msgpack.encode(fields, enc_hook=str)


def decode_cookies(encoded: bytes) -> dict[int, httpx2.Cookies]:
    return {at: _jar_of(fields) for at, fields in msgspec.msgpack.decode(encoded).items()}


def _jar_of(encoded: list[dict[str, Any]]) -> httpx2.Cookies:
    cookies = httpx2.Cookies()
    for fields in encoded:
        cookies.jar.set_cookie(Cookie(rest=fields.pop("_rest"), **fields))
    return cookies


class EarlyWrite(NamedTuple):
    """A step's prepared transaction. `proof` tells it from any other with the same name."""

    command: Command
    proof: str
    # Whether it has written, locked and deferred nothing, so that a later request may replace it.
    is_read: bool = False

    @property
    def vote(self) -> jobs.ExecutionId:
        return jobs.ExecutionId(self.command.transaction, self.command.execution)


class EarlyVote:
    """The write of one execution at one service, from the reply `prepared` until the seal.

    Only this write may be rolled back without a shard's word. Any other transaction with its name
    may be a vote that a predecessor has sealed.
    """

    def __init__(self, service: str, advice: str = "") -> None:
        self._service = service
        self._advice = advice or _ADVICE
        self._write: EarlyWrite | None = None

    @property
    def exists(self) -> bool:
        return self._write is not None

    def check_may_send(self, request: str) -> None:
        """Refuse a request after a write. It would wait for the locks of its own flow."""
        if self._write is not None:
            message = (
                f"step {self._write.command.step!r} has already written to service "
                f"{self._service!r}, and a later request ({request}) could not see its rows: "
                f"{self._advice}"
            )
            failure = jobs.Failure(jobs.FailureCause.MISFIT, ErrorCode.SERVICE_DEFINITION, message)
            raise jobs.StepFailedError(failure)

    def take_read(self) -> EarlyWrite | None:
        return self.take() if self._write and self._write.is_read else None

    def note_prepared(self, write: EarlyWrite) -> None:
        assert self._write is None
        self._write = write

    def take(self, position: int = 0) -> EarlyWrite | None:
        """Give up the write for a rollback or the seal, unless its step is before `position`."""
        write = self._write
        if write is None or write.command.position < position:
            return None
        self._write = None
        return write


class WebHazards:
    """Its checks raise `StepFailedError`, unless the app allows the hazard."""

    def __init__(self, rules: HazardRules) -> None:
        self._rules = rules
        # Describes a redirect that has rolled back some writes of the running step.
        self._redirect = ""

    def enter_step(self) -> None:
        self._redirect = ""

    def check_requests(self, requests: list[WebRequest]) -> None:
        """Raytx does not replace the key, because that would defeat the app's own use of it."""
        names = (name.lower() for one in requests if one.writes for name, _ in one.headers)
        hazard = Hazard.IDEMPOTENCY_KEY
        if self._rules.refuses(hazard) and any(name.endswith("idempotency-key") for name in names):
            self._meet(hazard, _KEYED.format(app_line(whole_stack())))

    def check_reply(self, envelope: WebEnvelope, reply: WebReply) -> None:
        """Call this before the handler gets the responses."""
        if problem := old_middleware(self._rules, reply, _possible_in(envelope)):
            self._meet(Hazard.OLD_MIDDLEWARE, str(problem))
        if not reply.responses:
            return
        status = reply.responses[-1].status
        if status in AFTER_A_FORM and envelope.redirects_succeed and REDIRECTS not in reply.knows:
            raise misfit(str(NO_REDIRECTS))
        is_kept = is_success(status, redirects_succeed=envelope.redirects_succeed)
        if is_redirect(status) and reply.has_written and not is_kept:
            line = app_line(whole_stack())
            self._redirect = _CAUGHT.format(status, line, redirect_remedy(status))

    def check_success(self) -> None:
        if self._redirect:
            self._meet(Hazard.CAUGHT_REDIRECT, self._redirect)

    def _meet(self, hazard: Hazard, text: str) -> None:
        if self._rules.refuses(hazard):
            raise misfit(self._rules.refusal(hazard, text))


def old_middleware(
    rules: HazardRules, reply: WebReply, further: Iterable[Hazard] = ()
) -> Mistake | None:
    """Describe a middleware that would let a hazard pass, although the app does not allow it."""
    # Only raytx-web lists effects. Even if it cannot refuse a further hazard, it warns of it.
    if EFFECTS in reply.knows:
        further = (one for one in further if one in map(hazard_in, reply.warnings))
    hazards = (*OF_MIDDLEWARE, *further)
    missing = [one for one in hazards if rules.refuses(one) and one not in reply.knows]
    if not missing:
        return None
    return Mistake(f"the app's middleware cannot refuse {', '.join(missing)}", UPGRADE_MIDDLEWARE)


def _possible_in(envelope: WebEnvelope) -> Iterator[Hazard]:
    """Yield the hazards that only some kinds of envelope can meet."""
    if envelope.prepare is None:
        yield Hazard.WRITE_IN_GET
    if envelope.open:
        yield Hazard.UNUSED_DATABASE
    if envelope.prepare and envelope.kept + len(envelope.requests) > 1:
        yield Hazard.MISSED_WORK
