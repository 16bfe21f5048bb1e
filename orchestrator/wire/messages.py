"""The messages between client, shard, transaction log and services, as msgpack arrays.

New fields go to the end of a struct and have a default: an older reader skips them, and a newer one
fills them in.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TypeVar

import msgspec

from raytx.orchestrator.errors import invalid_input

SCHEMA_VERSION = 1

# An execution is one run of a transaction's locking steps. It is a number made of the shard's epoch
# and a counter, so that a later execution is always larger. Compensating steps have 0.
ALL_EXECUTIONS = 1 << 62
_EXECUTION_COUNTER_BITS = 24


def first_execution(epoch: int) -> int:
    return epoch << _EXECUTION_COUNTER_BITS | 1


class Wire(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base of all messages and records."""


class Kind(IntEnum):
    PREPARE = 0
    COMMIT = 1
    ROLLBACK = 2
    PERFORM = 3


class Status(IntEnum):
    """A participant's answer to a command."""

    # A prepare is done and durable
    YES = 0
    # Prepare or perform: refused for a business reason; durable for a prepare
    NO = 1
    # Nothing was done: send the command again later
    NOT_YET = 2
    # An error, perhaps a passing one; nothing was done: send the command again
    ERROR = 3
    # Commit, rollback or perform: done and durable
    ACK = 4
    # The step's ledger row does not allow the command; nothing was changed
    VIOLATION = 5
    # The sender's epoch is stale
    FENCED = 6
    # Not done yet, and not lost: the answer follows
    WORKING = 7
    # The process runs, but its database is not open or was refused: send the command again
    NOT_SERVING = 8


class Command(Wire, frozen=True):
    """One operation for one participant, identified by (transaction, step) in every attempt."""

    transaction: str
    step: str
    kind: Kind
    attempt: int
    # The sender's epoch of the transaction's partition
    epoch: int
    operation: str
    # Msgpack; empty for commit and rollback, whose request is in the ledger
    request: bytes = b""
    # The step's position in a trace; empty if nothing is traced
    traceparent: str = ""
    # Commit and rollback: an operator says that it was done by hand
    resolved: bool = False
    # An operator has asked for this attempt: the service runs it even if the step is quarantined
    retried: bool = False
    # Locking steps only. A commit applies this execution; a rollback drops those up to this one
    execution: int = 0
    # A locking prepare after a restart: its reads take exclusive locks
    exclusive: bool = False
    # A prepare whose flow is parked if the app's code does not fit it. Such a refusal is not
    # stored, so that the step can succeed once the code is fixed
    may_park: bool = False


class LockWait(Wire, frozen=True):
    """The lock that a step waits for."""

    # None: the set of all keys, which iteration locks
    key: str | None
    # The transaction that holds the lock, or waits for it and is older
    holder: str


class Reply(Wire, frozen=True):
    transaction: str
    step: str
    kind: Kind
    attempt: int
    status: Status
    code: str = ""
    message: str = ""
    # The stored vote, msgpack; the answer to a commit carries it too
    result: bytes = b""
    # WORKING: how many external calls were made for the step so far; ERROR: 1 if such a call
    # failed
    calls: int = 0
    # NOT_YET: when the command is to be sent again at the earliest
    retry_after_ms: int = 0
    # That of the command
    execution: int = 0
    # WORKING: set if the step waits for a lock
    lock: LockWait | None = None


class CommandBatch(Wire, frozen=True):
    """What a shard sends to a participant in one call."""

    schema: int
    # The shard's name
    sender: str
    incarnation: str
    commands: list[Command]
    # The log's retention watermark, Unix ms, and the older transactions that it does not apply to
    watermark_ms: int = 0
    exempt: list[str] = []
    # The highest log sequence that the shard has heard of, and the history that it belongs to
    stamp: int = 0
    history: str = ""
    # In answer to inquiries: these flows sleep, so the service stops asking about their holds
    asleep: list[str] = []


class ReplyBatch(Wire, frozen=True):
    """The answers that were ready when the participant answered the call."""

    schema: int
    replies: list[Reply]
    # The session: see `raytx.orchestrator.rpc.batching.BatchingServer`
    conversation: str = ""


class Inquiry(Wire, frozen=True):
    """A participant asks what became of a step that it has prepared."""

    transaction: str
    step: str
    # The highest that the participant has seen for the partition
    epoch: int
    # That of the lock row; 0 for a compensating step
    execution: int = 0
    # An older transaction waits for one of the row's locks
    wound: bool = False
    # One of the row's keys, for messages: the one that a step waits for, if any does
    key: str | None = None


class SubmitRequest(Wire, frozen=True):
    # Of the client's request; its answer carries the same
    number: int
    key: str
    saga: str
    input: bytes
    # 0: the saga's own deadline
    duration_ms: int
    # The caller's position in a trace; not part of the fingerprint
    traceparent: str = ""


class CancelRequest(Wire, frozen=True):
    """A client cancels a transaction, by id or, if that is empty, by key."""

    number: int
    key: str
    transaction: str = ""


class Until(IntEnum):
    """When a lookup is answered, unless the outcome comes first."""

    OUTCOME = 0
    # As soon as the transaction is durable, with ACCEPTED
    ACCEPTED = 1


