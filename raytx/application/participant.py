"""The interface through which deployments, the audit and tests use a service.

`raytx.testing` uses `LocalParticipant` to run a service in this process, without its actor.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, Protocol, runtime_checkable

import msgspec
from pydantic import BaseModel

from raytx.definitions.service_kind import ServiceKind
from raytx.errors import config_error
from raytx.storage.memory.journal import Journal
from raytx.storage.tables import StoreSnapshot

# This text completes the error message of `refuse_own_tables`.
NOT_ON_A_DIRECTORY = (
    "it cannot run on a data directory: specify the database that has those tables, with --data "
    "postgresql://..."
)


class Payloads(msgspec.Struct, frozen=True):
    """The request and result of a step as they are stored."""

    request: bytes
    result: bytes

    def __repr__(self) -> str:
        # Hide the payloads, because they may contain secrets.
        return "Payloads(...)"


class LedgerRow(msgspec.Struct, frozen=True):
    """One step as `audit` reads it, with its `operation`, `request`, `result` and `state`.

    Attributes:
        transaction: the transaction's id.
        step: the step's name.
        operation: the name of the operation that the step calls.
        state: PREPARED, REFUSED, COMMITTED or ROLLED_BACK; ASKED if a provider's answer is still
            missing; or DONE for a step that has run after the decision.
        request: the step's request.
        result: the stored result. It is plain data, except in fields that allow several types.
        code: the code of a refusal.
        message: the message of a refusal.
        attempts: the highest attempt number that the service has recorded.
        prepared_ms: when the record was first written, in Unix ms, or 0.
        finished_ms: when its state last changed, in Unix ms, or 0.
        payloads: the request and result as they are stored. This is set only if their models
            cannot be rebuilt from plain data.
        is_unanswered: whether the step went from ASKED to ROLLED_BACK without ever having a result.
    """

    transaction: str
    step: str
    operation: str
    state: str
    request: Any
    result: Any
    code: str
    message: str
    attempts: int
    prepared_ms: int
    finished_ms: int
    payloads: Payloads | None = None
    is_unanswered: bool = False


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

    # The step in the form of a PREPARED ledger row.
    row: LedgerRow
    execution: int
    # The position of this step among the steps that the transaction ran at this service.
    position: int
    # Maps each key to "shared", "exclusive", "quantity" or, in old rows, "insert". None stands for
    # ranges.
    locks: dict[str | None, str]
    # The keys that the step's commit will write or delete.
    writes: list[str]
    # The amount by which the commit will change each quantity.
    amounts: dict[str, int] = {}
    # Whether the step's part has ended. Its changes are then held, and it has no locks.
    is_held: bool = False


class ServiceAudit(msgspec.Struct):
    """The result of a service's own audit.

    Attributes:
        totals: integers by name.
        violations: human-readable descriptions, in the order in which they were found.
    """

    totals: dict[str, int]
    violations: list[str]


@runtime_checkable
class LedgerReader(Protocol):
    """A consistent, read-only snapshot of a service's database, even while the service runs."""

    def rows(self, transaction: str | None = None) -> Iterator[LedgerRow]:
        """Yield all rows, or one transaction's, in the order of ids."""

    def states(self) -> Iterator[StepState]:
        """Yield the state of every step, in the order of ids.

        This is much cheaper than `rows`, since it reads no request and no result.

        Raises:
            DefiniteError: E_STORE_REFUSED if the ledger cannot be read completely.
        """

    def locks(self, transaction: str | None = None) -> Iterator[LockedStep]:
        """Yield all lock rows, or one transaction's, in id order. `rows` omits lock rows."""

    def audit(self) -> ServiceAudit:
        """Run the service's own checks over state and ledger of this snapshot."""

    def close(self) -> None:
        """Release the snapshot."""


@runtime_checkable
class Participant(Protocol):
    """The interface that a deployment needs from a service; `actors.Service` implements it."""

    name: str
    raytx_kind: ServiceKind

    def operations(self) -> Mapping[str, bool]:
        """Map each operation's name to True if the operation prepares, or False if it is a perform.

        An operation that prepares also has a commit and a rollback handler. The exception is a
        serializable service, whose `transact_x` operations map to True but have neither handler.
        """

    def external_operations(self) -> set[str]:
        """Return the names of the operations that call other systems."""

    def check_settings(self) -> None:
        """Raise a `DefiniteError` if a setting is missing; called before anything is created."""

    def models_of_queries(self) -> Mapping[str, type[BaseModel]]:
        """Return the model of each query's request, by the query's name."""

    def actor_class(self) -> type:
        """Return the class that runs as a Ray actor, constructed as `cls(ParticipantSpec)`."""

    def reader(self, snapshot: StoreSnapshot) -> LedgerReader:
        """Return a reader for a snapshot of the service's store. The reader closes the snapshot."""

    def local(self, journal: Journal, watch: Watch | None = None) -> LocalParticipant:
        """Run the service in this process on a journal, without an actor, thread or network."""

    def local_reader(self, journal: Journal) -> LedgerReader:
        """Read the contents of a journal."""

    def local_history(self, journal: Journal) -> Iterator[StepState]:
        """Yield every state that any step had in a journal, in the order of writing."""


