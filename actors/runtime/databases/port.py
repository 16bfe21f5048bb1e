"""The connection and the session that each dialect gives to a lane."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.jobs import Receipt, Vote, Waits
from raytx.actors.runtime.handlers.operation import Refused
from raytx.actors.runtime.steps.ledger import Retention
from raytx.lending.link import Link
from raytx.lending.savepoints.constraints import Deferrables
from raytx.orchestrator.limits import LOCK_MS_MAX
from raytx.orchestrator.storage.place import Loss
from raytx.orchestrator.storage.postgres import app_transaction as app

T = TypeVar("T")

# The server frees the rows of a frozen process soon after a shard would have given up.
IDLE_MS_MAX: Final = LOCK_MS_MAX + 5_000
PURGED_MAX: Final = 5_000
FETCHED_AT_ONCE: Final = 2_000


class IdleLimit:
    """`raytx dev` lifts `IDLE_MS_MAX` in its process: no breakpoint stops a server's clock."""

    applies = True


class ServerWords(NamedTuple):
    """The parts of messages that name a server's own commands.

    Attributes:
        rollback: the statement that rolls a vote back.
        end_sessions: how to end the sessions whose numbers take the place of `{}`.
        unpreparable: ends the message about a transaction that uses an unsupported feature.
    """

    rollback: str
    end_sessions: str
    unpreparable: str = ""


class ServerConnection(Protocol):
    """One service's votes, receipts and sessions in its database.

    Every method may raise `psycopg.Error`. A purge keeps the service's newest receipt, which shows
    whether the database has lost commits, and the receipts from the lost window of each open loss.
    """

    @property
    def link(self) -> Link: ...

    @property
    def words(self) -> ServerWords: ...

    def close(self) -> None: ...

    def votes_max(self) -> int: ...

    def votes(self) -> dict[Vote, int]:
        """Return the service's prepared transactions, the oldest first, with their ages in ms."""

    def votes_of_all(self) -> list[tuple[str, str]]:
        """Return the `store` of every deployment's vote here, and the statement that undoes it."""

    def finish(self, vote: Vote, *, commits: bool) -> bool:
        """Commit or roll back a vote, and return False if this database does not have it."""

    def has_table(self) -> bool: ...

    def create_table(self) -> None:
        """Create the table of receipts. A role that may not do so can use an existing one."""

    def deferrables(self) -> Deferrables: ...

    def top(self) -> int:
        """Return the highest number of a receipt, or 0."""

    def number_of(self, vote: Vote, *, needs_seal: bool = False) -> int:
        """Return the number of the receipt that a vote has committed, or 0."""

    def find(self, prefix: str) -> Receipt | None:
        """Return the latest receipt with this prefix or encoded `OrderName`, without its steps."""

    def insert(self, receipt: Receipt) -> None: ...

    def receipts(self) -> Iterator[Receipt]:
        """Take a snapshot at once, and return its receipts in id order, without their steps."""

    def children(self, first: str) -> list[list[str]]:
        """Return the identity and id of each receipt of a subflow's child, from this id on."""

    def purge(self, retention: Retention, losses: Iterable[Loss]) -> None: ...

    def announce(self) -> None:
        """Show every other session that the service is running."""

    def is_watched(self, silent_s_max: int) -> bool:
        """Whether a session has just called `announce`."""

    def watchers(self, silent_s_max: int) -> set[int]:
        """Return the server's numbers for the sessions that show the service to be running."""

    def tickets(self) -> list[int]:
        """Return the tickets of the open transactions of all of the service's processes."""

    def interrupt(self, tickets: Iterable[int], *, ends: bool) -> None:
        """See `jobs.Interrupt`."""

    def may_signal(self) -> bool:
        """Whether `interrupt` reaches the sessions of other roles."""

    def waits(self) -> Waits: ...


class LaneSession(Protocol):
    """A connection that runs one execution's steps after another's.

    Methods may raise `psycopg.Error` and `TransactionLostError`.
    """

    deferrables: Deferrables

    @property
    def connection(self) -> ServerConnection: ...

    def begin(
        self, ticket: int, identity: str, timeouts: app.Timeouts, isolation: str, /
    ) -> jobs.Began: ...

    def read(self, timeouts: app.Timeouts, query: Callable[..., T], /, *arguments: Any) -> T: ...

    def enter_step(self, run: jobs.Run) -> None: ...

    def call(self, handler: Callable[[Any], T]) -> T | Refused:
        """Call the latest step's handler, after which the lane calls `keep` or `undo`."""

    def keep(self) -> None: ...

    def undo(self, position: int) -> None: ...

    def seal(self, seal: jobs.Seal) -> list[Callable[[], object]]:
        """Turn the steps into a vote, and return the functions to call after its commit."""

    def seal_advice(self) -> str:
        """Explain why the database may have refused the seal."""

    def rollback(self) -> None:
        """Undo all steps, unless they have been sealed."""

    def is_waiting(self) -> bool:
        """Whether a server has yet to answer. Any thread may ask."""

    def close(self) -> None: ...
