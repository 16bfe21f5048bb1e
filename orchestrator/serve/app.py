"""The HTTP API as an ASGI application: submit, look up, wait for and cancel transactions."""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from pydantic import ValidationError
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect
from starlette.responses import Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from raytx.orchestrator.core import trace_context
from raytx.orchestrator.core.admission import newest
from raytx.orchestrator.core.ids import fingerprint_of
from raytx.orchestrator.errors import DefiniteError, ErrorCode, IndefiniteError, RaytxError
from raytx.orchestrator.serve.access import HttpAccess
from raytx.orchestrator.serve.documents import COMMITTED, OPEN, Transaction, as_document, encode
from raytx.orchestrator.serve.openapi import ApiPages
from raytx.orchestrator.serve.problems import KEY_HEADER, answer_to, problem
from raytx.orchestrator.serve.requests import WAIT_S, deadline_of, json_of, key_of, wait_of
from raytx.orchestrator.serve.webhooks import Webhooks
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.user_code import describe_failure
from raytx.orchestrator.values.codec import input_reader

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping

    from starlette.requests import Request

    from raytx.orchestrator.client.client import Client
    from raytx.orchestrator.client.handle import Handle
    from raytx.orchestrator.core.records import StoredTransaction

    Endpoint = Callable[[Request], Awaitable[Response]]
    Find = Callable[[LogReader], StoredTransaction | None]

# How often the log is read for a transaction that has no outcome yet
POLL_S: Final = 0.02
# How long a request waits for the deployment, in addition to its own wait
ANSWER_S_MAX: Final = 10.0
_STATUS_OF: Final = {OPEN: HTTPStatus.ACCEPTED, COMMITTED: HTTPStatus.CREATED}


def create_app(
    client: Client,
    *,
    token: str | None = None,
    allowed_hosts: Iterable[str] = (),
    webhooks: Mapping[str, str] | None = None,
    webhook_secret: str = "",
) -> Starlette:
    """Make the HTTP API of a deployment, as an ASGI application to run or to mount.

    Args:
        client: of the deployment; the caller closes it.
        token: the bearer token that every request must have, at least 32 characters. Without one,
            only requests that name a loopback address are answered, or one of `allowed_hosts`. That
            keeps out web sites; where other machines reach the server, give a token.
        allowed_hosts: other host names that need no token; "*" = any.
        webhooks: the URL that gets the outcomes, by the saga's name; "*" = of all other sagas. They
            are sent while the application's lifespan runs.
        webhook_secret: signs them: `whsec_` and at least 24 random bytes in base64.

    Raises:
        DefiniteError: E_CONFIG: token, URL or secret cannot be used.
    """
    return HttpApi(
        client,
        HttpAccess(token, allowed_hosts),
        Webhooks(client, webhooks, webhook_secret) if webhooks else None,
    ).app


