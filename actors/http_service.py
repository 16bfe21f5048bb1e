"""`HttpService`: a service that runs elsewhere, in any language, and gets its messages over HTTP.

docs/http.md describes the requests and the answers.
"""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Iterable, Mapping
from functools import partial
from http import HTTPStatus
from http.client import responses
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlsplit

from pydantic import BaseModel, RootModel, ValidationError
from pydantic_core import from_json, to_jsonable_python

from raytx.actors.runtime.operation import NAME, Call, NotYet, Operation, Refused, call_ms_max_of
from raytx.actors.service import Service
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.limits import RESULT_BYTES_MAX
from raytx.orchestrator.rpc.http_connections import Connections, HttpAnswer, UnknownEffectError
from raytx.orchestrator.rpc.signed_messages import Signer
from raytx.orchestrator.values.codec import describe, input_reader
from raytx.orchestrator.values.secret_fields import Secret

if TYPE_CHECKING:
    import httpx2

# A `Retry-After`; it may also be a date, which clocks that differ make useless
_SECONDS = re.compile(r"[0-9]{1,9}")


class JsonObject(RootModel[dict[str, Any]]):
    """A request or result without a model."""


class HttpService(Service):
    """A service that runs elsewhere, in any language; each message is a POST to its URL.

    Args:
        name: the service's name.
        url: http or https, without user and password.
        operations: what it prepares, commits and rolls back. Either names, whose requests and
            results are JSON objects, or by name the pydantic models (request, result).
        after_commit: likewise what it performs after the commit.
        secret: signs the requests: `whsec_` and the base64 of at least 24 random bytes. By default
            it is in the environment variable RAYTX_NAME_SECRET, with the service's name in
            capitals; if that is not set, requests are not signed.
        call_ms_max: how long a request may take, in ms; by default that of every service. It has
            its effect within this time, or never.
        transport: of httpx2, a stand-in for tests, or one with a proxy or client certificate.

    Raises:
        DefiniteError: E_SERVICE_DEFINITION, naming the argument that is wrong; E_CONFIG where
            the secret is none or httpx2 is not installed.
    """

    def __init__(
        self,
        name: str,
        url: str,
        *,
        operations: Iterable[str] | Mapping[str, tuple[type[BaseModel], type[BaseModel]]] = (),
        after_commit: Iterable[str] | Mapping[str, tuple[type[BaseModel], type[BaseModel]]] = (),
        secret: str | None = None,
        call_ms_max: int | None = None,
        transport: httpx2.AsyncBaseTransport | None = None,
    ) -> None:
        self.name = name
        if call_ms_max is not None:
            self.call_ms_max = call_ms_max
        super().__init__()
        if find_spec("httpx2") is None:
            raise DefiniteError(
                ErrorCode.CONFIG, f"service {name!r} needs httpx2: pip install 'raytx[http]'"
            )
        _check_url(name, url)
        variable = f"RAYTX_{name.upper()}_SECRET"
        limit_ms = call_ms_max_of(self)
        participant = _Participant(
            url,
            signer=_signer(name, secret or os.environ.get(variable, "")),
            variable=variable,
            connections=Connections(url, limit_ms / 1_000, transport),
        )
        prepared, performed = _models(name, operations), _models(name, after_commit)
        if both := prepared.keys() & performed.keys():
            raise _wrong(name, "operations", f"has {min(both)!r}, which after_commit has too")
        if not prepared and not performed:
            raise _wrong(name, "operations", "must name at least one")
        # Not an attribute of its own: what a service keeps outside its state is a mistake elsewhere
        self._bound = {
            **self._bound,
            **{
                operation: _declared(participant, operation, models, limit_ms, prepares=prepares)
                for prepares, found in ((True, prepared), (False, performed))
                for operation, models in found.items()
            },
        }


class _Models(NamedTuple):
    """The models of an operation."""

    request: type[BaseModel]
    result: type[BaseModel]


