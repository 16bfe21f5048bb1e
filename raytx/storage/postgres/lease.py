"""The lease that lets only one supervisor at a time write the deployment record and begin runs.

Every holder has a higher term than the previous holder, and writes only while no higher term
exists. Each renewal writes the deployment record and the run id again, so a failover cannot lose
them. The lease only keeps supervisors from competing. Correctness depends on the stores' own
claims, not on the lease.

A dump or a snapshot contains the original's record, with its addresses and its token. So a record
is *confirmed* only in the database, and under the server process, to which its deployment has
written it. After a restart or a failover, the next renewal confirms it again.

All functions in this module raise the same errors as `borrowed`.
"""

# ruff: noqa: S608 - statements are made of constants

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from raytx.errors import RaytxError
from raytx.storage.place import DeploymentRecord, of_copy, unconfirmed
from raytx.storage.postgres.connection import PostgresConnection
from raytx.storage.postgres.histories import SETTING, note_replication
from raytx.storage.postgres.reader_pool import borrowed, read_deployment, run_repeatable
from raytx.storage.postgres.schema import ORIGIN
from raytx.storage.postgres.url import DatabaseUrl
from raytx.storage.processes import ProcessId, is_alive, is_local, this_process
from raytx.storage.tables import Rows, Sql, SqlQuery

RENEW_S = 1.0
# A lease may be taken over if it is not renewed for this long while the database is reachable.
LEASE_S = 5.0
# How often a waiting process polls. Notifications would not pass through a connection pooler.
POLL_S = 0.25
# The request that asks the lease holder to stop. Any other request is the name of a code copy to
# reload.
STOP: Final = "stop"
# The term also follows the clock, because a failover may have lost the newest term.
_NEXT_TERM: Final = "term = greatest(term + 1, (extract(epoch FROM now()) * 1000)::bigint)"
_HERE: Final = f"{ORIGIN} || '/' || current_database()"
_READ: Final = f"""
SELECT url = ?, record, holder, term, renewals, extract(epoch FROM now() - renewed)::float8,
    request, origin = {_HERE}
FROM deployment"""
# An unchanged record keeps its stored value, so that PostgreSQL does not write it again.
_RENEW: Final = f"""
UPDATE deployment SET term = $1, holder = $2, renewals = renewals + 1, renewed = now(),
    record = CASE WHEN $3 IN ('', record) THEN record ELSE $3 END,
    url = CASE WHEN $3 = '' THEN url ELSE $6 END,
    origin = CASE WHEN $3 = '' THEN origin ELSE {_HERE} END,
    run = CASE WHEN $4 = '' THEN run ELSE $4 END,
    request = CASE WHEN request = $5 THEN '' ELSE request END
WHERE term <= $1 RETURNING request"""
_CONFIRM: Final = f"""
UPDATE deployment SET origin = {_HERE}
WHERE origin <> {_HERE} AND $1 <> '' AND strpos(record, '"run":"' || $1) > 0"""


class LeaseState(NamedTuple):
    """The stored state of a deployment and its supervisor.

    `record` is None before the first start, and `holder` is None after the lease is released.
    `term` or `renewals` changes whenever the lease is taken or renewed. `request` is a request that
    a CLI command has left for the holder. Unless `is_confirmed`, the state may be a copy's.
    """

    record: DeploymentRecord | None = None
    holder: ProcessId | None = None
    term: int = 0
    renewals: int = 0
    age_s: float = 0.0
    request: str = ""
    is_confirmed: bool = True

    @property
    def is_own(self) -> bool:
        """Whether this process has the lease, perhaps after a `take` whose answer was lost."""
        return self.holder == this_process()

    def is_taken(self, age_s_max: float = float("inf")) -> bool:
        """Whether the holder may be alive; only a holder on this machine can be checked."""
        if self.holder is None:
            return False
        # A process that is alive may hold the lease of the original instead.
        is_proof = self.holder.is_exact and self.is_confirmed
        if is_local(self.holder) and (is_proof or not is_alive(self.holder)):
            return is_alive(self.holder)
        return self.age_s < age_s_max