class HttpApi:
    """The endpoints.

    Attributes:
        app: the ASGI application.
    """

    def __init__(self, client: Client, access: HttpAccess, webhooks: Webhooks | None) -> None:
        self._client, self._access, self._webhooks = client, access, webhooks
        self._waits: set[asyncio.Timeout] = set()
        self._ending = False
        pages = ApiPages(newest(client.deployment.app.sagas))
        self.app = Starlette(
            routes=[
                self._route("POST", "/v1/sagas/{saga}/transactions", self._submit),
                self._route("GET", "/v1/transactions", self._look_up),
                self._route("POST", "/v1/transactions/cancel", self._cancel),
                self._route("GET", "/v1/transactions/{transaction}", self._look_up),
                self._route("POST", "/v1/transactions/{transaction}/cancel", self._cancel),
                Route("/", pages.start),
                Route("/docs", pages.page),
                Route("/openapi.json", pages.document),
                Mount("/static", StaticFiles(packages=[("raytx.orchestrator.console", "static")])),
            ],
            exception_handlers={HTTPException: _no_such_address},
            lifespan=self._lifespan,
        )
        self.app.state.end_waits = self.end_waits

    def end_waits(self) -> None:
        """Answer all requests that wait for an outcome, since the server is about to end."""
        self._ending = True
        for wait in self._waits:
            if not wait.expired():
                wait.reschedule(0)

    @asynccontextmanager
    async def _lifespan(self, _: Starlette) -> AsyncIterator[None]:
        if self._webhooks is None:
            yield
            return
        async with self._webhooks:
            yield

    def _route(self, method: str, path: str, endpoint: Endpoint) -> Route:
        async def answer(request: Request) -> Response:
            try:
                self._access.check(request)
                return await endpoint(request)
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
                    "a bug in the HTTP API or in the app: the server's log has it; repeat a submit "
                    "with the same key",
                )

        return Route(path, answer, methods=[method])

    async def _submit(self, request: Request) -> Response:
        name, key = request.path_params["saga"], key_of(request)
        wait_s, deadline_ms = wait_of(request, WAIT_S), deadline_of(request)
        data = await json_of(request)
        try:
            handle = self._client.submit(
                name,
                data,
                key=key,
                deadline_ms=deadline_ms,
                traceparent=self._traceparent_of(request),
            )
        except DefiniteError as error:
            return answer_to(error, self._wrong_field(error, name, data))

        def find(log: LogReader) -> StoredTransaction | None:
            stored = log.by_key(key)
            if stored is None:
                return None
            # Another input under this key is about to be refused
            payload = self._client.deployment.app.saga(name).encode_input(data)
            is_same = stored.begun.fingerprint == fingerprint_of(name, payload)
            return stored if is_same else None

        found = await self._outcome(handle, wait_s, find)
        return self._answer(request, found, _STATUS_OF.get(found.status, HTTPStatus.OK))

    async def _look_up(self, request: Request) -> Response:
        identity = _identity_of(request)
        handle = self._client.lookup(**identity)
        found = await self._outcome(handle, wait_of(request, 0), partial(_find, identity))
        return self._answer(request, found, HTTPStatus.OK)

    async def _cancel(self, request: Request) -> Response:
        identity = _identity_of(request)
        wait_s = wait_of(request, WAIT_S)
        handle = self._client.cancel(**identity)
        # Not given up where it is still open: the client goes on asking for the end
        found = await self._outcome(handle, wait_s, partial(_find, identity), gives_up=False)
        return self._answer(request, found, HTTPStatus.OK)

    async def _outcome(
        self, handle: Handle, wait_s: float, find: Find, *, gives_up: bool = True
    ) -> Transaction:
        """Wait for the outcome; the transaction is OPEN if it has begun and there is none in time.

        Args:
            handle: of the request to the deployment.
            wait_s: how long to wait for it.
            find: finds the transaction in the log.
            gives_up: whether that request ends with the wait.

        Raises:
            DefiniteError: what the handle raises.
            IndefiniteError: E_UNREACHABLE: the deployment does not answer.
        """
        until_s = time.monotonic() + wait_s + ANSWER_S_MAX
        try:
            while time.monotonic() < until_s:
                with suppress(TimeoutError):
                    return as_document(await self._within(handle, wait_s or POLL_S))
                wait_s = 0
                stored = await asyncio.to_thread(self._read_log, find)
                if stored is not None and stored.decided is None:
                    # It is durable, and goes on without this request
                    begun = stored.begun
                    return Transaction(transaction=begun.transaction, status=OPEN, key=begun.key)
        finally:
            if gives_up and not handle.done():
                self._client.abandon(handle)
        raise IndefiniteError(
            ErrorCode.UNREACHABLE,
            "the deployment does not answer: the request may have been carried out, or not",
        )

    async def _within(self, handle: Handle, limit_s: float) -> Any:
        async with asyncio.timeout(POLL_S if self._ending else limit_s) as wait:
            self._waits.add(wait)
            try:
                return await handle
            finally:
                self._waits.discard(wait)

    def _read_log(self, find: Find) -> StoredTransaction | None:
        with closing(LogReader(self._client.deployment.place.read_log())) as log:
            return find(log)

    def _answer(self, request: Request, found: Transaction, status: int) -> Response:
        location = f"{request.scope.get('root_path', '')}/v1/transactions/{found.transaction}"
        return Response(encode(found), status, {"location": location}, "application/json")

    def _traceparent_of(self, request: Request) -> str | None:
        given = request.headers.get("traceparent")
        if not given or not self._client.deployment.settings.tracing:
            return None
        return given if trace_context.parse(given) is not None else None

    def _wrong_field(self, error: DefiniteError, saga: str, data: Any) -> str | None:
        """Which part of a refused submit is wrong; None if the message begins with it."""
        if error.code == ErrorCode.INVALID_KEY:
            return KEY_HEADER
        if error.code != ErrorCode.INVALID_INPUT or not error.message.startswith(f"{saga}: "):
            return None
        try:
            input_reader(self._client.deployment.app.saga(saga).input)(data)
        except ValidationError as wrong:
            return ".".join(map(str, wrong.errors(include_url=False)[0]["loc"]))
        except Exception:  # noqa: BLE001 - a user's validator may raise anything
            return ""
        return ""


def _find(identity: Mapping[str, str], log: LogReader) -> StoredTransaction | None:
    if "transaction" in identity:
        return log.stored(identity["transaction"])
    return log.by_key(identity["key"])


def _identity_of(request: Request) -> dict[str, str]:
    """What the request names: an id in the path, or the parameter `key`."""
    if "transaction" in request.path_params:
        return {"transaction": request.path_params["transaction"]}
    if "key" not in request.query_params:
        raise DefiniteError(
            ErrorCode.INVALID_KEY, "key: name the transaction with this parameter, ?key=..."
        )
    return {"key": request.query_params["key"]}


async def _no_such_address(_: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    return problem(
        error.status_code,
        "",
        "the HTTP API does not have this address, or not with this method: see /docs",
        headers=error.headers,
    )