class _Participant:
    """Sends the messages of a service, and reads the answers.

    Args:
        url: where they go.
        signer: None if they are not signed.
        variable: the environment variable of the secret, for messages.
        connections: to the URL.
    """

    def __init__(
        self, url: str, *, signer: Signer | None, variable: str, connections: Connections
    ) -> None:
        self._signer, self._variable, self._connections = signer, variable, connections
        parts = urlsplit(url)
        # A path may have a secret in it, so messages leave it out
        self._origin = f"{parts.scheme}://{parts.netloc}"

    async def run(
        self, message: str, result: type[BaseModel], call: Call, request: BaseModel
    ) -> BaseModel | Refused | NotYet:
        """Prepare or perform an operation."""
        try:
            body = _encode(message, call, request=request)
        except ValueError as error:
            # It has never been sent, and cannot be
            return Refused(ErrorCode.INVALID_INPUT, f"{message}: not possible as JSON: {error}")
        found = await self._ask(message, call, body)
        if not isinstance(found, dict):
            return found
        content = found.get("result")
        try:
            read = input_reader(result)({} if content is None else content)
            if message.endswith(".prepare"):
                # Commit and rollback have to send it back
                _encode(message, call, result=read)
        except ValidationError as error:
            raise self._error(message, f"its result is wrong: {describe(error)}") from None
        except ValueError as error:
            raise self._error(message, f"its result is wrong: {error}") from None
        return read

    async def commit(
        self, message: str, call: Call, request: BaseModel, result: BaseModel
    ) -> Refused | None:
        """Make final what was prepared."""
        found = await self._finish(message, call, request, result)
        return found if isinstance(found, Refused) else None

    async def roll_back(
        self, message: str, call: Call, request: BaseModel, result: BaseModel | None
    ) -> None:
        """Undo what was prepared, if anything was."""
        found = await self._finish(message, call, request, result)
        if isinstance(found, Refused):
            problem = f"refused, which a rollback must not be: {found.code} {found.message}"
            raise self._error(message, problem.rstrip())

    async def _finish(
        self, message: str, call: Call, request: BaseModel, result: BaseModel | None
    ) -> dict[str, Any] | Refused:
        try:
            body = _encode(message, call, request=request, result=result)
        except ValueError as error:
            # An earlier version of the model may have been sent, so something may be held
            problem = f"not possible as JSON: {error}; fix the model, or resolve the step"
            raise self._error(message, problem) from None
        found = await self._ask(message, call, body)
        if isinstance(found, NotYet):
            raise self._error(message, "not done yet", retry_after_ms=found.retry_after_ms)
        return found

    async def _ask(
        self, message: str, call: Call, body: bytes
    ) -> dict[str, Any] | Refused | NotYet:
        """Send a message; returns the content of a yes."""
        answer = await self._post(message, call, body)
        if answer.status == HTTPStatus.ACCEPTED:
            wait_s = int(answer.retry_after) if _SECONDS.fullmatch(answer.retry_after) else 0
            return NotYet(f"{self._origin} has not decided yet", wait_s * 1_000)
        if answer.status not in (HTTPStatus.OK, HTTPStatus.CONFLICT):
            raise self._error(message, self._describe(answer.status), answer.status)
        found = self._read(message, call, answer)
        if answer.status == HTTPStatus.OK:
            return found
        code, text = found.get("code"), found.get("message") or ""
        try:
            if isinstance(code, str) and isinstance(text, str):
                return Refused(code, text)
        except ValueError:
            pass
        raise self._error(message, "answered 409 without a code, a word of at most 64 characters")

    def _read(self, message: str, call: Call, answer: HttpAnswer) -> dict[str, Any]:
        """Read an answer, which has to name the step that it is for."""
        if len(answer.content) > RESULT_BYTES_MAX:
            raise self._error(
                message, f"answered {answer.status} with more than {RESULT_BYTES_MAX:,} bytes"
            )
        try:
            found = from_json(answer.content, allow_inf_nan=False)
        except ValueError:
            found = None
        if not isinstance(found, dict):
            raise self._error(message, f"answered {answer.status} without a JSON object")
        if found.get("key") != call.key:
            problem = "for another step" if "key" in found else "without the step's key"
            raise self._error(message, f"answered {answer.status} {problem}")
        return found

    async def _post(self, message: str, call: Call, body: bytes) -> HttpAnswer:
        import httpx2  # noqa: PLC0415 - loaded where a request is sent, not by commands such as `raytx list`

        headers = {
            "Accept": "application/json",
            # Otherwise a small answer could become a large one
            "Accept-Encoding": "identity",
            "Content-Type": "application/json",
            "Idempotency-Key": call.request_key,
            "Raytx-Attempt": str(call.attempt),
        }
        if self._signer is not None:
            headers |= self._signer.headers(call.request_key, int(time.time()), body)
        try:
            return await self._connections.send(headers, body)
        except httpx2.TimeoutException as error:
            raise self._error(message, "no answer in time") from error
        except httpx2.ConnectError as error:
            raise self._error(message, f"no connection: {error}") from error
        except httpx2.TransportError as error:
            raise self._error(message, f"no whole answer: {error}") from error

    def _describe(self, status: int) -> str:
        """Say what is wrong with an answer that is no yes, no or not yet."""
        answered = f"answered {status} {responses.get(status, '')}".rstrip()
        if HTTPStatus.MULTIPLE_CHOICES <= status < HTTPStatus.BAD_REQUEST:
            return f"{answered}: redirects are not followed, so give the service the URL itself"
        if status not in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            return answered
        if self._signer is not None:
            return f"{answered}: compare the secret ({self._variable}) and the clock of both sides"
        return f"{answered}: the requests are not signed, set {self._variable}"

    def _error(
        self, message: str, problem: str, status: int | None = None, retry_after_ms: int = 0
    ) -> UnknownEffectError:
        return UnknownEffectError(f"{message} at {self._origin}: {problem}", status, retry_after_ms)


