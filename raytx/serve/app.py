"""The HTTP API as an ASGI application: transactions, events, queries and snapshots."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, NamedTuple

from msgspec.structs import replace
from pydantic import ValidationError
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp

from raytx.admin.action_results import ActionStatus
from raytx.admin.deployed import open_log
from raytx.admin.operator import Operator
from raytx.admin.transactions.listed import LISTED_BYTES_MAX
from raytx.app_code.user_code import describe_failure, fresh_context
from raytx.client import json_forms
from raytx.client.client import Client
from raytx.client.connecting import connect
from raytx.client.handle import Handle, Outcome, Waiting, waiting_in
from raytx.client.locate import named_directory
from raytx.client.starts import blaming_the_code, is_only_deployed
from raytx.definitions.definition import Definition
from raytx.definitions.flow import Flow
from raytx.errors import (
    DefiniteError,
    ErrorCode,
    IndefiniteError,
    RaytxError,
    config_error,
    invalid_input,
    unreachable_error,
)
from raytx.orchestrator.transaction_log.reader import LogReader, TransactionSummary
from raytx.serve import requests
from raytx.serve.access import HttpAccess, prefix_middleware
from raytx.serve.changes import change_page
from raytx.serve.documents import (
    COMMITTED,
    KEY_HEADER,
    OPEN,
    AcceptedEvent,
    Redriven,
    RequestError,
    Started,
    Transaction,
    answer_to,
    as_document,
    as_page,
    encode,
    problem,
    without_content,
    without_details,
)
from raytx.serve.openapi import ApiPages
from raytx.serve.tokens import Caller, Right, Token, check_rights
from raytx.serve.webhooks import Webhooks
from raytx.storage.postgres.url import is_url
from raytx.values.added_fields import is_same_value
from raytx.values.codec import codec_of
from raytx.values.json_documents import exact_input, with_shortest_numbers
from raytx.values.readers import misfit
from raytx.values.redaction import redact
from raytx.wire import trace_context
from raytx.wire.ids import input_fingerprint, is_id
from raytx.wire.records import StoredTransaction

Endpoint = Callable[[Request, Caller], Awaitable[Response]]
Find = Callable[[LogReader], StoredTransaction | None]

# How often the log is read for a transaction that has no outcome yet.
POLL_S: Final = 0.02
# How long to wait for a shard to confirm that a flow is still sleeping. The shard does not answer
# while the flow is running.
RECHECK_S: Final = 0.25
# How long a request waits for the deployment, on top of the wait that the caller asked for.
ANSWER_S_MAX: Final = 10.0
# Ray Serve's default of 5 is too low, because requests spend most of their time waiting for
# outcomes. Five slow transactions would block a replica.
ONGOING_REQUESTS_MAX = 1_000
# The sender that is recorded for events that arrive without a named token.
SENDER: Final = "HTTP API"
# The messages of these errors may name a transaction's id, flow, events or reason for aborting.
_DESCRIBE_TRANSACTION: Final = frozenset(
    {
        ErrorCode.TOO_LATE,
        ErrorCode.UNKNOWN_EVENT,
        ErrorCode.UNKNOWN_SAGA,
        ErrorCode.KEY_CONFLICT,
        ErrorCode.KEY_SPENT,
        ErrorCode.KEY_ABORTED,
    }
)
_ABOUT_THE_KEY: Final = (
    ErrorCode.INVALID_KEY,
    ErrorCode.KEY_CONFLICT,
    ErrorCode.KEY_SPENT,
    ErrorCode.KEY_LOST,
    ErrorCode.KEY_ABORTED,
)
_STATUS_OF: Final = {OPEN: HTTPStatus.ACCEPTED, COMMITTED: HTTPStatus.CREATED}

# These refusals pass by themselves, or when an operator resumes the flow.
_PASSING = (ErrorCode.PAUSED, ErrorCode.DRAINING, ErrorCode.UNAVAILABLE, ErrorCode.DISK_FULL)


def create_app(
    client: Client,
    *,
    token: str | None = None,
    allowed_hosts: Iterable[str] = (),
    webhooks: Mapping[str, str] | None = None,
    webhook_secret: str | Mapping[str, str] = "",
    allowed_origins: Iterable[str] = (),
    path_prefix: str = "",
    tokens: Iterable[Token] | None = None,
) -> Starlette:
    """Create a deployment's HTTP API as an ASGI application that you can run or mount.

    Args:
        client: a client of the deployment. The caller is responsible for closing the client.
        token: a bearer token with every right but `redrive`, at least 32 characters long. Set a
            token if other machines can reach the server. Without any token, the API answers only
            requests whose `Host` header is a loopback address or in `allowed_hosts`.
        allowed_hosts: further host names to answer if no token is set; "*" allows any name.
        webhooks: the URL that receives the outcomes of each flow, by flow name; "*" stands for all
            other flows. Webhooks are sent only while the application's ASGI lifespan runs, so if
            you mount the application, run its lifespan too.
        webhook_secret: the key that signs the webhooks. It consists of `whsec_` followed by at
            least 24 random bytes in base64. Separate two keys by a space while you rotate them. A
            mapping gives the keys by flow name, like `webhooks`.
        allowed_origins: web sites whose pages may call the API (CORS), such as
            "https://shop.example"; "*" allows any site and requires a token.
        path_prefix: the path under which a proxy publishes the API, such as "/shop". The proxy may
            either strip the prefix or keep it.
        tokens: tokens with limited rights, instead of `token` or in addition to it.

    Raises:
        DefiniteError: E_CONFIG if a token, a URL, the secret, an origin or the prefix is invalid.

    Note:
        The check of the `Host` header keeps a web page in your browser from calling the API. It
        does not keep out other machines.

        If the API has tokens, `/docs` and `/openapi.json` need one of them. A browser asks for a
        user name, which may be anything, and a password, which is the token.
    """
    tokens = None if tokens is None else list(tokens)
    check_rights(tokens or (), client.deployment.app)
    access = HttpAccess(token, allowed_hosts, allowed_origins, tokens)
    sender = Webhooks(client, webhooks, webhook_secret) if webhooks else None
    return HttpApi(client, access, sender, path_prefix).app


def ray_serve_app(
    data: str | Path = "raytx-data",
    *,
    app: str | None = None,
    token: str | None = None,
    allowed_hosts: Iterable[str] = (),
    webhooks: Mapping[str, str] | None = None,
    webhook_secret: str | Mapping[str, str] = "",
    allowed_origins: Iterable[str] = (),
    deployment: Mapping[str, Any] | None = None,
    tokens: Iterable[Token] | None = None,
) -> Any:
    """Wrap the HTTP API as a Ray Serve application, for `serve.run` or `serve run`.

    Each Serve replica opens its own raytx client. If `data` is a directory, every replica must run
    on a machine that has the directory. One replica sends the webhooks. For the arguments that are
    not described here, see `create_app`.

    Args:
        data: the data directory, or a PostgreSQL URL.
        app: the app's import path, needed only if no deployment has run on the directory yet.
        deployment: options of `serve.deployment`, such as `{"num_replicas": 2}`.
            `max_ongoing_requests` is 1,000 unless it is given here.

    Raises:
        DefiniteError: E_CONFIG if Ray Serve is not installed.

    Note:
        There is no `path_prefix`, because Ray Serve's `route_prefix` determines the API's path.
    """
    try:
        from ray import serve  # noqa: PLC0415 - an extra of Ray
    except ImportError as error:
        raise config_error(
            f"Ray Serve is not installed ({error}): pip install 'ray[serve]'"
        ) from None
    # Pass a URL on unchanged, because a replica may run on another machine, where the local
    # directory for that URL does not exist.
    location = str(data if is_url(data) else named_directory(data))
    hosts = list(allowed_hosts)
    origins = list(allowed_origins)
    limited = None if tokens is None else list(tokens)

    def build() -> ASGIApp:
        return create_app(
            connect(location, app=app),
            token=token,
            allowed_hosts=hosts,
            webhooks=webhooks,
            webhook_secret=webhook_secret,
            allowed_origins=origins,
            tokens=limited,
        )

    class Raytx:
        """A placeholder, which each replica replaces with the application from `build`."""

    options = {"max_ongoing_requests": ONGOING_REQUESTS_MAX, **(deployment or {})}
    return serve.deployment(**options)(serve.ingress(build)(Raytx)).bind()


class _Wait(NamedTuple):
    seconds: float
    # A function that finds the transaction in the log.
    find: Find
    # The flow's name, or empty if the request does not name one.
    flow: str = ""
    until_applied: bool = False
    # Whether to answer as soon as a flow falls asleep. A flow whose timer is due before the
    # request's wait ends is still awaited.
    until_asleep: bool = False


class HttpApi:
    def __init__(
        self, client: Client, access: HttpAccess, webhooks: Webhooks | None, path_prefix: str
    ) -> None:
        self._client = client
        self._access = access
        self._webhooks = webhooks
        self._waits: set[asyncio.Timeout] = set()
        self._ending = False
        self._next_warning_s = 0.0
        pages = ApiPages(client.deployment.app)
        self.app = Starlette(
            routes=[
                self._route("POST", "/v1/flows/{flow}/transactions", self._submit),
                self._route("POST", "/v1/flows/{flow}/starts", self._start),
                self._route("GET", "/v1/transactions", self._look_up),
                self._route("GET", "/v1/transactions/search", self._search),
                self._route("POST", "/v1/transactions/events/{event}", self._signal),
                self._route("POST", "/v1/transactions/{transaction}/events/{event}", self._signal),
                self._route("POST", "/v1/services/{service}/queries/{query}", self._query),
                self._route("POST", "/v1/snapshots", self._snapshot),
                self._route("GET", "/v1/changes", self._changes),
                self._route("POST", "/v1/transactions/cancel", self._cancel),
                self._route("GET", "/v1/transactions/{transaction}", self._look_up),
                self._route("POST", "/v1/transactions/{transaction}/cancel", self._cancel),
                self._route("POST", "/v1/transactions/{transaction}/redrive", self._redrive),
                Route("/", pages.start),
                self._docs_route("/docs", pages.page),
                self._docs_route("/openapi.json", pages.document),
                Mount("/static", StaticFiles(packages=[("raytx.console", "static")])),
            ],
            middleware=[*access.middleware(), *prefix_middleware(path_prefix)],
            exception_handlers={HTTPException: _no_such_address},
            lifespan=self._lifespan,
        )
        self.app.state.end_waits = self.end_waits
        self.app.state.follow_token = access.follow
        self.app.state.webhook_sockets = webhooks.sockets_max if webhooks else 0

    def end_waits(self) -> None:
        """Answer all requests that wait for an outcome, since the server is shutting down."""
        self._ending = True
        for wait in self._waits:
            if not wait.expired():
                wait.reschedule(0)

    @asynccontextmanager
    async def _lifespan(self, _: Starlette) -> AsyncIterator[None]:
        async with self._webhooks or nullcontext():
            yield

    def _route(self, method: str, path: str, endpoint: Endpoint) -> Route:
        async def answer(request: Request) -> Response:
            try:
                return await endpoint(request, self._access.check(request))
            except RaytxError as error:
                return answer_to(error)
            except ClientDisconnect:
                return Response()
            except Exception as error:  # noqa: BLE001 - the server would log secrets with it
                logging.getLogger("raytx").error(  # noqa: TRY400
                    "%s %s failed: %s", method, path, describe_failure(error)
                )
                return problem(
                    HTTPStatus.INTERNAL_SERVER_ERROR,
                    "",
                    "internal error in the API or the app: see the server's log; retry a submit "
                    "with the same key",
                )

        async def uncached(request: Request) -> Response:
            response = await answer(request)
            # The same address has another answer later. Caches may store even a 404 or a 410.
            response.raw_headers.append((b"cache-control", b"no-store"))
            return response

        return Route(path, uncached, methods=[method])

    def _docs_route(self, path: str, page: Callable[[Request], Awaitable[Response]]) -> Route:
        async def answer(request: Request) -> Response:
            try:
                may_read = self._access.may_read_docs(request)
            except RaytxError as error:
                return answer_to(error)
            if may_read:
                return await page(request)
            detail = "send Authorization: Bearer TOKEN, or enter the token as a browser's password"
            challenge = {"www-authenticate": 'Basic realm="The password is the token"'}
            return problem(
                HTTPStatus.UNAUTHORIZED, ErrorCode.UNAUTHORIZED, detail, headers=challenge
            )

        return Route(path, answer)

    async def _submit(self, request: Request, caller: Caller) -> Response:
        caller.require("submit", request.path_params["flow"])
        name = request.path_params["flow"]
        key = requests.key_of(request)
        wait_s = requests.wait_of(request, requests.WAIT_S)
        deadline_ms = requests.deadline_of(request)
        until_applied = requests.wants_applied(request)
        body = await requests.body_of(request)
        flow = self._client.deployment.app.flow_named(name)
        traceparent = self._traceparent_of(request)
        data = await requests.parsed(partial(_input_of, flow), body)
        at = requests.start_of(request)
        may_sleep = isinstance(flow, Flow) or at is not None

        async def submit(data: Any) -> Transaction:
            handle = self._client.submit(
                name, data, key=key, deadline_ms=deadline_ms, traceparent=traceparent, at=at
            )
            wait = _Wait(wait_s, _finder(flow, key, data), name, until_applied, may_sleep)
            return await self._outcome(handle, wait)

        async with self._key_errors(caller, key):
            found = await _in_either_spelling(submit, data)
        return _answer(request, found, _STATUS_OF.get(found.status, HTTPStatus.OK))

    async def _start(self, request: Request, caller: Caller) -> Response:
        caller.require("submit", request.path_params["flow"])
        name = request.path_params["flow"]
        key = requests.key_of(request)
        requests.refuse_parameters_except(request, "at")
        with blaming_the_code(applies=is_only_deployed(self._client.deployment, name)):
            flow = self._client.deployment.app.flow_named(name)
        data = await requests.parsed(partial(_input_of, flow), await requests.body_of(request))
        at = requests.start_of(request)
        trace = self._traceparent_of(request)
        async with self._key_errors(caller, key):
            transaction = await self._client.start(
                name, data, key=key, at=at, traceparent=trace, timeout_s=ANSWER_S_MAX
            )
        return _answer(request, Started(transaction=transaction, key=key), HTTPStatus.ACCEPTED)

    @asynccontextmanager
    async def _key_errors(self, caller: Caller, key: str) -> AsyncIterator[None]:
        """Blame the key's header, and describe its transaction only to a caller who may see it."""
        try:
            yield
        except DefiniteError as refusal:
            if refusal.code not in _ABOUT_THE_KEY:
                raise
            error = await self._as_seen_by(caller, {"key": key}, refusal)
            raise DefiniteError(error.code, error.message, field=KEY_HEADER) from None

    async def _look_up(self, request: Request, caller: Caller) -> Response:
        await self._require_for_transaction(request, caller, "look_up")
        identity = requests.identity_of(request)
        wait_s = requests.wait_of(request, 0)
        wait = _Wait(
            wait_s, partial(_find, identity), until_applied=requests.wants_applied(request)
        )
        found = await self._outcome(self._client.lookup(**identity), wait)
        return _answer(request, found, HTTPStatus.OK)

    async def _search(self, request: Request, caller: Caller) -> Response:
        caller.require_any("search")
        query = requests.search_of(request)
        caller.require("search", query.flow or "", "" if query.flow else "all flows: give ?flow=")
        found = await self._client.transactions(replace(query, limit=query.limit + 1))
        visible = [one for one in found[: query.limit] if caller.has("look_up", one.flow)]
        values = await self._read_log(partial(self._values_of, visible)) if visible else {}
        return _data_response(as_page(found, query.limit, values))

    def _values_of(self, listed: list[TransactionSummary], log: LogReader) -> dict[str, Any]:
        app = self._client.deployment.app
        styles = self._client.deployment.record.json_styles
        return {
            one.begun.transaction: json_forms.json_returned(app, one, styles)
            for one in log.with_values(listed)
            if one.decided
            and len(one.decided.flow.value if one.decided.flow else b"") <= LISTED_BYTES_MAX
        }

    async def _changes(self, request: Request, caller: Caller) -> Response:
        deployment = self._client.deployment
        return _data_response(await change_page(deployment, request, caller, lambda: self._ending))

    async def _cancel(self, request: Request, caller: Caller) -> Response:
        await self._require_for_transaction(request, caller, "cancel")
        identity = requests.identity_of(request)
        wait_s = requests.wait_of(request, requests.WAIT_S)
        handle = self._client.cancel(**identity)
        # The client keeps sending the cancel after this request has returned OPEN.
        found = await self._outcome(handle, _Wait(wait_s, partial(_find, identity)), gives_up=False)
        if not await self._may_look_up(caller, {"transaction": found.transaction}):
            found = without_content(found, identity.get("key"))
        return _answer(request, found, HTTPStatus.OK)

    async def _redrive(self, request: Request, caller: Caller) -> Response:
        who = operator_of(caller)
        await self._require_for_transaction(request, caller, "redrive")
        redriven = await redrive(self._client, request, who, ANSWER_S_MAX)
        return _answer(request, redriven, HTTPStatus.ACCEPTED)

    async def _signal(self, request: Request, caller: Caller) -> Response:
        caller.require("events", request.path_params["event"])
        event = request.path_params["event"]
        identity = requests.identity_of(request, requests.EVENT_PARAMETERS)
        item = requests.item_of(request)
        wait_ms = round(requests.wait_of(request, 0) * 1000)
        app = self._client.deployment.app
        body = await requests.document_of(request)
        try:
            models = json_forms.event_models(app, event, None)
            if len(models) > 1:
                models = json_forms.event_models(
                    app, event, await self._read_log(partial(_find, identity))
                )
            transaction = await self._client.signal(
                event,
                json_forms.exact_event(event, models, body),
                **identity,
                item=item,
                wait_ms=wait_ms,
                sender=caller.token.name if caller.token else SENDER,
                timeout_s=ANSWER_S_MAX,
            )
        except DefiniteError as refusal:
            error = await self._as_seen_by(caller, identity, refusal)
            if error.code == ErrorCode.UNKNOWN_SAGA:
                # The request is valid but the flow's version is not deployed, so a retry may
                # succeed.
                raise RequestError(
                    HTTPStatus.SERVICE_UNAVAILABLE, error.message, code=error.code
                ) from None
            raise error from None
        accepted = AcceptedEvent(transaction=transaction, event=event, item=item)
        return _answer(request, accepted, HTTPStatus.ACCEPTED)

    async def _query(self, request: Request, caller: Caller) -> Response:
        service = request.path_params["service"]
        name = request.path_params["query"]
        self._require_query(caller, service, name)
        app = self._client.deployment.app
        document = await requests.document_of(request)
        try:
            data = json_forms.exact_request(app, service, name, document)
            handle = self._client.query(service, name, data, timeout_s=ANSWER_S_MAX)
            await handle
        except DefiniteError as error:
            if error.is_missing:
                raise RequestError(HTTPStatus.NOT_FOUND, error.message, code=error.code) from None
            raise
        return _data_response(json_forms.json_answer(app, service, name, handle))

    async def _snapshot(self, request: Request, caller: Caller) -> Response:
        caller.require_any("queries")
        app = self._client.deployment.app
        given = requests.queries_of(await requests.document_of(request))
        for service, name, _ in given.values():
            self._require_query(caller, service, name)
        try:
            queries = json_forms.exact_requests(app, given)
            found = await self._client.snapshot(queries, timeout_s=ANSWER_S_MAX)
        except DefiniteError as error:
            if error.code != ErrorCode.INVALID_INPUT:
                raise
            status = HTTPStatus.UNPROCESSABLE_ENTITY
            raise RequestError(status, error.message, "queries", error.code) from None
        return _data_response(json_forms.json_snapshot(app, queries, found))

    def _require_query(self, caller: Caller, service: str, name: str) -> None:
        full_name = f"{service}.{name}"
        caller.require("queries", full_name)
        if caller.token is not None and full_name not in caller.token.queries:
            query = json_forms.query_of(self._client.deployment.app, service, name)
            if query is not None and query.may_be_helper:
                why = "`*` covers only queries with one parameter, so list this one by name"
                raise caller.forbidden("queries", f"{full_name!r}: {why}")

    async def _require_for_transaction(
        self, request: Request, caller: Caller, right: Right
    ) -> None:
        """Refuse a caller who lacks a right for the flow of the request's transaction."""
        if caller.has_all(right):
            return
        caller.require_any(right)
        stored = await self._read_log(partial(_find, requests.identity_of(request)))
        if stored is None:
            # Do not ask a shard, because a transaction of any flow may take the key meanwhile.
            problem = "no transaction has this id or key"
            if right == "cancel":
                problem += ", and only a token that may cancel all flows can cancel an unused key"
            raise DefiniteError(ErrorCode.UNKNOWN, problem)
        # A key that was cancelled before it was submitted has no flow and no content.
        if stored.begun.flow:
            caller.require(right, stored.begun.flow, "a transaction of this flow")

    async def _may_look_up(self, caller: Caller, identity: Mapping[str, str]) -> bool:
        if caller.has_all("look_up") or not caller.has_any("look_up"):
            return caller.has_all("look_up")
        try:
            stored = await self._read_log(partial(_find, identity))
        except IndefiniteError:
            # The request has been answered, so a log that cannot be read must not make it fail.
            return False
        return stored is not None and caller.has("look_up", stored.begun.flow)

    async def _as_seen_by(
        self, caller: Caller, identity: Mapping[str, str], error: DefiniteError
    ) -> DefiniteError:
        if error.code not in _DESCRIBE_TRANSACTION or await self._may_look_up(caller, identity):
            return error
        return without_details(error)

    async def _outcome(self, handle: Handle, wait: _Wait, *, gives_up: bool = True) -> Transaction:
        """Wait for the outcome. If the wait times out, return OPEN once the transaction is durable.

        If `gives_up` is true, the client stops resending the request when this method returns.
        Definite errors come only from the handle. If the deployment or its log does not answer, the
        error is E_UNREACHABLE.
        """
        until_s = time.monotonic() + wait.seconds
        try:
            while time.monotonic() < until_s + ANSWER_S_MAX:
                with suppress(TimeoutError):
                    found = await self._progress(handle, wait, until_s)
                    return await self._document(found, handle.key, wait.flow)
                if handle.last_wait is not None:
                    # The handle's polls are up to 5 s apart, so the flow may have moved on since
                    # the last one.
                    with suppress(TimeoutError):
                        asleep = await self._within(handle.waiting(), RECHECK_S)
                        return await self._document(asleep or await handle, handle.key, wait.flow)
                # Ignore a failure to read the log, because the handle may still get the outcome.
                with suppress(IndefiniteError):
                    stored = await self._read_log(wait.find)
                    if stored is not None and stored.decided is None:
                        return self._open_document(stored)
        finally:
            if gives_up:
                self._give_up(handle)
        raise unreachable_error(
            "the deployment does not answer: the request may or may not have been executed"
        )

    async def _progress(self, handle: Handle, wait: _Wait, until_s: float) -> Outcome | Waiting:
        """Return the outcome, or the flow's wait if the request should not outlast the wait.

        Raises TimeoutError if neither is available in time.
        """

        def left_s() -> float:
            return max(until_s - time.monotonic(), POLL_S)

        if wait.until_asleep:
            asleep: Waiting | None = await self._within(handle.waiting(), left_s())
            if asleep and (asleep.event or asleep.until.timestamp() > time.time() + left_s()):
                return asleep
        outcome: Outcome = await self._within(handle, left_s())
        if wait.until_applied and not outcome.applied:
            with suppress(TimeoutError, IndefiniteError):
                outcome = await self._within(handle.applied(), left_s())
        return outcome

    def _give_up(self, handle: Handle) -> None:
        # Check `last_wait` first, because calling `done` on the handle of a sleeping flow would
        # start a poll.
        if handle.last_wait is not None or not handle.done():
            self._client.abandon(handle)

    def _open_document(self, stored: StoredTransaction) -> Transaction:
        """Return the document of a durable transaction that continues after this request."""
        begun = stored.begun
        wait = waiting_in(stored)
        if wait is None:
            return Transaction(transaction=begun.transaction, status=OPEN, key=begun.key)
        app = self._client.deployment.app
        styles = self._client.deployment.record.json_styles
        return as_document(wait, begun.key, app, begun.flow, stored, styles=styles)

    async def _document(self, found: Outcome | Waiting, key: str, flow: str) -> Transaction:
        app = self._client.deployment.app
        stored = None
        styles = self._client.deployment.record.json_styles
        if json_forms.needs_log(app, flow, found, styles):
            stored = await self._read_log(partial(_find, {"transaction": found.transaction}))
        return as_document(found, key, app, flow, stored, styles=styles)

    async def _within(self, handle: Awaitable[Any], limit_s: float) -> Any:
        async with asyncio.timeout(POLL_S if self._ending else limit_s) as wait:
            self._waits.add(wait)
            try:
                return await handle
            finally:
                self._waits.discard(wait)

    async def _read_log[T](self, find: Callable[[LogReader], T]) -> T:
        """Read the log.

        A failed read says nothing about the transaction, so its error is never definite.
        """

        def read() -> T:
            with open_log(self._client.deployment.place) as log:
                return find(log)

        try:
            return await asyncio.to_thread(read)
        except Exception as error:  # noqa: BLE001 - of the store, of its driver, or of the system
            if (now_s := time.monotonic()) >= self._next_warning_s:
                self._next_warning_s = now_s + ANSWER_S_MAX
                logging.getLogger("raytx").warning("the log cannot be read: %s", redact(str(error)))
            raise unreachable_error("the transaction log cannot be read now: retry later") from None

    def _traceparent_of(self, request: Request) -> str | None:
        given = request.headers.get("traceparent")
        if not given or not self._client.deployment.settings.tracing:
            return None
        return given if trace_context.parse(given) is not None else None


