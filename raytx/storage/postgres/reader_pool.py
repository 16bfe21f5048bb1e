"""The connections with which any process reads a deployment, or writes its notes and its lease."""

import atexit
import os
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import TransactionStatus

from raytx.storage.connection_limit import with_patience
from raytx.storage.postgres.connection import PostgresConnection, lacks_room, user_error
from raytx.storage.postgres.schema import CATALOG, StoreEntry, catalog_in, read_catalog
from raytx.storage.postgres.url import DatabaseUrl
from raytx.storage.tables import Rows, SqlQuery

# How many idle connections a process keeps. Connecting costs the server more than most reads.
IDLE_MAX: Final = 2
# Idle connections are kept per pid, because a forked child must not use its parent's.
_idle: dict[int, list[Reader]] = {}
# The connections that are in use, each with the process and the thread that have taken it.
_taken: WeakKeyDictionary[Reader, tuple[int, int]] = WeakKeyDictionary()


class Reader(PostgresConnection):
    """A connection of the pool.

    `catalog` is the one that it has last read. It may be outdated, so statements that rely on it
    are sent together with a new read, and must be the first use of the connection; see `take`.
    """

    def __init__(self, url: DatabaseUrl) -> None:
        super().__init__(url, "reader")
        self.url = url
        self.catalog: dict[str, StoreEntry] = {}
        # psycopg drops its prepared statements after each rollback, which takes a round trip.
        self.driver.prepare_threshold = None

    def close(self) -> None:
        _taken.pop(self, None)
        super().close()


def read_deployment(
    url: DatabaseUrl, *queries: SqlQuery
) -> tuple[dict[str, StoreEntry], list[Rows]]:
    """Return the catalog, and the queries' rows unless it is empty; raise like `borrowed`."""

    def read(reader: Reader) -> tuple[dict[str, StoreEntry], list[Rows]]:
        if reader.catalog:
            rows, *results = reader.together(SqlQuery(CATALOG), *queries)
            reader.catalog = catalog_in(rows, url)
        else:
            reader.catalog = read_catalog(reader, url)
            results = reader.together(*queries) if reader.catalog else []
        return reader.catalog, results

    return run_repeatable(url, read)


def run_repeatable[T](url: DatabaseUrl, work: Callable[[Reader], T]) -> T:
    """Like `borrowed`, but a round trip shorter, for work that may safely run more than once."""
    reader, result = take(url, work)
    give_back(reader)
    return result


@contextmanager
def borrowed(url: DatabaseUrl) -> Iterator[PostgresConnection]:
    """Borrow a connection for a few statements.

    Raises E_DATA_DIR if the server refuses the connection, and E_UNREACHABLE if the server does not
    answer.
    """
    reader, _ = take(url, lambda reader: reader.script(""))
    try:
        yield reader
    except psycopg.Error as error:
        if isinstance(error, psycopg.errors.ReadOnlySqlTransaction):
            # After a switchover, only a new connection finds the new primary.
            reader.close()
            _close_idle()
        raise user_error(url, error) from error
    finally:
        give_back(reader)


def login_problem(url: DatabaseUrl) -> str:
    """Open a new session, and return why that has failed, or ""."""
    try:
        PostgresConnection(url, "reader").close()
    except psycopg.Error as error:
        return user_error(url, error).message
    return ""


def take[T](url: DatabaseUrl, first_use: Callable[[Reader], T]) -> tuple[Reader, T]:
    """Return a connection on which `first_use` has succeeded, and its result; see `borrowed`."""
    for reader in _take_idle():
        # The server or the tables may have gone away while the connection was idle.
        try:
            if reader.url == url:
                return _use(reader, first_use)
        except psycopg.Error as error:
            if error.sqlstate is None:
                # If the other idle connections are silent too, each would cost a wait.
                _close_idle()
        reader.close()
    try:
        return _use(with_patience(partial(Reader, url), _lacks_room), first_use)
    except psycopg.Error as error:
        raise user_error(url, error, session_at(conninfo_to_dict(url.conninfo))) from error


def session_at(options: Mapping[str, Any]) -> psycopg.Connection[Any] | None:
    """Return a connection that this thread is using, if it has this server and role."""
    own = os.getpid(), threading.get_ident()
    for reference in _taken.keyrefs():
        reader = reference()
        if reader is None or _taken.get(reader) != own:
            continue
        theirs = conninfo_to_dict(reader.url.conninfo)
        if all(str(theirs.get(one)) == str(options.get(one)) for one in ("host", "port", "user")):
            return reader.driver
    return None


def give_back(reader: Reader) -> None:
    idle = _idle.setdefault(os.getpid(), [])
    _taken.pop(reader, None)
    with suppress(psycopg.Error):
        # Unlike the driver's own rollback, this keeps the session's mark.
        if reader.driver.info.transaction_status is not TransactionStatus.IDLE:
            reader.script("ROLLBACK")
        if len(idle) < IDLE_MAX:
            idle.append(reader)
            return
    reader.close()


def _lacks_room(error: Exception) -> bool:
    return isinstance(error, psycopg.Error) and lacks_room(error)


def _use[T](reader: Reader, work: Callable[[Reader], T]) -> tuple[Reader, T]:
    _taken[reader] = os.getpid(), threading.get_ident()
    try:
        return reader, work(reader)
    except BaseException:
        reader.close()
        raise


def _take_idle() -> Iterator[Reader]:
    """Take this process's idle connections one at a time; this is safe across threads."""
    with suppress(IndexError):
        while True:
            yield _idle.get(os.getpid(), []).pop()


@atexit.register
def _close_idle() -> None:
    for reader in _take_idle():
        reader.close()