def read_lease(url: DatabaseUrl) -> LeaseState:
    catalog, results = read_deployment(url, SqlQuery(_READ, [url.text]))
    if not catalog:
        return LeaseState()
    ((is_same_url, text, holder, *rest),) = results[0]
    state = LeaseState(
        msgspec.json.decode(text, type=DeploymentRecord) if text else None,
        msgspec.json.decode(holder, type=ProcessId) if holder else None,
        *rest,
    )
    if state.record is None or state.is_confirmed:
        return state
    return state._replace(record=_without_addresses(state.record, is_same_url=is_same_url))


def confirm_record(sql: Sql, run: str) -> None:
    """Confirm the record if it names this run, whose log may have outlived its supervisor."""
    sql.rows(_CONFIRM, [run])


def send_request(url: DatabaseUrl, request: str) -> bool:
    """Leave a request, and return whether it was stored. Only `STOP` replaces another request."""
    with borrowed(url) as connection:
        update = "UPDATE deployment SET request = ? WHERE request = '' OR ? RETURNING request"
        return bool(connection.rows(update, [request, request == STOP]))


def overwrite_record(url: DatabaseUrl, record: DeploymentRecord) -> None:
    """Write the record without holding the lease; the current holder loses the lease."""
    with borrowed(url) as connection:
        connection.rows(
            f"UPDATE deployment SET {_NEXT_TERM}, holder = '', record = ?, url = ?, "
            f"origin = {_HERE}",
            [_json(record), url.text],
        )


class RenewalWatch:
    """Times a lease by this process's own clock, and only while it keeps looking."""

    def __init__(self) -> None:
        self.saw_renewal = False
        self._seen: tuple[int, int] | None = None
        self._seen_s = 0.0
        self._looked_s = 0.0

    def has_expired(self, seen: tuple[int, int]) -> bool:
        """Note a freshly read term and count of renewals, and return whether the lease is over."""
        now_s = time.monotonic()
        self.saw_renewal |= self._seen not in (None, seen)
        if seen != self._seen or now_s - self._looked_s > 2 * RENEW_S:
            self._seen = seen
            self._seen_s = now_s
        self._looked_s = now_s
        return now_s - self._seen_s >= LEASE_S


