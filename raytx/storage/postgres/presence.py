"""Shows which replicas are alive, through a session that each of them keeps open.

The session holds an advisory lock, which ends when its replica is killed. This is only a hint,
which saves a standby the wait for the lease: a lock that lingers leaves the lease to expire, and
one that ends too early causes a needless takeover. The session's `application_name` has the
replica's role and address. Because the session is always open, it also logs the database's outages.
"""

import threading
import time
import zlib
from typing import Final

import msgspec
import psycopg

from raytx.storage.place import ReplicaReport, ReplicaRole
from raytx.storage.postgres.connection import PostgresConnection, describe
from raytx.storage.postgres.histories import withdraw_assurance
from raytx.storage.postgres.lease import LEASE_S, RenewalWatch
from raytx.storage.postgres.reader_pool import borrowed
from raytx.storage.postgres.session_marks import end_marked
from raytx.storage.postgres.url import DatabaseUrl
from raytx.storage.processes import ProcessId
from raytx.telemetry.event_log import log_event

LOOK_S: Final = 0.1
# A replica whose session has been idle for this long is frozen or cut off.
SILENT_S = 3.0
# A server that shuts down ends its sessions one by one, so a single look proves nothing.
LOOKS_MISSED: Final = 3
# Unlike reading pg_locks, trying the lock does not hold up the server's other sessions.
_LOOK: Final = (
    "SELECT term, renewals, pg_try_advisory_xact_lock_shared(?::int, hashtext(holder)) "
    "FROM deployment"
)
_LOCK: Final = "SELECT pg_try_advisory_lock(?::int, hashtext(?))"
# A role sees the locks of another role's session, but not its statements.
_IS_HIDDEN: Final = """
SELECT count(*) > 0 FROM pg_locks JOIN pg_stat_activity USING (pid)
WHERE locktype = 'advisory' AND classid = ?::int::oid AND objid = hashtext(?)::oid AND objsubid = 2
    AND datname = current_database() AND mode = 'ExclusiveLock' AND state IS NULL"""
# The times of another role's sessions are hidden.
_SESSIONS: Final = """
SELECT DISTINCT application_name FROM pg_stat_activity
WHERE datname = current_database() AND starts_with(application_name, ?)
    AND COALESCE(extract(epoch FROM now() - state_change) < ?, true) ORDER BY 1"""


class Presence:
    """One replica's session, and what it has seen of the lease. One thread calls `look`.

    Attributes:
        role: the role that the next look announces.
        seen: the lease's term and renewals at the last look.
        abandoned: the same, if the lease has expired or its holder has left, and otherwise None.
        has_expired: whether the lease is abandoned because it has not been renewed in time.
        changed: an event that is set when either of those changes.
    """

    def __init__(self, url: DatabaseUrl, process: ProcessId, address: str) -> None:
        self._url = url
        self._address = address
        self._holder = msgspec.json.encode(process).decode()
        self.role = ReplicaRole.STARTING
        self.changed = threading.Event()
        self.seen: tuple[int, int] = (0, 0)
        self.abandoned: tuple[int, int] | None = None
        self.has_expired = False
        self._connection: PostgresConnection | None = None
        self._using = threading.Lock()
        self._answered_s = float("-inf")
        # When the server started, and why it last failed to answer, if it has not answered since.
        self._started = ""
        self._problem = ""

    @property
    def has_database(self) -> bool:
        return time.monotonic() - self._answered_s < LEASE_S

    def is_connected(self) -> bool:
        return self._connection is not None and not self._problem

    def look(self) -> None:
        # Replace a lost session at once, before the others miss its lock.
        for _ in range(2 if self._connection else 1):
            try:
                with self._using:
                    connection = self._connection or self._connect()
                    self._announce(connection)
                    self._watch(connection)
            except psycopg.Error as error:
                self.close()
                problem = describe(error)
            else:
                return
        self._report_outage(problem)

    def end_sessions(self, mark: str) -> int:
        """Call `end_marked` on this session, since a full server allows no other.

        Any thread may call this and `is_hidden`. Both may raise `psycopg.Error`.
        """
        with self._using:
            connection = self._open_connection()
            return end_marked(mark, lambda statements: connection.script_rows(statements)[-1])

    def is_hidden(self, replica: ProcessId) -> bool:
        """Whether another replica is present, in a session whose mark this role cannot see."""
        holder = msgspec.json.encode(replica).decode()
        with self._using:
            return bool(self._open_connection().value(_IS_HIDDEN, [_group(self._url), holder]))

    def close(self) -> None:
        connection = self._connection
        self._connection = None
        self.abandoned = None
        if connection is not None:
            connection.close()

    def _open_connection(self) -> PostgresConnection:
        if self._connection is None:
            raise psycopg.OperationalError("its connection is lost")
        return self._connection

    def _connect(self) -> PostgresConnection:
        self._connection = PostgresConnection(self._url, "replica")
        self._has_lock = False
        self._name = ""
        # A restart of the server ends every lock, and says nothing about their holders.
        self._renewals = RenewalWatch()
        self._locked_term = -1
        self._missed = 0
        self._report_return(self._connection.value("SELECT pg_postmaster_start_time()::text"))
        return self._connection

    def _report_outage(self, problem: str) -> None:
        if problem != self._problem:
            message = f"{self._url.text}: {problem}"
            log_event("store_unavailable", level="ERROR", message=message)
        self._problem = problem

    def _report_return(self, started: str) -> None:
        if self._started not in ("", started):
            message = (
                f"the server of {self._url.text} has restarted or failed over, so the active "
                "instance restarts its actors"
            )
            log_event("store_restarted", level="WARNING", message=message)
        elif self._problem:
            log_event("store_available", message=f"{self._url.text} answers again")
        self._started = started
        self._problem = ""

    def _announce(self, connection: PostgresConnection) -> None:
        if not self._has_lock:
            self._has_lock = connection.value(_LOCK, [_group(self._url), self._holder])
        if (name := f"{_prefix(self._url)}{self.role} {self._address}") != self._name:
            connection.rows("SELECT set_config('application_name', ?, false)", [name])
            self._name = name

    def _watch(self, connection: PostgresConnection) -> None:
        # The table is empty while a dump is being restored.
        for term, renewals, is_unlocked in connection.rows(_LOOK, [_group(self._url)]):
            if (seen := (term, renewals)) < self.seen:
                # The database has lost commits that this replica has seen.
                withdraw_assurance(connection)
            self._missed = self._missed + 1 if is_unlocked else 0
            self._locked_term = self._locked_term if is_unlocked else term
            has_left = self._locked_term == term and self._missed >= LOOKS_MISSED
            self.has_expired = self._renewals.has_expired(seen)
            abandoned = seen if self.has_expired or has_left else None
            self._answered_s = time.monotonic()
            if (seen, abandoned) != (self.seen, self.abandoned):
                self.seen = seen
                self.abandoned = abandoned
                self.changed.set()


def read_replicas(url: DatabaseUrl) -> list[ReplicaReport]:
    """Return the replicas that are in touch with the database; raise like `borrowed`."""
    with borrowed(url) as connection:
        rows = connection.rows(_SESSIONS, [_prefix(url), SILENT_S])
    return [ReplicaReport(*name.removeprefix(_prefix(url)).partition(" ")[::2]) for (name,) in rows]


def _group(url: DatabaseUrl) -> int:
    return zlib.crc32(f"raytx replicas {url.schema}".encode()) >> 1


def _prefix(url: DatabaseUrl) -> str:
    return f"raytx/{_group(url):08x} "