def refuse_own_tables(services: Iterable[Participant], consequence: str) -> None:
    """Refuse a `SqlService` in an environment where the service's own tables cannot exist.

    Raises:
        DefiniteError: E_CONFIG, naming the service; the message ends with the consequence.
    """
    for service in services:
        if service.raytx_kind is ServiceKind.SQL:
            raise config_error(
                f"service {service.name!r} is a SqlService, with tables of its own in PostgreSQL, "
                f"so {consequence}"
            )


def refuse_in_memory(services: Iterable[Participant]) -> None:
    """Raise E_CONFIG for a service whose handlers need PostgreSQL."""
    for service in services:
        if service.raytx_kind.uses_sql:
            raise config_error(why_not_in_memory(service))


def why_not_in_memory(service: Participant) -> str:
    kind = service.raytx_kind.value
    command = "`raytx test MODULE:FLOW --postgres URL --schema FILE`"
    if getattr(service, "raytx_prepares_early", False):
        kind = "WebService"
        command = "`raytx test MODULE:FLOW`"
    elif service.raytx_kind is ServiceKind.DATABASE:
        command += " (`--mysql URL` for MySQL)"
    is_sql = service.raytx_kind is ServiceKind.SQL
    tool = "raytx.testing.SqlServiceBench(service, url)" if is_sql else "the raytx_client fixture"
    return (
        f"service {service.name!r} is a {kind}, so it cannot run in memory: replace it with "
        f"raytx.testing.with_fakes(app, fake), or test the real one with {tool} or {command}"
    )


class ParticipantSpec(msgspec.Struct, frozen=True):
    """The constructor argument of a service's actor.

    It is plain data, so that a restarted actor receives the same values.
    """

    name: str
    # The app's import path.
    app: str
    data_dir: str
    # The deployment's name, which is also its Ray namespace.
    deployment: str
    # The id of the run, which changes at every start.
    run: str
    # The `Settings`, encoded as msgpack.
    settings: bytes
    # For a `DatabaseService`, the number of processes that run its handlers.
    workers: int = 1


class Mail(NamedTuple):
    """An encoded `ReplyBundle` that one call of `LocalParticipant.run_round` sends to one peer."""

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


# A wrapper that calls the handler, and passes on its result or exception.
Watch = Callable[[HandlerCall, Callable[[], Any]], Any]


class LocalParticipant(Protocol):
    """A service running in this process on a journal, with the real handlers, ledger and rules.

    The service has no threads. Instead, the test calls `run_round` while `busy` is true, and calls
    `answer` for every key in `asked`.
    """

    @property
    def asked(self) -> list[tuple[str, str]]:
        """The steps whose external call has started and not returned."""

    @property
    def busy(self) -> bool:
        """Whether messages are waiting for the next call of `run_round`."""

    def query(self, name: str, request: bytes) -> bytes:
        """Run a query, and return the encoded answer.

        Args:
            name: the query's name.
            request: the encoded request.

        Raises:
            DefiniteError: E_INVALID_INPUT, E_SERVICE_ERROR, E_TOO_LARGE, or the code of a refusal.
        """

    @property
    def values(self) -> Mapping[str, bytes]:
        """The service's state: the encoded value of every key."""

    def lock_rows(self) -> list[Any]:
        """Return the stored `LockRow` of each locking step."""

    def arrive(self, payload: bytes) -> None:
        """Receive an encoded `CommandBundle`."""

    def run_round(self, wall_ms: int, now_ms: int) -> list[Mail]:
        """Handle the waiting messages as one round, and return replies that are already durable.

        Args:
            wall_ms: Unix ms.
            now_ms: monotonic ms.

        Raises:
            OSError: the outcome is unknown, so this process must exit.
            SupersededError: nothing was done.
        """

    def answer(self, key: tuple[str, str]) -> None:
        """Let an external call return, and handle the messages that were waiting for that call."""