class LookupRequest(Wire, frozen=True):
    """A client asks for the outcome of a transaction, by id or, if that is empty, by key."""

    number: int
    key: str
    transaction: str = ""
    # Of saga and input; if given, a transaction with another one is a key conflict
    fingerprint: bytes = b""
    until: Until = Until.OUTCOME


class SignalRequest(Wire, frozen=True):
    """A client sends an event to a flow, by id or, if that is empty, by key."""

    number: int
    key: str
    transaction: str
    event: str
    item: str
    # Msgpack
    body: bytes
    sender: str = ""


class ActKind(IntEnum):
    RETRY = 0
    CANCEL = 1
    RESOLVE = 2
    PAUSE = 3
    RESUME = 4


class ActRequest(Wire, frozen=True):
    """An operator acts on one transaction; equal requests are one action, sent several times."""

    number: int
    kind: ActKind
    transaction: str
    who: str
    reason: str
    # On the operator's clock, Unix ms
    at_ms: int
    # The step to resolve
    step: str = ""


class Committing(Wire, frozen=True):
    """A transaction whose COMMIT is in the log, but perhaps not yet in every ledger."""

    transaction: str
    # As in `Decided`
    execution: int = 0
    commits: list[str] | None = None


class Position(Wire, frozen=True):
    """A point in the log, at which a snapshot reads several services."""

    sequence: int
    # Names the database's history: after a failover, sequence numbers can recur
    history: str
    committing: list[Committing]


class QueryRequest(Wire, frozen=True):
    number: int
    # Name of the query
    query: str
    # Msgpack
    request: bytes


class QueryBatch(Wire, frozen=True):
    schema: int
    queries: list[QueryRequest]
    # If given, all the queries run on the state at this position
    position: Position | None = None


class QueryReply(Wire, frozen=True):
    """The answer to a query, or the code of an error; E_NOT_READY: ask again."""

    number: int
    # Msgpack
    answer: bytes = b""
    code: str = ""
    message: str = ""
    # With E_OVERLOADED
    retry_after_ms: int = 0


class QueryReplyBatch(Wire, frozen=True):
    schema: int
    replies: list[QueryReply]


class ClientBatch(Wire, frozen=True):
    """What a client sends to a shard in one call."""

    schema: int
    client: str
    submits: list[SubmitRequest]
    cancels: list[CancelRequest] = []
    lookups: list[LookupRequest] = []
    acts: list[ActRequest] = []
    signals: list[SignalRequest] = []
    # False for clients of releases without flows, which get RETRY instead of WAITING
    knows_waiting: bool = False

    @property
    def empty(self) -> bool:
        """Whether it has no request, and only fetches answers."""
        return not (self.submits or self.cancels or self.lookups or self.acts or self.signals)


class OutcomeStatus(IntEnum):
    COMMITTED = 0
    ABORTED = 1
    # Definite: nothing was begun for this request
    REJECTED = 2
    # The shard cannot answer now (E_NOT_READY, E_UNAVAILABLE): ask again
    RETRY = 3
    # An operator's action is done and sent `attempts` messages; the transaction goes on
    ACTED = 4
    # The flow sleeps, and the shard has forgotten the request; `results` has those so far
    WAITING = 5
    # The transaction, or the event, is durable
    ACCEPTED = 6


class StepResult(Wire, frozen=True):
    """The stored vote of one step, msgpack."""

    step: str
    result: bytes


class FlowWait(Wire, frozen=True):
    """What a flow waits for."""

    # Empty for a timer
    event: str
    item: str
    # Wall clock, Unix ms
    since_ms: int
    until_ms: int


class OutcomeMessage(Wire, frozen=True):
    """The answer to a client's request."""

    number: int
    transaction: str
    status: OutcomeStatus
    results: list[StepResult] = []
    code: str = ""
    message: str = ""
    service: str = ""
    step: str = ""
    attempts: int = 0
    retry_after_ms: int = 0
    # COMMITTED: `results` lacks the result of at least one step
    incomplete: bool = False
    # COMMITTED or ABORTED: every service has acknowledged its commit or rollback
    applied: bool = False
    # COMMITTED: what the flow returned, msgpack
    value: bytes = b""
    # WAITING
    wait: FlowWait | None = None


class OutcomeBatch(Wire, frozen=True):
    """The answers that were ready when the shard answered the client's call."""

    schema: int
    outcomes: list[OutcomeMessage]
    # Sagas of which to submit nothing for so many ms, since the shard has no room for them
    full_ms: dict[str, int] = {}
    # The session: see `raytx.orchestrator.rpc.batching.BatchingServer`
    conversation: str = ""
    # How many outcomes the shard has sent in this session, these included
    sent: int = 0


B = TypeVar("B", CommandBatch, QueryBatch)


def decode_batch(decoder: msgspec.msgpack.Decoder[B], payload: bytes) -> B:
    """Decode a batch of messages.

    Raises:
        DefiniteError: E_INVALID_INPUT: the payload is no such batch, or has another schema.
    """
    try:
        batch = decoder.decode(payload)
    except msgspec.DecodeError as error:
        raise invalid_input(f"not a batch of messages: {error}") from None
    if batch.schema != SCHEMA_VERSION:
        raise invalid_input(f"a batch of schema {batch.schema}; this is {SCHEMA_VERSION}")
    return batch