def _answer(
    request: Request, found: Transaction | AcceptedEvent | Started | Redriven, status: int
) -> Response:
    location = f"{request.scope.get('root_path', '')}/v1/transactions/{found.transaction}"
    return Response(encode(found), status, {"location": location}, "application/json")


def _data_response(document: Any) -> Response:
    return Response(encode(document), media_type="application/json")


def _input_of(flow: Definition, body: bytes) -> Any:
    document = requests.json_of(body)
    try:
        return fresh_context().run(exact_input, flow.input, document)
    except ValidationError as error:
        raise misfit(flow.name, error) from None
    except TypeError as error:
        # One of the app's validators raised this error. Report it as invalid input, as
        # `Saga.encode_input` does.
        raise invalid_input(f"{flow.name}: TypeError: {error}") from None


async def _in_either_spelling(
    submit: Callable[[Any], Awaitable[Transaction]], data: Any
) -> Transaction:
    """Submit the data, or its shortened numbers if an earlier release bound the key to those."""
    try:
        return await submit(data)
    except DefiniteError as error:
        if error.code != ErrorCode.KEY_CONFLICT:
            raise
        short = with_shortest_numbers(data)
        if not short:
            raise
        return await submit(short)


def _finder(flow: Definition, key: str, data: Any) -> Find:
    def find(log: LogReader) -> StoredTransaction | None:
        stored = log.by_key(key)
        if stored is None:
            return None
        # Ignore a transaction that has the same key but a different input, because this request is
        # then about to be refused.
        payload = flow.encode_input(data)
        begun = stored.begun
        is_same = input_fingerprint(flow.name, payload) == begun.fingerprint or (
            begun.flow == flow.name and is_same_value(codec_of(flow.input), payload, begun.input)
        )
        return stored if is_same else None

    return find


