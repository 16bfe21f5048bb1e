"""All that a *dialect* must supply, so that a `DatabaseService` can run on its kind of server.

The server needs savepoints, and prepared transactions that outlive a crash and that any session
can finish. They must keep their written rows locked, and survive the reset of a session. A replica
may lack some, so treat a read-only server as unreachable. A dialect is a sibling folder, with:

- a module `dialect`, whose functions make it a `Dialect`;
- a subclass each of `ServerConnection` and `LaneSession`. Their methods with a body are optional;
- the folder's name in the attribute `raytx_dialect` of the classes of its `ServerConnection`, its
  errors and its handlers' `db`, and under the key "dialect" of its connection options.
  Anything without that name counts as PostgreSQL's;
- a `lending.link.Link`, on which `LaneSession.call` makes a `Loan` and runs the handler through
  `watching`. They report hazards, such as a write outside the step; see also `adapters/`.

Outside that folder, add an extra of the same name to `pyproject.toml`, and the URL schemes, driver
and Django vendor to `dialect.py`. `raytx test` also needs a scratch database in
`raytx/testing/databases/`, a `ScratchControl`, and an option like `--mysql`; `raytx dev` needs a
private server. List the folder in the architecture test, and add the dialect to the `each_dialect`
tests.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import Enum, auto
from typing import Any, Final, NamedTuple, Protocol

from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.jobs import ExecutionId, FailureCause, Receipt, Waits
from raytx.actors.runtime.handlers.operation import Refused
from raytx.actors.runtime.steps.ledger import Retention
from raytx.hazards.rules import HazardRules
from raytx.limits import LOCK_MS_MAX
from raytx.storage.app_sql import Timeouts
from raytx.storage.connection_limit import ConnectionLimit
from raytx.storage.place import Loss

Handler = Callable[[Any], Any]
Warn = Callable[[str], None] | None
Attempted = jobs.Answer | BaseException

# The server frees the rows of a frozen process soon after a shard would have given up.
IDLE_MS_MAX: Final = LOCK_MS_MAX + 5_000
PURGED_MAX: Final = 5_000
FETCHED_AT_ONCE: Final = 2_000


class Dialect(Protocol):
    """Functions that receive bad settings raise E_CONFIG, without quoting a password."""

    def options_of(self, service: str, url: str) -> dict[str, Any]:
        """Parse a URL into connection options. "host", "port" and "dbname" name the database."""

    def options_of_django(self, service: str, wrapper: Any) -> dict[str, Any]: ...

    def with_alias(
        self, of_url: Mapping[str, Any], of_alias: Mapping[str, Any], /
    ) -> Mapping[str, Any]:
        """Return the connection options of a `DjangoService` that has a URL of its own."""

    def ignored_settings(self, service: Any, options: Mapping[str, Any]) -> Iterable[str]:
        """Describe the settings with which a step differs from the app's own connections."""

    def check_database(self, service: Any, *, needs_votes: bool) -> None:
        """Raise E_CONFIG if the server answers, but cannot be used. This changes nothing.

        Refuse tables without rollback, and any isolation level, `engine` or kind of handler that
        the dialect cannot run. Only PostgreSQL can serve a `WebService` (`raytx_prepares_early`).
        A server that is down passes, because the other databases may have votes to finish, so a
        session's first `begin` must check the server's settings too.
        """

    def server_of(self, connection: Any, database: str) -> DatabaseServer: ...

    def explain_full_server(self, options: Mapping[str, Any], refusal: str, /) -> str:
        """Say who holds the connections, after a login was refused for lack of them."""

    def opener_for(self, connector: Any) -> Callable[[str], ServerConnection]:
        """Return a function that connects with `connector.current_options()`, given a *store*."""

    def session_on(self, on: Any, service: Any, warn: Warn, rules: HazardRules, /) -> LaneSession:
        """Make a session on a `ServerConnection`. `warn` reports a fault in the app's code."""

    def diagnose(self, error: BaseException) -> Diagnosis | None:
        """Classify an exception, or return None if it is not one of this dialect's errors."""

    def with_sqlalchemy(self, kind: type | None, db: Any, handler: Handler) -> Any:
        """Call a handler with this class of `db`. Only a step's own connection is replaced."""

    def with_django(self, service: Any, db: Any, handler: Handler) -> Any:
        """Call a handler while Django uses `db`, if that is a step's own connection."""


