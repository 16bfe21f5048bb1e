"""What a deployment, the audit and the tests need to know of a service.

`raytx.testing` drives a service in this process, without its actor, by `LocalParticipant`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, Protocol, runtime_checkable

import msgspec
from pydantic import BaseModel

from raytx.orchestrator.errors import config_error
from raytx.orchestrator.storage.memory.journal import Journal
from raytx.orchestrator.storage.tables import StoreSnapshot

# Consequences for `refuse_own_tables`
NOT_ON_A_DIRECTORY = (
    "it cannot run on a data directory: name the database of these tables, --data postgresql://..."
)
NOT_IN_MEMORY = (
    "it cannot run in memory: test it with raytx.testing.SqlServiceBench(service, url), and its "
    "saga with `raytx test MODULE:SAGA --postgres URL --schema FILE`"
)


class Payloads(msgspec.Struct, frozen=True):
    """The request and result of a step as they are stored."""

    request: bytes
    result: bytes

    def __repr__(self) -> str:
        # They may hold secrets
        return "Payloads(...)"


class LedgerRow(msgspec.Struct, frozen=True):
    """One row of a service's ledger, as the audit and `raytx show` read it."""

    transaction: str
    step: str
    operation: str
    # ASKED, PREPARED, REFUSED, COMMITTED, ROLLED_BACK, DONE
    state: str
    request: Any
    # The stored vote: plain data, except in fields of several types
    result: Any
    code: str
    message: str
    attempts: int
    # Unix ms of the first write, 0 if none
    prepared_ms: int
    # Unix ms of the last transition, 0 if none
    finished_ms: int
    # Set only if plain data is not enough to make the models of request and result
    payloads: Payloads | None = None


class StepState(msgspec.Struct, frozen=True, gc=False):
    """The state of one step in a ledger, without request and result."""

    transaction: str
    step: str
    operation: str
    state: str


class LockedStep(msgspec.Struct, frozen=True):
    """A lock row: a step at a serializable service that has voted yes and awaits the decision.

    The step has no ledger row yet, and its writes are not in the state.
    """

    # As the ledger would have it, PREPARED
    row: LedgerRow
    execution: int
    # Orders the steps of one transaction at this service as they ran
    position: int
    # "shared", "exclusive" or "insert" by key; the key None is the set of all keys
    locks: dict[str | None, str]
    # The keys that its commit writes or deletes
    writes: list[str]


class ServiceAudit(msgspec.Struct):
    """The result of a service's own audit.

    Attributes:
        totals: integers by name.
        violations: texts for a person, the first violation first.
    """

    totals: dict[str, int]
    violations: list[str]


@runtime_checkable
class LedgerReader(Protocol):
    """A read-only view of one service's database: a consistent snapshot, also beside its owner."""

    def rows(self, transaction: str | None = None) -> Iterator[LedgerRow]:
        """Yield all rows, or one transaction's, in the order of ids."""

    def states(self) -> Iterator[StepState]:
        """Yield the state of every step, in the order of ids.

        This is much cheaper than `rows`, since it reads no request and no result.

        Raises:
            DefiniteError: E_STORE_REFUSED where the ledger cannot be read to its end.
        """

    def locks(self, transaction: str | None = None) -> Iterator[LockedStep]:
        """Yield all lock rows, or one transaction's, in id order; `rows` does not have them."""

    def audit(self) -> ServiceAudit:
        """Run the service's own checks over state and ledger of this snapshot."""

    def close(self) -> None:
        """Release the snapshot."""