def _declared(
    participant: _Participant, name: str, models: _Models, call_ms_max: int, *, prepares: bool
) -> Operation:
    message = f"{name}.{'prepare' if prepares else 'perform'}"
    return Operation(
        name=name,
        prepares=prepares,
        request=models.request,
        result=models.result,
        run=partial(participant.run, message, models.result),
        commit=partial(participant.commit, f"{name}.commit") if prepares else None,
        rollback=partial(participant.roll_back, f"{name}.rollback") if prepares else None,
        is_async=True,
        call_ms_max=call_ms_max,
    )


def _models(
    service: str, declared: Iterable[str] | Mapping[str, tuple[type[BaseModel], type[BaseModel]]]
) -> dict[str, _Models]:
    """Check what a service declares; without models, requests and results are JSON objects."""
    if isinstance(declared, str):
        raise _wrong(service, "operations", f"must be a list of names: write [{declared!r}]")
    found = {}
    for name in declared:
        if not isinstance(name, str) or not NAME.fullmatch(name):
            raise _wrong(
                service,
                "operations",
                f"has {name!r}: a name has lower-case letters, digits and _, at most 64",
            )
        models = declared[name] if isinstance(declared, Mapping) else (JsonObject, JsonObject)
        if (
            not isinstance(models, tuple)
            or len(models) != len(_Models._fields)
            or not all(isinstance(one, type) and issubclass(one, BaseModel) for one in models)
        ):
            raise _wrong(
                service,
                "operations",
                f"must have two pydantic models for {name!r}: (request, result)",
            )
        found[name] = _Models(*models)
    return found


def _check_url(service: str, url: str) -> None:
    """Refuse a URL that is none, or has a password, which messages would show."""
    try:
        parts = urlsplit(url if re.fullmatch(r"[!-~]+", url) else "")
        valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except (TypeError, ValueError):
        valid = False
    if not valid:
        raise _wrong(service, "url", "must begin with https:// or http:// and a host")
    if "@" in parts.netloc:
        raise _wrong(
            service, "url", "must have no user and password: requests are signed with the secret"
        )


def _signer(service: str, secret: str) -> Signer | None:
    try:
        return Signer(secret) if secret else None
    except DefiniteError as error:
        raise DefiniteError(error.code, f"HttpService {service!r}: {error.message}") from None


def _encode(message: str, call: Call, **models: BaseModel | None) -> bytes:
    """Encode a message: the same bytes at every attempt.

    Raises:
        ValueError: it cannot be JSON.
    """
    content = {name: _to_json(model) for name, model in models.items()}
    return json.dumps(
        {"type": message, "key": call.key, **content},
        ensure_ascii=False,
        allow_nan=False,
        separators=(",", ":"),
    ).encode()


def _to_json(model: BaseModel | None) -> Any:
    return None if model is None else to_jsonable_python(_revealed(model.model_dump(by_alias=True)))


def _revealed(value: Any) -> Any:
    """Copy plain data with its secrets, which the participant needs, and its sets in order."""
    if isinstance(value, Secret):
        return value.get_secret_value()
    if isinstance(value, dict):
        return {key: _revealed(item) for key, item in value.items()}
    if isinstance(value, set | frozenset):
        return sorted(map(_revealed, value), key=repr)
    if isinstance(value, list | tuple):
        return [_revealed(item) for item in value]
    return value


def _wrong(service: str, argument: str, problem: str) -> DefiniteError:
    return DefiniteError(
        ErrorCode.SERVICE_DEFINITION, f"HttpService {service!r}: {argument} {problem}"
    )
