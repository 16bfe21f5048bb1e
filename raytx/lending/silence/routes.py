"""How to ask a server about its sessions. A role needs no privilege to see or end its own."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from .verdicts import ListedSession, Login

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
