"""Makes the calls that the app's code sends straight to a driver part of its own transaction."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any, Final, Self

from ..concurrency.greenlets import await_only, greenlet_spawn
from .proxies import SENDERS, Proxy

_ASYNCPG_SENDERS: Final = ("execute", "fetch", "copy_")
_numbers: Final = count(1)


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