def _find(identity: Mapping[str, str], log: LogReader) -> StoredTransaction | None:
    if "transaction" in identity:
        return log.stored(identity["transaction"])
    return log.by_key(identity["key"])


async def _no_such_address(_request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    detail = "the HTTP API has no route for this path and method: see /docs"
    return problem(error.status_code, "", detail, headers=error.headers)


def operator_of(caller: Caller) -> str:
    """Return the token's name. A caller without one has every other right, but not this one."""
    if caller.token is None:
        problem = "a redrive needs a named token with the right `redrive`"
        raise RequestError(HTTPStatus.FORBIDDEN, problem, "Authorization", ErrorCode.FORBIDDEN)
    return caller.token.name


async def redrive(client: Client, request: Request, who: str, timeout_s: float) -> Redriven:
    reason, include = requests.redrive_of(request)
    # An operator may also give a key, but the caller's right was checked for an id.
    transaction = request.path_params["transaction"]
    if not is_id(transaction):
        raise invalid_input("transaction: must be an id of 32 hexadecimal digits", "transaction")
    (result,) = await asyncio.to_thread(
        Operator(client, timeout_s).redrive, [transaction], who=who, reason=reason, include=include
    )
    if result.done is ActionStatus.DONE:
        return Redriven(transaction=result.redriven_as, redrive_of=result.transaction)
    if result.done is ActionStatus.UNKNOWN:
        raise IndefiniteError(ErrorCode.UNREACHABLE, f"{result.message}: it is safe to repeat")
    if result.code == ErrorCode.UNKNOWN:
        raise DefiniteError(result.code, result.message)
    status = HTTPStatus.SERVICE_UNAVAILABLE if result.code in _PASSING else HTTPStatus.CONFLICT
    raise RequestError(status, result.message, code=result.code)
