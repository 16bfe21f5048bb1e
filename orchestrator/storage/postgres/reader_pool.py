"""The connections with which any process reads a deployment, or writes its notes and its lease."""

import atexit
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, TypeVar

import psycopg

from raytx.orchestrator.storage.postgres.connection import PostgresConnection, user_error
from raytx.orchestrator.storage.postgres.schema import CATALOG, StoreEntry, catalog_in, read_catalog
from raytx.orchestrator.storage.postgres.url import DatabaseUrl
from raytx.orchestrator.storage.tables import Rows, SqlQuery

T = TypeVar("T")

# How many idle connections a process keeps. Connecting costs the server more than most reads.
IDLE_MAX: Final = 2
# Idle connections are kept per pid, because a forked child must not use its parent's.
_idle: dict[int, list["Reader"]] = {}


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


def run_repeatable(url: DatabaseUrl, work: Callable[[Reader], T]) -> T:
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


def take(url: DatabaseUrl, first_use: Callable[[Reader], T]) -> tuple[Reader, T]:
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
        return _use(Reader(url), first_use)
    except psycopg.Error as error:
        raise user_error(url, error) from error


def give_back(reader: Reader) -> None:
    idle = _idle.setdefault(os.getpid(), [])
    with suppress(psycopg.Error):
        reader.driver.rollback()
        if len(idle) < IDLE_MAX:
            idle.append(reader)
            return
    reader.close()


def _use(reader: Reader, work: Callable[[Reader], T]) -> tuple[Reader, T]:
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
