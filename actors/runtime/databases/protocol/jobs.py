"""The jobs that a service gives to its own database, and their results.

A *lane* is one connection, which runs its jobs in order. Each open transaction has a lane to
itself. Any job may give a `Failure` instead of the result that its docstring names.
"""

from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from raytx.actors.runtime.steps.ledger import Retention
from raytx.errors import ErrorCode
from raytx.limits import clipped
from raytx.storage.place import Loss
from raytx.wire.messages import Command, Wire
from raytx.wire.reasons import Reason

# These lanes run no handlers, so lock waits cannot delay them. The others are numbered from 0.
FINISH_LANE: Final = -1
WATCH_LANE: Final = -2
WITHOUT_PREPARING: Final = (
    "set commits_last = True on the service, which one database of each flow may do, or write "
    "direct steps, with prepare_ and rollback_ handlers"
)


class ExecutionId(NamedTuple):
    """Names one execution of a transaction, and so also its prepared transaction if any."""

    transaction: str
    execution: int


class Answer(NamedTuple):
    """A step's result or, if `code` is set, its refusal."""

    result: bytes
    code: str = ""
    message: str = ""


class Receipt(NamedTuple):
    """The row that commits together with a flow's changes, and so proves that they committed.

    Attributes:
        identity: names the order, and stays the same if a restore makes the order begin again.
        number: rises with every seal, so the highest one shows whether commits were lost.
        steps: the steps and their answers, as `entries` encodes them.
        former: another identity with which a new receipt must conflict; it is not stored.
        sealed_ms: when the database stored the row, in Unix ms; 0 unless it was looked up.
    """

    identity: str
    transaction: str
    execution: int
    number: int
    steps: bytes
    former: str = ""
    sealed_ms: int = 0


class FailureCause(Enum):
    """Why a job has failed; see `KEEPS_TRANSACTION` for the effect on an open transaction."""

    # The handler raised, violated a constraint, or caused another error of the database that a
    # retry will not cure. Its step was undone.
    RAISED = auto()
    CONSTRAINT = auto()
    INVALID = auto()
    # The request, the result or the whole transaction can never be accepted.
    MISFIT = auto()
    # The server has no room to note further reads; see `predicate_locks`. The step was undone.
    NO_PREDICATE_LOCK = auto()
    # A lock timeout. Unless it ended a seal, only its step was undone.
    LOCKED = auto()
    # A serialization failure, because another transaction has changed a row that this one needs.
    STALE = auto()
    # A serialization failure, because reads and writes may depend on each other in a cycle.
    ENTANGLED = auto()
    # A deadlock, a lock that the app would not wait for, or a second receipt for the same order.
    CONFLICT = auto()
    # A web app has ended a transaction that stayed open for too long.
    EXPIRED = auto()
    # The connection or the transaction was lost. A seal or a commit may still have taken effect.
    LOST = auto()
    # The same, because the worker has stopped answering during the job, which may have killed it.
    WORKER_LOST = auto()
    UNREACHABLE = auto()
    # A `Begin` has got no connection, because the server or its pooler has none to spare.
    NO_ROOM = auto()
    # Its login has failed for another reason, but other lanes are connected.
    NO_LOGIN = auto()


# After these, the earlier steps of an open transaction are intact. So they are after a step's
# `LOCKED`, which counts as a conflict. Every other cause leaves the transaction unusable.
KEEPS_TRANSACTION: Final = (
    FailureCause.RAISED,
    FailureCause.CONSTRAINT,
    FailureCause.INVALID,
    FailureCause.MISFIT,
    FailureCause.NO_PREDICATE_LOCK,
)
NOT_SERIALIZABLE: Final = (FailureCause.STALE, FailureCause.ENTANGLED)
CONFLICTS: Final = (FailureCause.LOCKED, FailureCause.CONFLICT, *NOT_SERIALIZABLE)
# After these, nothing has run, and the flow can wait for another lane.
NO_CONNECTION: Final = (FailureCause.NO_ROOM, FailureCause.NO_LOGIN)


class Failure(NamedTuple):
    cause: FailureCause
    code: str
    message: str
    retry_after_ms: int = 0
    reason: Reason = Reason.OTHER
    # Whether the step might succeed with a newer snapshot than that of its open transaction.
    may_be_stale: bool = False