class Lease:
    """This process's lease, which a background thread renews once the lease is taken.

    The thread calls `must_stop` once, when another process has taken the lease (`is_lost`) or a
    command asks the supervisor to stop (`request`). `saw_renewal` means that `try_take` has seen a
    live holder.
    """

    def __init__(self, url: DatabaseUrl, must_stop: Callable[[], None] = lambda: None) -> None:
        self._url = url
        self._must_stop = must_stop
        self.request = ""
        self.is_lost = False
        self._term = 0
        self._holder = _json(this_process())
        self._record = ""
        self._run = ""
        self._answered = ""
        # How often these values have changed, and how many of those changes the database has
        # stored.
        self._changes = 0
        self._written = 0
        self._renewed_s = 0.0
        self._watch = RenewalWatch()
        self._notes_replication = False
        self._changed = threading.Condition()

    def try_take(self, state: LeaseState) -> bool:
        """Take the lease if it is free or has expired.

        The lease has expired if repeated calls of this method have seen no renewal for `LEASE_S`.

        `state` must be freshly read. The lease's age proves nothing, since every lease is old after
        a database outage.
        """
        has_expired = self._watch.has_expired((state.term, state.renewals))
        is_free = has_expired or not state.is_taken() or state.is_own
        return is_free and self.take(state)

    def sees_renewal(self, state: LeaseState) -> bool:
        """Note a freshly read state as `try_take` does, but do not try to take the lease."""
        self._watch.has_expired((state.term, state.renewals))
        return self._watch.saw_renewal

    def take(self, state: LeaseState) -> bool:
        """Take the lease, unless it has been taken or renewed since `state` was read."""
        now_s = time.monotonic()
        seen = (state.term, state.renewals)
        is_open = state.record is not None and state.record.on_cluster
        with borrowed(self._url) as connection:
            taken = connection.rows(
                f"UPDATE deployment SET {_NEXT_TERM}, holder = ?, renewed = now(), "
                "request = CASE WHEN ? THEN request ELSE '' END "
                "WHERE term = ? AND renewals = ? RETURNING term, request",
                [self._holder, is_open, *seen],
            )
        if taken:
            (self._term, self.request) = taken[0]
            self._renewed_s = now_s
            threading.Thread(target=self._keep, name="raytx-lease", daemon=True).start()
        return bool(taken)

    @property
    def saw_renewal(self) -> bool:
        return self._watch.saw_renewal

    @property
    def is_punctual(self) -> bool:
        """Whether no renewal has been missed."""
        return not self.is_lost and time.monotonic() - self._renewed_s < 2 * RENEW_S

    @property
    def may_be_changing_hands(self) -> bool:
        """Whether a renewal has been missed, but a standby has not had ample time to take over."""
        return not self.is_punctual and time.monotonic() - self._renewed_s < 2 * LEASE_S

    @property
    def is_current(self) -> bool:
        """Whether the lease was renewed so recently that no other supervisor can have taken it."""
        return not self.is_lost and time.monotonic() - self._renewed_s < LEASE_S

    def write(
        self,
        wait_s: float,
        *,
        record: DeploymentRecord | None = None,
        run: str = "",
        answered: str = "",
    ) -> bool:
        """Have the thread write these values; return whether they were stored within `wait_s`.

        The thread keeps trying after `wait_s` has passed. `answered` names a request that has been
        carried out.
        """
        with self._changed:
            if record:
                self._record = _json(record)
                self._notes_replication = bool(record.all_settings.get(SETTING))
            self._run = run or self._run
            self._answered = answered
            self._changes += 1
            self._changed.notify_all()
            self._changed.wait_for(lambda: self.is_lost or self._written == self._changes, wait_s)
            return self._written == self._changes

    def release(self, wait_s: float) -> None:
        """Release the lease, so that another supervisor can take it at once.

        If the release fails, the lease simply expires.
        """
        with self._changed:
            if self._term and self._holder:
                self._holder = ""
                self.write(wait_s, answered=self._answered)

    def _keep(self) -> None:
        is_last = False
        has_called = False
        while not (is_last or self.is_lost):
            with self._changed:
                changes = self._changes
                is_last = not self._holder
                values = [self._term, self._holder, self._record, self._run, self._answered]
            # Ignore errors and keep trying, because the database may be unavailable for any length
            # of time.
            with suppress(RaytxError):
                self._renew(values, changes)
            if (self.is_lost or self.request == STOP) and self._holder and not has_called:
                has_called = True
                self._must_stop()
            with self._changed:
                if self._changes == changes:
                    self._changed.wait(RENEW_S)

    def _renew(self, values: list[object], changes: int) -> None:
        def renew(connection: PostgresConnection) -> Rows:
            rows = connection.rows(_RENEW, [*values, self._url.text])
            if rows and self._notes_replication:
                note_replication(connection)
            return rows

        began_s = time.monotonic()
        rows = run_repeatable(self._url, renew)
        with self._changed:
            if rows:
                self.request = rows[0][0]
                self._written = changes
                self._renewed_s = began_s
            self.is_lost = not rows
            self._changed.notify_all()


def _without_addresses(record: DeploymentRecord, *, is_same_url: bool) -> DeploymentRecord:
    """A restart or a failover keeps the URL, so only under that URL can the original come back."""
    if is_same_url and record.state == "stopped":
        return record
    return unconfirmed(record) if is_same_url and record.on_cluster else of_copy(record)


def _json(value: msgspec.Struct) -> str:
    return msgspec.json.encode(value).decode()