class ServerConnection(Protocol):
    """One service's votes, receipts and sessions. Every method may raise the dialect's errors.

    Services may share a database, so each of these is marked with the service's id, its *store*.
    """

    words: ServerWords

    def close(self) -> None: ...

    def is_closed(self) -> bool:
        """Whether the connection has ended, so that a failed job may be repeated on a new one."""

    def votes(self) -> dict[ExecutionId, int]:
        """Return the service's prepared transactions, the oldest first, with their ages in ms."""

    def votes_of_all(self) -> list[tuple[str, str]]:
        """Return the store of every deployment's vote here, and the statement that undoes it."""

    def finish(self, vote: ExecutionId, *, commits: bool) -> bool:
        """Commit or roll back a vote, and return False if this database does not have it."""

    def has_table(self) -> bool: ...

    def create_table(self) -> None:
        """Create `raytx_receipts` if it is missing. A store's identities and ids are unique.

        An identity has up to 2,900 bytes, and contains "do:" if it is that of a subflow's child.
        """

    def top(self) -> int:
        """Return the highest number of a receipt, or 0."""

    def number_of(self, vote: ExecutionId, *, needs_seal: bool = False) -> int:
        """Return the number of a vote's committed receipt, or 0. Only web apps leave out a seal."""

    def find(self, prefix: str) -> Receipt | None:
        """See `jobs.FindReceipt`. The row has no steps."""

    def row_of(self, transaction: str) -> Receipt | None:
        """Return a transaction's committed receipt or tombstone."""

    def fence(self, up_to: ExecutionId) -> Receipt:
        """See `jobs.FenceOff`; return the transaction's row. Wait at most a second for a lock."""

    def rewrite_steps(self, transactions: Sequence[str], change: Callable[[bytes], bytes]) -> None:
        """Durably replace the `steps` of these transactions' receipts."""

    def mark_committed(self, barriers: Sequence[str], number: int) -> set[str]:  # noqa: ARG002 - for dialects
        """See `jobs.MarkCommitted`. The commit must be durable."""
        return set()

    def begin_snapshot(self) -> None:
        """Open a transaction that only reads, and sees the database as of its first query."""

    def barriers(self, after: str, before: str) -> list[Receipt]:
        """Return the first few barriers whose `txn` lies between these texts, in that order."""

    def insert(self, receipt: Receipt) -> None: ...

    def receipts(self) -> Iterator[Receipt]:
        """Take a snapshot at once, and return its receipts in id order, without their steps."""

    def latest_receipts(self, after: int) -> list[Receipt]:
        """Return the newest receipts above a number, at most `FETCHED_AT_ONCE`, without steps."""

    def children(self, first: str) -> list[list[str]]:
        """Return the identity and id of each receipt of a subflow's child, from this id on."""

    def purge(self, retention: Retention, losses: Iterable[Loss]) -> None:
        """See `jobs.Purge`. Delete at most `PURGED_MAX` receipts, and wait for no lock."""

    def announce(self) -> None:
        """Show every other session that the service is running."""

    def watchers(self, silent_s_max: int) -> set[int]:
        """Return the server's numbers for the sessions that have recently called `announce`."""

    def tickets(self) -> list[int]:
        """Return the tickets of the open transactions of all of the service's processes."""

    def interrupt(self, tickets: Iterable[int], *, ends: bool) -> None:
        """See `jobs.Interrupt`."""

    def waits(self) -> Waits: ...

    def is_watched(self, silent_s_max: int) -> bool:
        return bool(self.watchers(silent_s_max))

    def end_marked(self, _mark: str, /) -> int:
        """End a replica's sessions, and return their number. Only PostgreSQL's have marks."""
        return 0

    def votes_max(self) -> int:
        return sys.maxsize

    def room(self) -> jobs.ServerRoom:
        return jobs.ServerRoom()

    def deferrables(self) -> tuple[bool, ...]:
        """Return the database's kinds of deferrable constraint, for `LaneSession.deferrables`."""
        return ()

    def may_signal(self) -> bool:
        """Whether `interrupt` reaches the sessions of a web app."""
        return False


