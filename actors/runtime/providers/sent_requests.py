"""Tells whether a failed call has provably sent nothing, so that its provider cannot know its key.

A refused connection alone is no proof: the handler, or its SDK, may have sent another request
before. So raytx also notes whether the call has written to any TCP socket. It cannot see the writes
of compiled clients, such as gRPC's, or those of an SDK's own background thread.
"""

import socket
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, partial, wraps
from pkgutil import resolve_name
from typing import Any, Final

from raytx.actors.runtime.providers.call_errors import has_failed_to_connect
from raytx.lending import patches

_WRITES: Final = (
    "socket:socket.send",
    "socket:socket.sendall",
    "socket:socket.sendmsg",
    "ssl:SSLSocket.send",
)
_SUBMIT: Final = "concurrent.futures:ThreadPoolExecutor.submit"
_OF_THE_INTERNET: Final = (socket.AF_INET, socket.AF_INET6)


@dataclass(slots=True)
class SentRequests:
    """What one call has sent, from any of its tasks, and its jobs in thread pools."""

    has_written: bool = False

    def is_unsent(self, error: BaseException) -> bool:
        return not self.has_written and has_failed_to_connect(error)


SENT: Final[ContextVar[SentRequests | None]] = ContextVar("raytx_sent_requests", default=None)


def watch_requests() -> SentRequests:
    """Watch the call that is about to be made in the current context."""
    _install()
    sent = SentRequests()
    SENT.set(sent)
    return sent


@cache
def _install() -> None:
    for target in _WRITES:
        patches.install(target, _noting(resolve_name(target)))
    patches.install(_SUBMIT, _passing_on(resolve_name(_SUBMIT)))


def _passing_on(own_submit: Callable[..., Any]) -> Callable[..., Any]:
    """Unlike `asyncio.to_thread`, a pool does not give its job the caller's context."""

    @wraps(own_submit)
    def submit(pool: Any, job: Callable[..., Any], /, *values: Any, **options: Any) -> Any:
        if (sent := SENT.get()) is not None:
            job = partial(_run_for, sent, job)
        return own_submit(pool, job, *values, **options)

    return submit


def _run_for(sent: SentRequests, job: Callable[..., Any], /, *values: Any, **options: Any) -> Any:
    token = SENT.set(sent)
    try:
        return job(*values, **options)
    finally:
        SENT.reset(token)


def _noting(write: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(write)
    def send(sender: socket.socket, /, *values: Any, **options: Any) -> Any:
        sent = SENT.get()
        if sent is not None and not sent.has_written:
            is_tcp = sender.family in _OF_THE_INTERNET and sender.type == socket.SOCK_STREAM
            sent.has_written |= is_tcp
        return write(sender, *values, **options)

    return send
