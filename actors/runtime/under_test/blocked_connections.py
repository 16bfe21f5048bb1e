"""Keeps the app's code from reaching other processes and machines during a test.

An audit hook intercepts Python's sockets. Compiled drivers open their own sockets, so the
PostgreSQL drivers are guarded at their Python entry points. The hook and the guards cannot be
removed, but they do nothing outside this module's `with` blocks.

The guards miss sockets and psycopg2 connections that were already open, unless they are in a pool
of SQLAlchemy. They also miss psycopg's low-level `pq` module, and other compiled clients, such as
mysqlclient, pyodbc, grpcio and confluent-kafka. Threads are covered only if an `async def` handler
has started them, and an `audit` method only if it belongs to a `DatabaseService`.
"""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cache, wraps
from importlib import import_module
from importlib.util import find_spec
from threading import get_ident
from typing import Any
from weakref import WeakSet

from raytx.errors import OutsideCall
from raytx.lending import patches
from raytx.lending.audit_events import listen_to

# The standard library's audit events for operations that reach another process or machine.
_OUTSIDE = frozenset(
    {"socket.connect", "socket.getaddrinfo", "socket.gethostbyname", "socket.sendto"}
)
_REMEDY = (
    "create a test app that passes a stand-in for the external system to the service's __init__, "
    "and run `raytx test MODULE:FLOW --app MODULE:APP`"
)
_READ_EARLIER = (
    "if a provider's handler needs rows of your own database, read them in an earlier step of a "
    "DatabaseService or DjangoService, and pass them in the request; otherwise "
)
_EVERY_THREAD = 0
# No guard sees the statements that these drivers send on an open connection.
_UNGUARDED_DRIVERS = frozenset({"psycopg2", "pymysql", "MySQLdb"})
# A variable, so that the test's worker processes inherit it.
_PROTECTION_VARIABLE = "RAYTX_TEST_PROTECTS_IMPORT"

# The thread id of each active `with` block.
_blocked: list[int] = []
# The advice of each active block, which precedes the usual remedy.
_advice: list[str] = []
_allowed: WeakSet[Any] = WeakSet()
_exemptions: list[Callable[[Any], bool]] = []


def blocked_in_process(advice: str = "") -> AbstractContextManager[None]:
    """Make all connection attempts raise `OutsideCall`, including those in libraries' threads."""
    return _Blocked(_EVERY_THREAD, advice)


def blocked_in_thread() -> AbstractContextManager[None]:
    """Make this thread's connection attempts raise `OutsideCall`."""
    return _Blocked(get_ident())


def allow(connection: Any) -> None:
    """Exempt a psycopg connection to a scratch database or schema."""
    _allowed.add(connection)


@contextmanager
def exempting(is_harmless: Callable[[Any], bool]) -> Iterator[None]:
    """Exempt uses of PostgreSQL. The test gets a connection or, for a new one, something else."""
    _install()
    _exemptions.append(is_harmless)
    try:
        yield
    finally:
        _exemptions.remove(is_harmless)


def protect_databases_of_import() -> None:
    """Say that the app's import may open a database that is not temporary."""
    os.environ[_PROTECTION_VARIABLE] = "1"


@contextmanager
def importing_app() -> Iterator[None]:
    """Make the psycopg2 connections that this block leaves open read-only, if they need it."""
    if _PROTECTION_VARIABLE not in os.environ or find_spec("psycopg2") is None:
        yield
        return
    psycopg2: Any = import_module("psycopg2")
    own_connect = psycopg2._connect  # noqa: SLF001 - `connect` always looks it up
    opened: WeakSet[Any] = WeakSet()

    def connect(*arguments: Any, **options: Any) -> Any:
        connection = own_connect(*arguments, **options)
        opened.add(connection)
        return connection

    with patches.installed("psycopg2:_connect", connect):
        yield
    for connection in opened:
        # The app may have closed the connection.
        with suppress(psycopg2.Error):
            connection.rollback()
            connection.readonly = True


def outside_call(address: object) -> OutsideCall:
    """Build the error for a blocked connection, naming the address and suggesting a remedy."""
    return _refusal(f"connects to {address!r}")


class _Blocked:
    def __init__(self, thread: int, advice: str = "") -> None:
        self._thread = thread
        self._advice = advice

    def __enter__(self) -> None:
        _install()
        if "sqlalchemy" in sys.modules:
            _guard_pools()
        _blocked.append(self._thread)
        _advice.append(self._advice)

    def __exit__(self, *_: object) -> None:
        _blocked.remove(self._thread)
        _advice.remove(self._advice)


def _is_blocked() -> bool:
    return _EVERY_THREAD in _blocked or get_ident() in _blocked


def _refusal(what: str, advice: str = "") -> OutsideCall:
    remedy = next(filter(None, _advice), advice) + _REMEDY
    return OutsideCall(
        f"{what}, but time is simulated here and external calls are blocked: {remedy}"
    )


@cache
def _install() -> None:
    listen_to(_OUTSIDE, _audit)
    # Import and guard the drivers now, since a handler may not import its driver until it runs.
    for guard in (_guard_psycopg, _guard_psycopg2):
        with suppress(ImportError):
            guard()


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if _is_blocked():
        # A name lookup passes the host first. The other events pass the socket, then the address.
        raise outside_call(arguments[0] if event.startswith("socket.get") else arguments[1])


def _guard_psycopg() -> None:
    """Guard psycopg's `wait`, which runs every statement, even on connections opened earlier."""
    psycopg: Any = import_module("psycopg")
    for name in ("Connection", "AsyncConnection"):
        kind = getattr(psycopg, name)
        connect = classmethod(_guarded(kind.connect.__func__, "psycopg"))
        patches.install(f"psycopg:{name}.connect", connect)
        patches.install(f"psycopg:{name}.wait", _guarded(kind.wait, "psycopg"))
    patches.install("psycopg:connect", psycopg.Connection.connect)


def _guard_psycopg2() -> None:
    """Guard `_connect`, which `connect` always looks up. The connection class is compiled."""
    psycopg2: Any = import_module("psycopg2")
    patches.install("psycopg2:_connect", _guarded(psycopg2._connect, "psycopg2"))  # noqa: SLF001


@cache
def _guard_pools() -> None:
    """Refuse the connections that an app has left in a pool, for example on import."""
    sqlalchemy: Any = import_module("sqlalchemy")

    def checkout(connection: Any, _record: Any, _proxy: Any) -> None:
        driver = type(connection).__module__.partition(".")[0]
        # An exemption comes with a redirection, which replaces such a connection.
        if driver in _UNGUARDED_DRIVERS and _is_blocked() and not _exemptions:
            raise _refusal(f"uses a database through {driver}", _READ_EARLIER)

    sqlalchemy.event.listen(sqlalchemy.pool.Pool, "checkout", checkout)


def _guarded(function: Callable[..., Any], driver: str) -> Callable[..., Any]:
    @wraps(function)
    def guarded(first: Any, /, *arguments: Any, **options: Any) -> Any:
        # The arguments may contain a password, so the error shows none of them.
        is_blocked = _blocked and _is_blocked() and first not in _allowed
        if is_blocked and not any(is_harmless(first) for is_harmless in _exemptions):
            raise _refusal(f"uses PostgreSQL through {driver}", _READ_EARLIER)
        return function(first, *arguments, **options)

    return guarded
