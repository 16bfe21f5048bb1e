"""Keeps the app's code from reaching other processes and machines while it is under test.

An audit hook sees Python's sockets. Compiled drivers have sockets of their own, so the PostgreSQL
drivers are guarded at their Python entry points. Neither can be removed again, and both do nothing
outside the `with` blocks of this module.
"""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import cache, wraps
from importlib import import_module
from threading import get_ident
from typing import Any
from weakref import WeakSet

from raytx.orchestrator.errors import OutsideCall

# Audit events of the standard library that reach another process or machine
_OUTSIDE = frozenset(
    {"socket.connect", "socket.getaddrinfo", "socket.gethostbyname", "socket.sendto"}
)
_REMEDY = (
    "give the service a stand-in for what it asks, as an argument of its __init__, in an app for "
    "tests; `raytx test MODULE:SAGA --app MODULE:APP` takes that app"
)
_EVERY_THREAD = 0

# The thread of each `with` block that is open
_blocked: list[int] = []
_allowed: WeakSet[Any] = WeakSet()


def blocked_in_process() -> AbstractContextManager[None]:
    """Make every attempt to connect raise `OutsideCall`, also in the threads of libraries."""
    return _Blocked(_EVERY_THREAD)


def blocked_in_thread() -> AbstractContextManager[None]:
    """Make every attempt of this thread to connect raise `OutsideCall`."""
    return _Blocked(get_ident())


def allow(connection: Any) -> None:
    """Exempt a psycopg connection to a scratch database or schema."""
    _allowed.add(connection)


def outside_call(address: object) -> OutsideCall:
    """Make the error that tells which address was called, and what to do instead."""
    return _refusal(f"connects to {address!r}")


class _Blocked:
    def __init__(self, thread: int) -> None:
        self._thread = thread

    def __enter__(self) -> None:
        _install()
        _blocked.append(self._thread)

    def __exit__(self, *_: object) -> None:
        _blocked.remove(self._thread)


def _is_blocked() -> bool:
    return _EVERY_THREAD in _blocked or get_ident() in _blocked


def _refusal(what: str) -> OutsideCall:
    return OutsideCall(
        f"{what}, but time is simulated here and nothing outside is called: {_REMEDY}"
    )


@cache
def _install() -> None:
    sys.addaudithook(_audit)
    # They are imported now, since a handler may import its driver only when it runs
    for guard in (_guard_psycopg, _guard_psycopg2):
        with suppress(ImportError):
            guard()


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event in _OUTSIDE and _is_blocked():
        raise outside_call(arguments[0] if event.startswith("socket.get") else arguments[1])


def _guard_psycopg() -> None:
    """Every statement passes through `wait`, also on a connection that was opened earlier."""
    psycopg: Any = import_module("psycopg")
    for kind in (psycopg.Connection, psycopg.AsyncConnection):
        kind.connect = classmethod(_guarded(kind.connect.__func__, "psycopg"))
        kind.wait = _guarded(kind.wait, "psycopg")
    psycopg.connect = psycopg.Connection.connect


def _guard_psycopg2() -> None:
    """Its `connect` looks up `_connect` at each call; its connections are compiled."""
    psycopg2: Any = import_module("psycopg2")
    psycopg2._connect = _guarded(psycopg2._connect, "psycopg2")  # noqa: SLF001


def _guarded(function: Callable[..., Any], driver: str) -> Callable[..., Any]:
    @wraps(function)
    def guarded(first: Any, /, *arguments: Any, **options: Any) -> Any:
        # The arguments may contain a password, so the error shows none of them
        if _blocked and _is_blocked() and first not in _allowed:
            raise _refusal(f"uses PostgreSQL through {driver}")
        return function(first, *arguments, **options)

    return guarded
