"""Serves an envelope under WSGI, in the server's own thread."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import Any, Final

from .envelope import CannotJoinError, Envelope, Request, Response
from .inner_requests import Budget, WsgiApp, call_wsgi
from .lending.loan import Loan
from .outer_sessions import sessions_among, without_outer_changes
from .participant import Participant, Server
from .reception import Reception

_NO_STREAM: Final = (
    "a WSGI middleware around Join does not return the result of start_response, which "
    "`stays_open` needs to stream its answers: put Join around that middleware"
)


def serve_wsgi(
    app: WsgiApp,
    reception: Reception,
    participant: Participant,
    environ: dict[str, Any],
    start_response: Callable[..., Any],
) -> list[bytes]:
    def header(name: str) -> str:
        return str(environ.get(f"HTTP_{name.upper().replace('-', '_')}", ""))

    def answer(envelope: Envelope) -> Response:
        inherited = sessions_among(environ.values())
        checked = partial(without_outer_changes, inherited, call)
        return participant.answer(envelope, Server(checked, emit))

    def call(request: Request, budget: Budget, _loan: Loan) -> Response:
        return call_wsgi(app, environ, request, budget)

    def start(response: Response) -> Any:
        if not writers:
            status = f"{response.status} {HTTPStatus(response.status).phrase}"
            writers.append(start_response(status, [*response.headers]))
        return writers[0]

    def emit(part: Response) -> None:
        write = start(part)
        if not callable(write):
            raise CannotJoinError(_NO_STREAM)
        # If raytx has hung up, it frees its claim too.
        with suppress(OSError):
            write(part.body)

    writers: list[Any] = []
    body = _read(environ, reception.bytes_max + 1)
    found = reception.admit(environ["REQUEST_METHOD"], header, body)
    response = answer(found) if isinstance(found, Envelope) else found
    start(response)
    return [response.body]


def _read(environ: dict[str, Any], bytes_max: int) -> bytes:
    length = environ.get("CONTENT_LENGTH") or ""
    body = bytearray()
    if length.isdecimal():
        bytes_max = min(bytes_max, int(length))
    elif not environ.get("wsgi.input_terminated"):
        return b""
    while len(body) < bytes_max and (part := environ["wsgi.input"].read(bytes_max - len(body))):
        body += part
    return bytes(body)
