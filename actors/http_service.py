"""`HttpService`: a remote service, written in any language, that raytx calls over HTTP.

docs/how-to/http-service.md describes the requests and the answers.

A model is sent in its JSON form, with its fields' aliases as names. A response that cannot be read,
such as JSON with a repeated member or with a number that cannot be kept exactly, leaves the
request's effect unknown, so the request is retried. So is a request that gets a redirect. The
reason appears in the log event `ask_failed`, and in the outcome's message if the transaction aborts
because of it.
"""

from __future__ import annotations

import json
import math
import os
import re
import time
from collections.abc import Iterable, Mapping
from datetime import timedelta
from functools import partial
from http import HTTPStatus
from http.client import responses
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel, RootModel, ValidationError

from raytx.actors.runtime.handlers.binding import NAME, call_ms_max_of
from raytx.actors.runtime.handlers.call import Call
from raytx.actors.runtime.handlers.operation import NotYet, Operation, Refused
from raytx.actors.runtime.providers.not_sent import NotSent
from raytx.actors.runtime.providers.rate_limits import RateLimit
from raytx.actors.service import Service
from raytx.errors import DefiniteError, ErrorCode, config_error
from raytx.extras import install_extra
from raytx.rpc.http_connections import (
    Connections,
    HttpAnswer,
    NoConnectionError,
    Signer,
    UnknownEffectError,
    configured_proxy,
    is_http_url,
)
from raytx.values.boxes import boxed, model_for
from raytx.values.codec import codec_of, describe, field_name, parts_of
from raytx.values.json_documents import json_form, read_model

if TYPE_CHECKING:
    import httpx2


# The models of a request and of its result.
_Models = tuple[type[BaseModel], type[BaseModel]]


class JsonObject(RootModel[dict[str, Any]]):
    """A request or result without a model."""


class HttpService(Service):
    """A remote service, written in any language; each message is a POST to its URL.

    If `transport` is given, the proxy in the environment variable RAYTX_PROXY is not used.

    A signed request has the headers `webhook-timestamp`, `webhook-signature` and `webhook-id`,
    which equals its `Idempotency-Key`. Without a secret, the server cannot tell raytx's requests
    from anybody else's, so make sure that only raytx can reach it.

    Args:
        name: the service's name.
        url: an http or https URL. If it contains a user and password, they are sent as Basic
            authentication.
        operations: the operations that the service prepares, commits and rolls back. Map each
            operation's name to its (request, result) models. If you give only a list of names,
            requests and results are plain JSON objects.
        after_commit: the operations that are never undone, in the same form as `operations`. A
            flow awaits them, or has them performed after its commit.
        secret: the key that signs the requests: `whsec_` followed by at least 24 random bytes in
            base64. The default is the environment variable RAYTX_NAME_SECRET, where NAME is the
            service's name in capitals. If neither is set, requests are not signed. Separate two
            keys by a space while you rotate them.
        call_ms_max: how long a request may take; 60,000 by default. The remote service must make
            sure that a request has no effect after this time.
        keys_kept_ms: how long the service remembers an idempotency key, in ms or as a `timedelta`;
            30 minutes by default.
        transport: a transport for the HTTP library httpx2, such as a fake for tests or one with a
            client certificate. A request that cannot connect counts as `NotSent`, unless this is a
            class of your own, which may have retried. That class can raise `NotSent` itself.
        rate_limit: how many requests the service accepts, as in `RateLimit(calls_per_s=20)`.

    Raises:
        DefiniteError: E_SERVICE_DEFINITION, naming the invalid argument; E_CONFIG if the secret or
            the proxy is invalid, or httpx2 is not installed.
    """

    def __init__(
        self,
        name: str,
        url: str,
        *,
        operations: Iterable[str] | Mapping[str, tuple[Any, Any]] = (),
        after_commit: Iterable[str] | Mapping[str, tuple[Any, Any]] = (),
        secret: str | None = None,
        call_ms_max: int | None = None,
        keys_kept_ms: float | timedelta | None = None,
        transport: httpx2.AsyncBaseTransport | None = None,
        rate_limit: RateLimit | None = None,
    ) -> None:
        self.name = name
        if not isinstance(rate_limit, RateLimit | None):
            raise _argument_error(name, "rate_limit", "must be like RateLimit(calls_per_s=20)")
        if call_ms_max is not None:
            self.call_ms_max = call_ms_max
        if keys_kept_ms is not None:
            self.keys_kept_ms = keys_kept_ms
        super().__init__()
        if find_spec("httpx2") is None:
            raise config_error(f"service {name!r} needs httpx2: {install_extra('http')}")
        if not (isinstance(url, str) and re.fullmatch(r"[!-~]+", url) and is_http_url(url)):
            raise _argument_error(name, "url", "must begin with https:// or http:// and a host")
        configured_proxy()
        variable = f"RAYTX_{name.upper()}_SECRET"
        participant = _Participant(
            signer=_signer(name, secret or os.environ.get(variable, "")),
            variable=variable,
            connections=Connections(url, call_ms_max_of(self) / 1_000, transport),
        )
        prepared = _models(name, operations)
        performed = _models(name, after_commit)
        if both := prepared.keys() & performed.keys():
            raise _argument_error(
                name,
                "operations",
                f"and `after_commit` both contain {min(both)!r}: list it in only one of them",
            )
        if not prepared and not performed:
            raise _argument_error(name, "operations", "must name at least one operation")
        if rate_limit is not None:
            self.rate_limit = rate_limit
        # Only the bound operations refer to the participant. If the participant were stored in an
        # attribute, this service would appear to keep data outside its state.
        self._bound = {
            **self._bound,
            **{
                operation: _declared(participant, operation, models, self, prepares=prepares)
                for prepares, found in ((True, prepared), (False, performed))
                for operation, models in found.items()
            },
        }


