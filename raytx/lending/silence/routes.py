"""How to ask a server about its sessions, and what the answer says about a quiet connection.

A role needs no privilege to see or end its own sessions.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Final, NamedTuple, Self

if TYPE_CHECKING:
    from ..link import Link

# A COPY may be waiting for the app's own source of rows. The statement's timeout ends that wait.
_AWAITS_CLIENT: Final = (
    "wait_event IN ('ClientRead', 'ClientWrite') "
    "AND NOT (state = 'active' AND query ~* '^[[:space:]]*copy[[:space:]]')"
)
# The columns of a `Login`.
POSTGRES_LOGIN: Final = (
    "extract(epoch FROM pg_postmaster_start_time())::text, pg_is_in_recovery()::int, "
    "pg_backend_pid(), session_user::text, extract(epoch FROM clock_timestamp())::text"
)
_SESSIONS: Final = f"""SELECT pid, usename::text, extract(epoch FROM backend_start)::text,
    extract(epoch FROM least(xact_start, query_start))::text, ({_AWAITS_CLIENT})::int
FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"""  # noqa: S608 - constants


@dataclass(frozen=True)
class Route:
    """The way to a server.

    Attributes:
        key: equal for routes that lead to the same database, which then share their inquiries.
        connect: opens a connection as its owner would now, but does not have it watched.
        report: logs why a connection was given up. It is called in another thread.
    """

    key: Hashable
    connect: Callable[[], Link]
    report: Callable[[str], object]

    def login(self, link: Link) -> Login:
        raise NotImplementedError

    def sessions(self, link: Link) -> list[ListedSession]:
        raise NotImplementedError

    def end(self, link: Link, session: Login) -> None:
        """End a session that waits for its client, to free its locks and to void late bytes."""


class PostgresRoute(Route):
    def login(self, link: Link) -> Login:
        return Login.of(link.rows(f"SELECT {POSTGRES_LOGIN}")[0])

    def sessions(self, link: Link) -> list[ListedSession]:
        return list(map(ListedSession.of, _rows_as_login(link, _SESSIONS)))

    def end(self, link: Link, session: Login) -> None:
        _rows_as_login(
            link,
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "  # noqa: S608 - numbers
            f"WHERE pid = {session.pid:d} AND {_AWAITS_CLIENT} "
            f"AND backend_start <= to_timestamp({session.at_s:f})",
        )


def _rows_as_login(link: Link, query: str) -> list[list[str]]:
    """A session belongs to its login, and not to a role that the login has assumed."""
    rows = link.rows(f"BEGIN; SET LOCAL ROLE NONE; {query}")
    link.rows("COMMIT")
    return rows


class Login(NamedTuple):
    """A session's description of itself. `server` differs between servers, `at_s` is its clock."""

    server: str
    is_standby: bool
    pid: int
    role: str
    at_s: float

    @classmethod
    def of(cls, row: Sequence[object]) -> Self:
        server, is_standby, pid, role, at_s = map(str, row)
        return cls(server, is_standby == "1", int(pid), role, float(at_s))


class ListedSession(NamedTuple):
    """A session as another one sees it. If its details are hidden, it seems to work since time 0.

    `began_s` is when its present statement or transaction began.
    """

    pid: int
    role: str
    opened_s: float
    began_s: float
    awaits_client: bool

    @classmethod
    def of(cls, row: Sequence[str]) -> Self:
        pid, role, opened_s, began_s, awaits_client = row
        return cls(int(pid), role, float(opened_s or 0), float(began_s or 0), awaits_client == "1")


class Census(NamedTuple):
    """What a new connection has found: itself, and the server's other sessions."""

    login: Login
    sessions: Sequence[ListedSession]


class SessionVerdict(Enum):
    # The session is working, or nothing is known about it.
    WAIT = auto()
    # The server is not working for this connection. An answer may still be on its way.
    IDLE = auto()
    GONE = auto()


def judge(own: Login | None, census: Census, *, is_pooled: bool, served_s: float) -> SessionVerdict:
    """Judge a session that is waiting for an answer.

    Args:
        own: None while the session waits for its first answers, which take no time.
        census: was taken during the wait.
        is_pooled: whether a pooler chooses the server's session, so that the pid says nothing.
        served_s: the time of the wait's first census. A pooler serves its clients in order, so the
            statement had left its queue by then.
    """
    if own is None:
        return SessionVerdict.IDLE
    if census.login.server != own.server:
        # A balancer may choose among standbys, but there is only one primary.
        return (
            SessionVerdict.WAIT
            if own.is_standby or census.login.is_standby
            else SessionVerdict.GONE
        )
    if is_pooled:
        found = [one for one in census.sessions if one.role == own.role and one.began_s <= served_s]
    else:
        # A younger session has only inherited the pid.
        found = [one for one in census.sessions if one.pid == own.pid and one.opened_s <= own.at_s]
        if not found:
            return SessionVerdict.GONE
    return SessionVerdict.IDLE if all(one.awaits_client for one in found) else SessionVerdict.WAIT