def without_votes(service: str, connections_max: int) -> str:
    return (
        f"service {service!r} needs prepared transactions, but its database server has "
        f"max_prepared_transactions = 0: set it to at least {connections_max} on the standbys and "
        f"then on the primary, and restart them. To keep the server as it is, {WITHOUT_PREPARING}"
    )


def without_slot(text: str) -> Failure:
    """Describe a failed PREPARE. The flow runs again, which frees its slots in other databases."""
    message = (
        f"its database cannot prepare another transaction ({text}): raise PostgreSQL's "
        "max_prepared_transactions, or lower the services' connections_max"
    )
    return Failure(FailureCause.CONFLICT, ErrorCode.UNAVAILABLE, clipped(message))


def without_predicate_lock(text: str) -> Failure:
    message = (
        f"its database has run out of predicate locks ({text}): end slow transactions at "
        "SERIALIZABLE sooner, or raise PostgreSQL's max_pred_locks_per_transaction"
    )
    return Failure(
        FailureCause.NO_PREDICATE_LOCK,
        ErrorCode.UNAVAILABLE,
        clipped(message),
        reason=Reason.PASSING_ERROR,
    )


def behind_outsiders(service: str, text: str) -> str:
    return clipped(
        f"another program or service keeps changing the rows that {service!r} needs ({text}). Set "
        'the service\'s transaction_isolation to "READ COMMITTED", at which a step waits for such '
        "writers. Then all its handlers must lock each row on which they base a decision"
    )


class StepFailedError(Exception):
    """Ends a handler with a failure that its session has already classified."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.message)
        self.failure = failure


class Seal(Wire, frozen=True, tag=True):
    """Delete the receipt that `Begin` found, insert a new one, and prepare the transaction.

    The new receipt also replaces a tombstone that forbids only earlier executions.

    With `commits`, the transaction commits instead, and the callbacks of a direct step run. If the
    seal `decides`, the result is True if there are callbacks, which then wait for a `Finish`.
    """

    receipt: Receipt
    replaces: Receipt | None
    commits: bool = False

    @property
    def decides(self) -> bool:
        """Whether this commits a flow's `transact_` steps, and not a direct step."""
        return self.commits and self.receipt.execution > 0


class LinePermit(Wire, frozen=True):
    """Lets a transaction take its snapshot as soon as those with these tickets have committed.

    They must have had a `LinePermit` too. A dialect may ignore this, which only costs reruns.
    """

    follows: tuple[int, ...]


class Begin(Wire, frozen=True, tag=True):
    """Open a transaction whose session is named by the ticket. The result is a `BeginResult`.

    Attributes:
        first: a step to run in the same job, which saves two hand-offs between threads.
        mark: the receipt that the database must not have lost for `first` to run.
        is_suspect: whether one of the flow's steps may have killed a process.
        number: the `Run.number` of `first`.
        suspended: the result of `Suspend`, if the earlier steps ran on another lane.
        seal: the `Run.seal` of `first`.
        only_connects: whether the step is a query, which opens a transaction of its own.
        permit: set if the flow has stood in one of the `RerunLines`.
    """

    ticket: int
    identity: str
    first: Command | None = None
    mark: int = 0
    is_suspect: bool = False
    number: int = 0
    suspended: bytes = b""
    seal: Seal | None = None
    only_connects: bool = False
    permit: LinePermit | None = None

    def then(self, result: object) -> Run | None:
        """Return the job of the first step, unless the core must see this result first."""
        is_usual = (
            isinstance(result, BeginResult) and not result.receipt and result.top >= self.mark
        )
        return Run(self.first, self.number, self.seal) if self.first and is_usual else None


class BeginResult(NamedTuple):
    """The committed receipt with the order's identity. `top` is the highest receipt's number."""

    receipt: Receipt | None
    top: int
    # One of these is the result of `Begin.first`, if that step has run.
    answer: Answer | None = None
    failure: Failure | None = None

    def with_result(self, ran: Answer | Failure) -> BeginResult:
        return self._replace(failure=ran) if isinstance(ran, Failure) else self._replace(answer=ran)


class Run(Wire, frozen=True, tag=True):
    """Call a handler in a savepoint, which a refusal rolls back. The result is an `Answer`."""

    command: Command
    # The number for the receipt, if the step prepares its transaction at once.
    number: int = 0
    # For a direct step, the commit that follows in the same job; see `seal_after`.
    seal: Seal | None = None