class _Participant:
    """Sends a service's messages and parses the answers.

    `variable` is the name by which error messages refer to the secret.
    """

    def __init__(self, *, signer: Signer | None, variable: str, connections: Connections) -> None:
        self._signer = signer
        self._variable = variable
        self._connections = connections

    async def run(
        self, message: str, result: type[BaseModel], call: Call, request: BaseModel
    ) -> BaseModel | Refused | NotYet:
        """Prepare or perform an operation."""
        try:
            body = _encode(message, call, request=request)
        except ValueError as error:
            # A request that cannot be encoded was never sent, so the step can be refused.
            return Refused(
                ErrorCode.INVALID_INPUT,
                f"{message}: the request cannot be encoded as JSON: {error}",
            )
        answer = await self._post(message, call, body)
        if answer.status == HTTPStatus.ACCEPTED:
            return NotYet(f"{self._connections.origin} has not decided yet", answer.retry_after_ms)
        found = self._verdict(message, call, answer)
        if not isinstance(found, dict):
            return found
        content = found.get("result")
        try:
            # A missing result is None if the type allows that, and otherwise an empty object.
            if content is None and boxed(result, None) is None:
                content = {}
            read = read_model(result, content)
            if message.endswith(".prepare"):
                # Check that the result can be encoded, because the commit or rollback must send the
                # result back to the service.
                _encode(message, call, result=read)
        except ValidationError as error:
            raise self._error(message, f"its result is invalid: {describe(error)}") from None
        except ValueError as error:
            raise self._error(message, f"its result is invalid: {error}") from None
        return read

    async def commit(
        self, message: str, call: Call, request: BaseModel, result: BaseModel
    ) -> Refused | None:
        found = await self._finish(message, call, request, result)
        return found if isinstance(found, Refused) else None

    async def roll_back(
        self, message: str, call: Call, request: BaseModel, result: BaseModel | None
    ) -> None:
        found = await self._finish(message, call, request, result)
        if isinstance(found, Refused):
            problem = (
                f"the service refused, but a rollback must never be refused: {found.code} "
                f"{found.message}"
            )
            raise self._error(message, problem.rstrip())

    async def _finish(
        self, message: str, call: Call, request: BaseModel, result: BaseModel | None
    ) -> dict[str, Any] | Refused:
        try:
            body = _encode(message, call, request=request, result=result)
        except ValueError as error:
            # The service may hold something from a prepare with an earlier form of the model.
            problem = (
                f"the message cannot be encoded as JSON: {error}; fix the model, or resolve the "
                "step"
            )
            raise self._error(message, problem) from None
        answer = await self._post(message, call, body)
        if answer.status == HTTPStatus.ACCEPTED:
            raise self._error(message, "not done yet", answer)
        return self._verdict(message, call, answer)

    def _verdict(self, message: str, call: Call, answer: HttpAnswer) -> dict[str, Any] | Refused:
        """Return the body of a successful answer, or the service's refusal."""
        if answer.status not in (HTTPStatus.OK, HTTPStatus.CONFLICT):
            raise self._error(message, self._describe(answer.status), answer)
        found = self._read(message, call, answer)
        if answer.status == HTTPStatus.OK:
            return found
        code = found.get("code")
        text = found.get("message") or ""
        try:
            if isinstance(code, str) and isinstance(text, str):
                return Refused(code, text)
        except ValueError:
            pass
        raise self._error(
            message, "answered 409 without a valid code (one word of at most 64 characters)"
        )

    def _read(self, message: str, call: Call, answer: HttpAnswer) -> dict[str, Any]:
        """Parse an answer, and check that the answer carries the key of this step."""
        try:
            found = answer.json_object()
        except ValueError as error:
            raise self._error(message, f"answered {answer.status} {error}") from None
        if found.get("key") != call.reference:
            problem = "for another step" if "key" in found else "without the step's key"
            raise self._error(message, f"answered {answer.status} {problem}")
        return found

    async def _post(self, message: str, call: Call, body: bytes) -> HttpAnswer:
        headers = {
            "Accept": "application/json",
            "Content-Type": "application/json",
            "Idempotency-Key": call.idempotency_key,
            "Raytx-Attempt": str(call.attempt),
        }
        if self._signer is not None:
            headers |= self._signer.headers(call.idempotency_key, int(time.time()), body)
        try:
            return await self._connections.send(headers, body, name=message)
        except NoConnectionError as error:
            raise NotSent from error

    def _describe(self, status: int) -> str:
        """Describe an unexpected HTTP status."""
        answered = f"answered {status} {responses.get(status, '')}".rstrip()
        if HTTPStatus.MULTIPLE_CHOICES <= status < HTTPStatus.BAD_REQUEST:
            return (
                f"{answered}: redirects are not followed, so configure the service with the final "
                "URL"
            )
        if status not in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            return answered
        if self._signer is not None:
            return (
                f"{answered}: check that both sides have the same secret ({self._variable}) and "
                "that the clocks of both sides agree"
            )
        return f"{answered}: the requests are not signed: set {self._variable}"

    def _error(
        self, message: str, problem: str, answer: HttpAnswer | None = None
    ) -> UnknownEffectError:
        return UnknownEffectError(f"{message} at {self._connections.origin}: {problem}", answer)