@runtime_checkable
class Participant(Protocol):
    """What a deployment needs to know of a service; `actors.Service` implements it."""

    name: str
    # Whether its state is in the app's own tables in PostgreSQL, and not in its store
    has_own_tables: bool
    # Whether it is a `SerializableService`: each of its steps is a locking step
    is_serializable: bool

    def operations(self) -> Mapping[str, bool]:
        """Return the operations by name: True for those that prepare, False for performs.

        An operation that prepares has a commit and a rollback too, unless the service is
        serializable: its `transact_x` operations are all True.
        """

    def external_operations(self) -> set[str]:
        """Return the names of the operations that call other systems."""

    def check_settings(self) -> None:
        """Raise a `DefiniteError` where the service lacks a setting, before anything is created."""

    def models_of_queries(self) -> Mapping[str, type[BaseModel]]:
        """Return the model of each query's request, by the query's name."""

    def actor_class(self) -> type:
        """Return the class that runs as a Ray actor, constructed as `cls(ParticipantSpec)`."""

    def reader(self, snapshot: StoreSnapshot) -> LedgerReader:
        """Read a snapshot of the service's store; the reader closes it."""

    def local(self, journal: Journal, watch: Watch | None = None) -> LocalParticipant:
        """Run the service on a journal, in this process, without actor, thread or network."""

    def local_reader(self, journal: Journal) -> LedgerReader:
        """Read the contents of a journal."""

    def local_history(self, journal: Journal) -> Iterator[StepState]:
        """Yield every state that any step had in a journal, in the order of writing."""


def refuse_own_tables(services: Iterable[Participant], consequence: str) -> None:
    """Refuse a `SqlService` where its tables cannot be.

    Raises:
        DefiniteError: E_CONFIG, naming the service; the message ends with the consequence.
    """
    for service in services:
        if service.has_own_tables:
            raise config_error(
                f"service {service.name!r} is a SqlService, with tables of its own in PostgreSQL, "
                f"so {consequence}"
            )


class ParticipantSpec(msgspec.Struct, frozen=True):
    """What a service's actor is constructed with.

    It is plain data, so that a restarted actor gets the same.
    """

    name: str
    # Import path
    app: str
    data_dir: str
    # Name of the deployment: the Ray namespace
    deployment: str
    # Changes at every `up`
    run: str
    # Msgpack of `Settings`
    settings: bytes


class Mail(NamedTuple):
    """What one turn sends: an encoded `ReplyBatch` for one peer."""

    peer: str
    payload: bytes


class HandlerCall(NamedTuple):
    """One call of a handler that a service is about to make.

    Attributes:
        part: "prepare", "commit", "rollback", "perform", "transact" or "query".
        operation: the operation's name, or the query's.
        transaction: the transaction's id; "" for a query.
        step: the step's name; "" for a query.
        request: the handler's input.
        result: the vote, at commit and rollback.
    """

    part: str
    operation: str
    transaction: str
    step: str
    request: BaseModel
    result: BaseModel | None


# Calls the handler, and returns or raises what the handler does
Watch = Callable[[HandlerCall, Callable[[], Any]], Any]


class LocalParticipant(Protocol):
    """One process of a service over its journal, with the real handlers, ledger and rules.

    It has no threads: the test calls `turn` while it is `busy`, and `answer` for every key in
    `asked`.
    """

    @property
    def asked(self) -> list[tuple[str, str]]:
        """The steps whose external call has started and not returned."""

    @property
    def busy(self) -> bool:
        """Whether messages wait for a turn."""

    def query(self, name: str, request: bytes) -> bytes:
        """Ask a query; returns the encoded answer.

        Args:
            name: of the query.
            request: encoded.

        Raises:
            DefiniteError: E_INVALID_INPUT, E_SERVICE_ERROR, E_TOO_LARGE, or the code of a refusal.
        """

    @property
    def values(self) -> Mapping[str, bytes]:
        """The service's state: the encoded value of every key."""

    def arrive(self, payload: bytes) -> None:
        """Receive an encoded `CommandBatch`."""

    def turn(self, wall_ms: int, now_ms: int) -> list[Mail]:
        """Handle the waiting messages as one batch; everything that it returns is durable.

        Args:
            wall_ms: Unix ms.
            now_ms: monotonic ms.

        Raises:
            OSError: the outcome is unknown; this process must end.
            SupersededError: nothing was done.
        """

    def answer(self, key: tuple[str, str]) -> None:
        """Let an asynchronous part answer: the messages that wait for it are handled again."""