class Undo(Wire, frozen=True, tag=True):
    """Roll back the step at this position and all later ones."""

    position: int


class Suspend(Wire, frozen=True, tag=True):
    """Return what `Begin` needs to continue a web service's steps on any lane, or None.

    The result is None if the steps have a write, which only this lane can seal.
    """


class Finish(Wire, frozen=True, tag=True):
    """Roll back the lane's open transaction, and finish the votes of these executions.

    Missing votes are skipped. The result is a `Finished`.
    """

    transaction: str
    rollbacks: tuple[int, ...] = ()
    commit: int = 0


class Finished(NamedTuple):
    """`number` is that of the receipt of the execution to commit, or 0 if there is no receipt.

    In that case, `rollback` names the statement with which somebody may have ended the vote.
    """

    number: int
    rollback: str = ""


class FindReceipt(NamedTuple):
    """Return the `most_relevant` row with this identity prefix or encoded `OrderName`, or None."""

    prefix: str


class FenceOff(NamedTuple):
    """Make sure that no execution up to this one commits from now on; see `tombstones`.

    The result is a `FencedOff`. The job always writes, so that it waits until a synchronous
    standby has the transaction's receipt too.
    """

    up_to: ExecutionId


class FencedOff(NamedTuple):
    # The transaction's receipt, or None if a tombstone has taken its place.
    receipt: Receipt | None
    # The highest number of any receipt in the database.
    highest_number: int


class EraseDecisions(NamedTuple):
    """Remove the copies of these transactions' decisions from their receipts."""

    transactions: Sequence[str]


class MarkCommitted(NamedTuple):
    """Turn the applied barriers with these identities into committed ones, with this number.

    The result is the set of the identities that are committed now. A dialect may leave any out.
    """

    barriers: Sequence[str]
    number: int


class Survey(NamedTuple):
    """Create the table of receipts if it is missing, and return a `Surveyed`."""


class FindRoom(NamedTuple):
    """Return the `ServerRoom`."""


class Vacancies(NamedTuple):
    """The free connections under one of a server's limits, and the services that share them."""

    free: int
    services: int


class ServerRoom(NamedTuple):
    """`vacancies` is empty if the server does not report them, or is behind a pooler."""

    is_pooled: bool = False
    vacancies: tuple[Vacancies, ...] = ()


class Surveyed(NamedTuple):
    """The service's votes with their ages in ms, and the tickets of its open transactions.

    Both include those of other processes. `votes_max` is the server's limit on votes.
    """

    votes: dict[ExecutionId, int]
    tickets: list[int]
    top: int
    votes_max: int
    waits: Waits | None = None
    # Whether the service may cancel the statements that its steps cause.
    may_interrupt: bool = True
    # The lanes of a real service add the result of `FindRoom`.
    room: ServerRoom = ServerRoom()


class FindWaits(NamedTuple):
    """Return `Waits`: the blockers of each session that waits for a lock."""


# A ticket, a vote, or the description of a session that does not belong to the service.
# `A_WORKER` blocks an envelope that no worker has begun, and waits for the flows that occupy one.
Blocker = int | ExecutionId | str
Waits = dict[Blocker, list[Blocker]]
# The description of a session that does not belong to raytx begins with these words.
ANOTHER_PROGRAM: Final = "another program"


class Interrupt(NamedTuple):
    """Cancel the running statements of these tickets or, with `ends`, end their sessions."""

    tickets: tuple[int, ...]
    ends: bool = False


class Purge(NamedTuple):
    """Delete some expired receipts, but never the one with the highest number.

    A receipt also stays if it was sealed during one of the log's open `losses`.
    """

    retention: Retention
    losses: Sequence[Loss] = ()


class CallBack(NamedTuple):
    """Run the callbacks of votes that others have committed; return those still prepared."""

    votes: tuple[ExecutionId, ...]


# These jobs can be sent to a worker.
TransactionJob = Begin | Run | Undo | Suspend | Seal | Finish
_ReceiptJob = FindReceipt | FenceOff | EraseDecisions | MarkCommitted | Purge
Job = TransactionJob | _ReceiptJob | Survey | FindRoom | FindWaits | Interrupt | CallBack


def step_of(job: Job) -> Command | None:
    """Return the step whose handler a job may run."""
    if isinstance(job, Run):
        return job.command
    return job.first if isinstance(job, Begin) else None
