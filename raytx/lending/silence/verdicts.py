"""Decides from a server's list of sessions whether a quiet one will ever answer, without I/O."""

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple, Self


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