class LaneSession(Protocol):
    """Runs one execution's steps after another's, on the `connection` that its subclass sets.

    Methods may raise the dialect's errors, or `TransactionLostError`.
    """

    connection: ServerConnection
    deferrables: Any = None
    permit: jobs.LinePermit | None = None

    def begin(
        self, ticket: int, identity: str, limits: Timeouts, isolation: str, /
    ) -> jobs.BeginResult:
        """See `jobs.Begin`. The server must end the transaction after `IDLE_MS_MAX` of silence."""

    def enter_step(self, run: jobs.Run) -> None:
        """Set the savepoint for the command's position."""

    def call[T](self, handler: Callable[[Any], T]) -> T | Refused:
        """Call the step's handler with a `db` on which it cannot end the transaction.

        If its SQL raises, remove any values from the exception, and have one of the dialect's
        errors among its causes. The lane then calls `keep` or `undo`.
        """

    def keep(self) -> None:
        """Raise if the step cannot be kept although its handler has succeeded."""

    def undo(self, position: int) -> None: ...

    def seal(self, seal: jobs.Seal) -> list[Callable[[], object]]:
        """Turn the steps into a vote, and return the functions to call after its commit.

        With `seal.commits`, commit them durably instead.
        """

    def after_commit(self) -> list[Callable[[], object]]:
        """Return the functions that `seal` would return."""
        return []

    def rollback(self) -> None:
        """Undo all steps unless they have been sealed, and reset the session."""

    def read[T](self, limits: Timeouts, query: Callable[..., T], /, *arguments: Any) -> T:
        """Like `call`, but in a read-only transaction of its own, with one snapshot."""

    def is_waiting(self) -> bool:
        """Whether a server has yet to answer. Any thread may ask."""

    def close(self) -> None:
        self.connection.close()

    def run_step(self, attempt: Callable[[], Attempted]) -> Attempted:
        """`attempt` runs the step, and undoes it unless it succeeds, so it may be called again."""
        return attempt()

    def seal_advice(self) -> str:
        """Explain why the database may have refused the seal."""
        return ""


class Diagnosis(NamedTuple):
    """What a database's error means. A lane ends its connection if raytx's own statement fails."""

    # The exception itself, or its translation if it comes from one of the app's other drivers.
    error: Exception
    # What it does to a handler's step: RAISED, CONSTRAINT, INVALID, LOCKED, STALE or CONFLICT.
    cause: FailureCause
    # Whether it is an outage or a conflict, which the service's `refusals` must not match.
    may_pass: bool
    # Its text without any row's values, and one line for an operator.
    text: str
    summary: str
    case: SpecialCase | None = None


class SpecialCase(Enum):
    """The errors that get a treatment of their own. A server need not have all of them."""

    # `interrupt`, or a time limit, has ended the statement.
    CANCELLED = auto()
    # The app has chosen not to wait for a lock, so `refusals` may match after all.
    NOWAIT = auto()
    # The service's role lacks a privilege.
    DENIED = auto()
    # The server, or its pooler, has refused a login because it has too many connections.
    NO_ROOM = auto()
    # Another session is finishing the same vote.
    VOTE_BUSY = auto()
    # A unique, foreign or exclusion key is violated, perhaps by a row that the snapshot lacks.
    KEY = auto()
    # A handler has destroyed its step's savepoint.
    NO_SAVEPOINT = auto()
    # These explain a failed seal: the order has a receipt, all of `votes_max` are in use, or the
    # steps have used a feature that cannot be prepared.
    SECOND_RECEIPT = auto()
    NO_SLOT = auto()
    UNPREPARABLE = auto()
    # A query, or a trigger during a seal, was not allowed to write.
    READ_ONLY = auto()


class ServerWords(NamedTuple):
    """The parts of messages that name a server's own commands."""

    # The statement that rolls a vote back.
    rollback: str
    # How to end the sessions whose numbers take the place of `{}`.
    end_sessions: str
    # The end of the message for `SpecialCase.UNPREPARABLE`.
    unpreparable: str = ""


class DatabaseServer(NamedTuple):
    """What `raytx doctor` reports about the server of a service's database."""

    # The same for all databases of one server, whichever address leads to it.
    identity: str
    # None if the server has no limit on prepared transactions.
    votes_max: int | None
    database: str
    # The settings with which a crash can lose votes, each with its remedy.
    risks: tuple[tuple[str, str], ...] = ()
    limits: tuple[ConnectionLimit, ...] = ()


class IdleLimit:
    """`raytx dev` lifts `IDLE_MS_MAX` in its process: no breakpoint stops a server's clock."""

    applies = True