def _declared(
    participant: _Participant, name: str, models: _Models, service: Service, *, prepares: bool
) -> Operation:
    message = f"{name}.{'prepare' if prepares else 'perform'}"
    request, result = models
    return Operation(
        name=name,
        prepares=prepares,
        request_codec=codec_of(request),
        result=result,
        run=partial(participant.run, message, result),
        commit=partial(participant.commit, f"{name}.commit") if prepares else None,
        rollback=partial(participant.roll_back, f"{name}.rollback") if prepares else None,
        is_async=True,
        call_ms_max=call_ms_max_of(service),
        # The protocol has a server undo each step once, whichever `Idempotency-Key` it gets.
        repeatable=frozenset({"rollback"}),
    )


def _models(service: str, declared: Iterable[str] | Mapping[str, _Models]) -> dict[str, _Models]:
    """Validate the declared operations; those without models exchange plain JSON objects."""
    if isinstance(declared, str):
        raise _argument_error(
            service, "operations", f"must be a list of names: write [{declared!r}]"
        )
    found = {}
    for name in declared:
        if not isinstance(name, str) or not NAME.fullmatch(name):
            raise _argument_error(
                service,
                "operations",
                f"contains the invalid name {name!r}: use at most 64 lower-case letters, digits "
                "and _",
            )
        models = declared[name] if isinstance(declared, Mapping) else (JsonObject, JsonObject)
        try:
            request, result = map(model_for, models)
        except TypeError, ValueError:
            problem = f"must have two types that pydantic validates for {name!r}: (request, result)"
            raise _argument_error(service, "operations", problem) from None
        found[name] = request, result
    return found


def _signer(service: str, secret: str) -> Signer | None:
    try:
        return Signer(secret) if secret else None
    except DefiniteError as error:
        raise DefiniteError(error.code, f"HttpService {service!r}: {error.message}") from None


def _encode(message: str, call: Call, **models: BaseModel | None) -> bytes:
    """Encode a message, producing the same bytes on every attempt.

    Raises:
        ValueError: the message cannot be represented as JSON.
    """
    content = {name: _to_json(model) for name, model in models.items()}
    return json.dumps(
        {"type": message, "key": call.reference, **content},
        ensure_ascii=False,
        allow_nan=False,
        separators=(",", ":"),
    ).encode()


def _to_json(model: BaseModel | None) -> Any:
    if model is None:
        return None
    if "ser_json_inf_nan" not in model.model_config:
        # Reject NaN and infinity, which pydantic would silently write as null.
        for path, part in parts_of(model.model_dump()):
            if isinstance(part, float) and not math.isfinite(part):
                raise ValueError(f"{field_name(path)}: {part} is not a JSON number")
    return json_form(model, reveal_secrets=True)


def _argument_error(service: str, argument: str, problem: str) -> DefiniteError:
    return DefiniteError(
        ErrorCode.SERVICE_DEFINITION, f"HttpService {service!r}: `{argument}` {problem}"
    )
