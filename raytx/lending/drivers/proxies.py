"""Stand-ins for a driver's connections and cursors, which libraries take for the real ones."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache, partial, wraps
from itertools import count
from pkgutil import resolve_name
from typing import Any, Final, Self

from .. import patches
from ..concurrency.greenlets import await_only, greenlet_spawn

SENDERS: Final = frozenset(
    {"execute", "executemany", "callproc", "copy", "stream", "copy_from", "copy_to", "copy_expert"}
)
# These functions hand a connection or a cursor to compiled code, which rejects a proxy.
_COMPILED: Final = (
    "psycopg2.extensions:quote_ident",
    "psycopg2.extensions:register_type",
    "psycopg2._json:register_type",
    "psycopg2._range:register_type",
    "psycopg2.sql:Literal.as_string",
)

_ASYNCPG_SENDERS: Final = ("execute", "fetch", "copy_")
_numbers: Final = count(1)


@cache
def let_psycopg2_take_proxies() -> None:
    def real(value: Any) -> Any:
        return vars(value)["_real"] if isinstance(value, Proxy) else value

    def unwrapping(function: Callable[..., Any]) -> Callable[..., Any]:
        return wraps(function)(lambda *values, **options: function(*map(real, values), **options))

    for target in _COMPILED:
        patches.install(target, unwrapping(resolve_name(target)))


class Proxy:
    """Passes on all attributes but those that a subclass defines or puts into `vars`."""

    _real: Any

    def __init__(self, real: Any, **own: Any) -> None:
        vars(self).update(own, _real=real)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._real, name, value)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Pass the type checks of libraries that register their adapters on a connection."""
        return type(self._real)


class CursorProxy(Proxy):
    """A cursor that calls `send(method, ...)` for each statement, and belongs to `connection`."""

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._real, name)
        if name not in SENDERS:
            return found

        def method(*values: Any, **options: Any) -> Any:
            result = self.send(found, *values, **options)
            return self if result is self._real else result

        return method

    def __iter__(self) -> Any:
        return iter(self._real)

    def __next__(self) -> Any:
        return next(self._real)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._real.close()


class DriverBlock:
    """A `transaction()` of psycopg or asyncpg. On an idle connection, its end is a commit.

    `lent` is a `LentConnection`.
    """

    def __init__(
        self,
        lent: Any,
        savepoint_name: str | None = None,
        force_rollback: bool = False,  # noqa: FBT001, FBT002 - psycopg's signature
        **properties: Any,
    ) -> None:
        self.connection = lent
        self.savepoint_name = savepoint_name
        self.force_rollback = force_rollback
        self._properties = properties
        self._nested: str | None = None

    def __enter__(self) -> Self:
        lent = self.connection
        self._nested = f"block_{next(_numbers)}" if lent.borrower.is_open else None
        lent.begin_block(self._nested, **self._properties)
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        self.connection.end_block(self._nested, keeps=not (error or self.force_rollback))
        rollback = getattr(sys.modules.get("psycopg"), "Rollback", ())
        return isinstance(error, rollback) and vars(error)["transaction"] in (None, self)

    async def __aenter__(self) -> Self:
        return await greenlet_spawn(self.__enter__)

    async def __aexit__(self, *details: object) -> bool:
        return await greenlet_spawn(self.__exit__, *details)

    async def start(self) -> None:
        await self.__aenter__()

    async def commit(self) -> None:
        await greenlet_spawn(self.connection.end_block, self._nested, keeps=True)

    async def rollback(self) -> None:
        await greenlet_spawn(self.connection.end_block, self._nested, keeps=False)


class AsyncDriver(Proxy):
    """The `driver_connection` of an asynchronous engine, whose statements SQLAlchemy never sees."""

    def __getattr__(self, name: str) -> Any:
        lent = self.lent
        found = getattr(self._real, name)
        is_psycopg = lent.loan.link.driver is not None
        if name == "transaction":
            return partial(DriverBlock, lent)
        if is_psycopg and name in ("commit", "rollback"):
            return partial(greenlet_spawn, getattr(lent, name))
        if is_psycopg and name == "cursor":
            return lambda *values, **options: _AsyncCursor(found(*values, **options), lent=lent)
        if name == "execute" or (not is_psycopg and name.startswith(_ASYNCPG_SENDERS)):
            # Outside a transaction, asyncpg commits each statement.
            return _sender(lent, found, commits_alone=not is_psycopg)
        lent.loan.link.may_have_failed = True
        # SQLAlchemy itself asks for these after every error.
        if name not in ("is_closed", "closed", "broken"):
            lent.bypass()
        return found


class _AsyncCursor(Proxy):
    def __getattr__(self, name: str) -> Any:
        found = getattr(self._real, name)
        if name.startswith("execute"):
            return _sender(self.lent, found)
        if name in SENDERS:
            self.lent.bypass()
            self.lent.borrower.is_open = True
        return found

    def __aiter__(self) -> Any:
        return aiter(self._real)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._real.close()


def _sender(lent: Any, method: Any, *, commits_alone: bool = False) -> Callable[..., Any]:
    def run(*values: Any, **options: Any) -> Any:
        return await_only(method(*values, **options))

    return partial(greenlet_spawn, lent.send_alone if commits_alone else lent.send, run)
