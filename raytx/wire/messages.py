"""The messages between client, shard, transaction log and services, as msgpack arrays.

Commands, replies and inquiries pass only between the actors of one run, so they may change freely.
The other messages are stored, or reach clients of another release. Their new fields go at the end,
and have a default.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

import msgspec

from raytx.errors import invalid_input
from raytx.wire import stored_messages
from raytx.wire.direct_steps import DirectTerms
from raytx.wire.reasons import Reason
from raytx.wire.step_names import StepKind, kind_of

SCHEMA_VERSION = 1

# An execution is one run of a transaction's locking steps. Its number combines the shard's epoch
# and a counter, so that a later execution always has a larger number. Compensating steps use 0.
ALL_EXECUTIONS = 1 << 62
_EXECUTION_COUNTER_BITS = 24
_TICKET_BITS = 40

# The keys of a `LockWait` in such a database.
A_ROW = "(a row)"
A_CONNECTION = "(a connection)"
A_WORKER = "(a worker)"
# The request of a resume or seal, and the result of all built-in steps: an empty map as msgpack.
NO_FIELDS = b"\x80"
# A sleeping flow loses its execution counter, so each wake raises the first execution number by
# this amount.
EXECUTIONS_PER_WAKE = 1 << 15


def first_execution(epoch: int) -> int:
    return epoch << _EXECUTION_COUNTER_BITS | 1


def counter_of_execution(execution: int) -> int:
    return execution & ((1 << _EXECUTION_COUNTER_BITS) - 1)


def first_ticket(store_epoch: int) -> int:
    """A ticket includes the epoch of its service's store, so that no later process reuses it."""
    return store_epoch << _TICKET_BITS | 1


def epoch_of_ticket(ticket: int) -> int:
    return ticket >> _TICKET_BITS


def epoch_of_execution(execution: int) -> int:
    return execution >> _EXECUTION_COUNTER_BITS


class Wire(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base of all messages and records."""


class Kind(IntEnum):
    PREPARE = 0
    COMMIT = 1
    ROLLBACK = 2
    PERFORM = 3


class Status(IntEnum):
    """A participant's answer to a command."""

    # A prepare is done, and is durable unless its vote is carried.
    YES = 0
    # A prepare or perform was refused for a business reason. A prepare's refusal is durable.
    NO = 1
    # Nothing was done yet, so the command should be sent again later.
    NOT_YET = 2
    # An error occurred, possibly transient. Nothing was done, so the command should be resent.
    ERROR = 3
    # A commit, rollback or perform is done and durable.
    ACK = 4
    # The step's ledger row does not allow the command; nothing was changed.
    VIOLATION = 5
    # The sender's epoch is stale.
    FENCED = 6
    # The command was received and is in progress. The final reply will follow.
    WORKING = 7
    # The process is running, but its database is not open or was refused. The command should be
    # resent.
    NOT_SERVING = 8
    # A locking step failed on values that may be inconsistent, and its entry was dropped. This is
    # not an error: the transaction should run again as STRICT. From a service with its own
    # database, it means that the open transaction is gone.
    DOUBTED = 9
    # A commit or rollback is done and visible, but not durable yet. The command must be sent again,
    # without `may_skip_sync`.
    APPLIED = 10


class Caution(IntEnum):
    """How far a transaction's locking steps keep away from the pending writes of others."""

    NONE = 0
    # The steps join no chain, and no chain forms behind them. The services store their votes.
    ALONE = 1
    # In addition, a handler never sees a pending write, and its reads take exclusive locks.
    STRICT = 2


class Urgency(IntEnum):
    """Whose work a command is. Every queue orders its work by this; see `state.urgency`."""

    CALLER = 0
    # Background work for whose turn a caller has begun to wait. It moves up in its queue.
    HURRIED = 1
    # A timer has woken the flow so soon that its caller may still be waiting.
    RESUMED = 2
    BACKGROUND = 3


class CallTerms(Wire, frozen=True):
    """What a service needs to schedule a call to a provider, and to judge the age of its key."""

    # For a prepare that may be retried, the time until the shard gives up.
    left_ms: int = 0
    # For background work, the backlog that it belongs to. Backlogs alternate.
    backlog: str = ""
    # With `notes_since_ms`, the time of the decision, or of the stage that has abandoned the step.
    # No commit, rollback or perform was sent before that.
    decided_ms: int = 0
    # If the transaction is older than this time, a service's earlier notes of its calls may be
    # incomplete, because of a restore or an upgrade; see `provider_keys`.
    notes_since_ms: int = 0
    # When an operator has last found that the provider has no record of this step's call.
    looked_up_ms: int = 0
    # For a pivot, the result that an operator has found at the provider, as msgpack. The service
    # stores it instead of making the call.
    found_result: bytes = b""
    # How early a run that the log has lost may have made this call.
    lost_call_ms: int = 0
    # Whether the step's `timeout` has passed. The service may then only repeat a stored vote.
    is_overdue: bool = False
    # Otherwise the time until it passes, or 0 if the step has no `timeout`.
    timeout_ms: int = 0


NO_CALL = CallTerms()


class KeyCount(Wire, frozen=True):
    """Under how many keys the tries of a subflow's `do` or `undo` have called a provider."""

    total: int = 0
    answered: int = 0
    # Whether the latest of these tries has called one.
    has_called: bool = False


NO_KEYS = KeyCount()


class ChildTerms(Wire, frozen=True):
    """What a subflow's step says to its child; see `policy.subflows`."""

    # A `RunsAs`, and the time that the child inherits; 0 means its own.
    runs_as: str = ""
    duration_ms: int = 0
    # The codes that the parent is known to catch, if it has a caller who would prefer a fallback.
    caught: tuple[str, ...] = ()
    # Whether an operator has retried the parent.
    is_retried: bool = False
    earlier_keys: KeyCount = NO_KEYS
    # Whether a bug in the child aborts the parent at once; see `policy.bugs`.
    fails_fast: bool = False
    # Whether a caller has begun to wait for the parent's turn.
    is_hurried: bool = False
    # Whether nobody would submit the parent again, however urgent it has become.
    has_no_caller: bool = False


class LockTerms(Wire, frozen=True):
    """What a serializable service needs to order a locking step among those of others."""

    # The next three are set only for a prepare.
    caution: Caution = Caution.NONE
    # Whether the request may rest on the pending writes of another transaction.
    is_speculative: bool = False
    # How often the transaction has restarted. Each restart shortens the chains that it may join.
    restarts: int = 0
    # For a commit or a final rollback, whether the answer may be APPLIED.
    may_skip_sync: bool = False
    # The execution of the flow's latest logged part, which the service first turns into a hold.
    held: int = 0
    # `Part.unsettled` of the part that `held` names.
    unsettled: tuple[str, ...] | None = None
    # For a command that frees the keys of a deadlock's victim, the waiter to serve first.
    heir: str = ""


NO_LOCKS = LockTerms()


class SqlTerms(Wire, frozen=True):
    """What a service with its own database needs for a prepare or a question about receipts."""

    # An encoded `OrderName`.
    order: str = ""
    # Whether a run that the log has lost may have committed this transaction.
    is_in_doubt: bool = False
    # Whether a rerun of this execution may replace a call, and how many calls have been replaced
    # because of this database's serialization failures.
    has_called: bool = False
    lost_calls: int = 0
    # For a FENCE_OFF, whether prepared transactions that block it are rolled back first.
    rolls_back_votes: bool = False


NO_SQL = SqlTerms()


class Command(Wire, frozen=True):
    """One operation for one participant. All attempts share the same (transaction, step)."""

    transaction: str
    step: str
    kind: Kind
    attempt: int
    # The epoch under which the sender owns the transaction's partition.
    epoch: int
    operation: str
    # The request as msgpack. It is empty for a commit or rollback, whose request is in the ledger.
    request: bytes = b""
    # The step's position in a trace; empty if nothing is traced.
    traceparent: str = ""
    urgency: Urgency = Urgency.CALLER
    # True if the shard will park the flow should the app's code be unable to handle this prepare.
    # The service then does not store its refusal, so that the step can succeed once the code is
    # fixed.
    may_park: bool = False
    # For the rollback of a compensating step after an abort, the fields of the `AbortReason`.
    reason: tuple[str, str, str, str] | None = None
    # The text from which providers' keys and children's identities derive; see `identities`. If it
    # is empty, the transaction's id serves.
    identity: str = ""

    # For a commit or rollback, whether an operator has declared that the step was finished by hand.
    resolved: bool = False
    # Whether an operator's retry has caused this attempt.
    retried: bool = False
    # Identifies an operator's latest retry of the transaction, or is 0. Unlike `retried`, every
    # later message has it, because the first may be lost, or may precede the quarantined step.
    retried_ms: int = 0

    # Set only for locking steps. A commit applies this execution, and a rollback drops all
    # executions up to and including it.
    execution: int = 0
    # For a locking prepare, the number of earlier steps of this execution at the same service.
    position: int = 0
    # The ticket of the service's entry that has answered those earlier steps, or 0 if unknown.
    ticket: int = 0
    # For a step that needs a database connection, whether its flow holds nothing elsewhere.
    holds_nothing_else: bool = False

    # Each of the rest is read by one kind of service.
    call: CallTerms = NO_CALL
    locks: LockTerms = NO_LOCKS
    sql: SqlTerms = NO_SQL
    # Set for every message of a direct step. Its commit and rollback have the request too.
    direct: DirectTerms | None = None
    # Set for the prepare of a subflow.
    child_terms: ChildTerms | None = None

    @property
    def step_kind(self) -> StepKind:
        return kind_of(self.operation)

    @property
    def has_decision(self) -> bool:
        """Whether this is a seal that commits at once. Its request is the encoded `Decided`."""
        return self.step_kind is StepKind.SEAL and len(self.request) > len(NO_FIELDS)

    @property
    def is_background(self) -> bool:
        return self.urgency is Urgency.BACKGROUND

    @property
    def stores_vote(self) -> bool:
        """Whether the service stores the vote of this locking prepare, instead of carrying it."""
        return self.locks.caution > 0


class LockWait(Wire, frozen=True):
    """The lock that a step waits for."""

    # The locked key. It is None if the step has voted, but its vote rests on `holder`.
    key: str | None
    # The transaction that holds the lock, or an older transaction that is waiting for the same
    # lock. In a service's own database, this may instead describe another program.
    holder: str
    # For a worker or a connection, the holders of which one must let go. Connections that keep
    # changing hands have none.
    any_of: tuple[str, ...] = ()


class Waiter(Wire, frozen=True):
    """A transaction whose steps wait for locks, for a shard that looks for deadlocks."""

    transaction: str
    # For each wait, the holders of which one must let go. There are none if the wait is moving.
    waits: tuple[tuple[str, ...], ...]
    # Whether it is wounded, but keeps its locks because a rerun might replace a call.
    is_spared: bool = False


class HolderWait(Wire, frozen=True):
    """A wait for a hold, and what it would cost the waiter to be a deadlock's victim."""

    holder: str
    # The execution of that hold, or 0 if it is unknown.
    held: int
    service: str
    has_caller: bool
    # The services at which a rewind would free the waiter's own holds, and its reruns so far.
    frees: tuple[str, ...] = ()
    reruns: int = 0
    # Whether the waiter has already been the victim, and could not give way.
    is_stuck: bool = False
    # The flows that must end first, because the waiter needed a hold that no rewind frees when it
    # last gave up its own. This includes those that they must follow.
    must_follow: tuple[str, ...] = ()


class Holder(Wire, frozen=True):
    """What a flow with a hold is doing."""

    transaction: str
    # The execution of its hold, or 0 if the flow is asleep, decided or unknown.
    held: int = 0
    is_parked: bool = False
    wait: HolderWait | None = None
    # Whether one of its steps waits for a lock, a row or a connection.
    is_blocked: bool = False
    # Whether more than a conflict keeps it from ending: it has waited, or a step is failing.
    may_take_long: bool = False


class Reply(Wire, frozen=True):
    transaction: str
    step: str
    kind: Kind
    attempt: int
    status: Status
    code: str = ""
    message: str = ""
    # The stored vote as msgpack. The reply to a commit carries it too.
    result: bytes = b""
    # With WORKING, the number of external calls made for the step so far. With ERROR, 1 if an
    # external call failed.
    calls: int = 0
    # With NOT_YET, the minimum delay before the command is sent again.
    retry_after_ms: int = 0
    # The execution of the command that this reply answers.
    execution: int = 0
    # With WORKING, the lock that the step is waiting for. With E_HELD, the key and its holder.
    lock: LockWait | None = None
    # For a locking prepare, the ticket of its entry. A vote holds only under the entry's newest
    # ticket.
    ticket: int = 0
    # The conditions of a vote: the transactions that are ahead of the entry, with their tickets.
    after: Sequence[tuple[str, int]] = ()
    # With a vote, whether the entry has no writes.
    is_read_only: bool = False
    # With a vote, whether the step has a lock row. A request that cannot run is refused without.
    has_locks: bool = False
    # If the service has not stored the vote, its encoded lock row, which must be logged with the
    # COMMIT. The row is empty if it is too large for that.
    carried: bytes | None = None
    # Whether a receipt proves that the order has committed before the log lost its decision.
    has_committed: bool = False
    # With DOUBTED, whether a service's own database has reported a serialization failure.
    is_stale: bool = False
    # With WORKING or ERROR, whether the step waits for a reason that concerns no other step: its
    # provider has rejected it, or it undoes a call that was probably never made.
    is_set_aside: bool = False
    # Whether the attempt does not count. With ERROR, see `Rejections.is_early`. With WORKING, a
    # direct step is waiting for a connection.
    is_excused: bool = False
    # With ERROR, whether the provider is available, and has objected to this request alone.
    is_bad_request: bool = False
    # With E_HELD and `lock`, the execution of the hold.
    held: int = 0
    # With E_SERVICE_ERROR or WORKING, a `Reason`.
    reason_code: str | None = None
    # With WORKING, whether the step has not begun, because other steps are ahead of it.
    is_queued: bool = False
    # For a seal that has committed, whether callbacks still await a commit message.
    has_callbacks: bool = False
    # For a FENCE_OFF, whether a prepared transaction has kept it from taking effect.
    is_blocked_by_vote: bool = False
    # With WORKING for a rollback, whether no call of the step's prepare has been sent, or will be.
    is_unsent: bool = False
    # With ERROR or E_KEY_FORGOTTEN, how long an unanswered call may still take effect.
    under_way_ms: int = 0

    @property
    def is_passing_error(self) -> bool:
        """Whether an E_SERVICE_ERROR is an outage or a conflict, and no bug."""
        return self.reason_code == Reason.PASSING_ERROR


class CommandBundle(Wire, frozen=True):
    """What a shard sends to a participant in one call."""

    schema: int
    # The shard's name.
    sender: str
    incarnation: str
    commands: list[Command]
    # The log's retention watermark in Unix ms, and the older transactions that must not be purged
    # despite the watermark.
    watermark_ms: int = 0
    exempt: list[str] = []
    # The highest log sequence that the shard has seen, and the database history of that sequence.
    stamp: int = 0
    history: str = ""
    # In a reply to inquiries, the flows that are asleep. The service stops asking about their
    # holds.
    asleep: list[str] = []
    # The epoch of each of the shard's partitions, sent until the service has answered a call. The
    # service stores them all with one sync, instead of one sync for each partition.
    epochs: dict[int, int] = {}
    # In a reply to inquiries, whether some were about a partition that this shard does not own.
    is_misdirected: bool = False
    holders: list[Holder] = []
    # In a reply to inquiries, the flows for which no earlier shard's decision can still turn up in
    # a database with `commits_last`.
    past_deciders: list[str] = []
    waiters: list[Waiter] = []


class ReplyBundle(Wire, frozen=True):
    """The answers that were ready when the participant answered the call."""

    schema: int
    replies: list[Reply]
    # The session id; see `raytx.rpc.bundling.BundlingServer`.
    conversation: str = ""


class Topic(IntEnum):
    """What an inquiry asks for. Services ask for a decision, and other shards for the rest."""

    DECISION = 0
    # Answered in `CommandBundle.holders`, and `CommandBundle.waiters`.
    HOLDER = 1
    WAITER = 2
    # These need no answer: a background transaction, or a caller, is waiting for a holder's turn.
    WAKE = 3
    HURRY = 4


class Inquiry(Wire, frozen=True):
    """A participant's request for the decision on a step that it has prepared."""

    transaction: str
    step: str
    # The highest epoch that the participant has seen for the partition.
    epoch: int
    # The execution of the lock row; 0 for a compensating step.
    execution: int = 0
    # Whether an older transaction is waiting for one of the row's locks.
    wound: bool = False
    # One of the row's keys, for use in error messages. A key that a step is waiting for is
    # preferred.
    key: str | None = None
    # Whether any other transaction needs one of the row's locks.
    is_contested: bool = False
    # Whether the row is only in memory. Its transaction may then never have reached the log.
    is_carried: bool = False
    # Whether this is a prepared transaction in the service's own database.
    is_sealed: bool = False
    # Whether a program other than raytx is waiting for a row in that database.
    blocks_program: bool = False
    # Whether a state migration waits to drop the row. The reply then has `past_deciders`.
    is_migrating: bool = False
    # Whether the others only need the transaction's connection to that database.
    is_for_connection: bool = False
    # Whether those others are making progress, because connections still change hands.
    is_moving: bool = False
    # Whether other steps fail until this transaction ends, because the database is out of memory.
    keeps_predicate_locks: bool = False
    # Whether the step is finished, and the service only wants to repeat its rollback.
    is_finished: bool = False
    topic: Topic = Topic.DECISION


class Parent(Wire, frozen=True, tag="parent"):
    """The after-commit step that starts a transaction or sends an event."""

    transaction: str
    step: str
    # The step's position in the parent's trace; empty if the parent is not traced.
    traceparent: str = ""
    # The identity of the started transaction; empty before data format 14.
    identity: str = ""
    # Set by the log if the new transaction's series has been cancelled, so that it aborts at once.
    is_cancelled: bool = False
    # For a batch, the identity of its parent, from which those of its children are derived.
    parent_identity: str = ""
    # Set if the key contains an id that a restore may change; see `name_without_id`.
    receipt_name: str = ""
    # For a batch, the name of its parent's receipts.
    parent_name: str = ""
    # Set if `identity` ends with the mark of the child's key, from data format 32 on. It is the
    # identity that an earlier release would have given the child; see `identities`.
    former_identity: str = ""
    # Stands for a key that contains an id which a restore may change; see `lasting_key`.
    lasting_key: str = ""

    def is_same(self, other: Parent | Tick | Redrive | None) -> bool:
        """Whether the other origin is this step, in whichever trace."""
        step = self.transaction, self.step
        return isinstance(other, Parent) and (other.transaction, other.step) == step


class Tick(Wire, frozen=True, tag="tick"):
    """The tick of a schedule that starts a transaction."""

    schedule: str
    at_ms: int
    # The identity of the tick's transaction; empty before data format 14.
    identity: str = ""


class Redrive(Wire, frozen=True, tag="redrive"):
    """The operator's action by which an attempt takes over the key of an aborted transaction."""

    # The id of the aborted attempt.
    transaction: str
    # The identity of the new attempt.
    identity: str
    who: str
    reason: str
    # The refusals that the operator has waived; see `redrive_rules`.
    include: tuple[str, ...]
    # Whether the key's first attempt had a caller.
    was_submitted: bool
    # The name of the first attempt's receipts, by which a restore finds those of every attempt.
    receipt_name: str = ""


class SubflowCall(Wire, frozen=True):
    """The step of a `Subflow` for which a transaction runs, as one try of its `do` or `undo`."""

    transaction: str
    step: str
    is_undo: bool
    # Tries are numbered from 1.
    number: int
    # Set by the shard: whether the flow may have effects that no receipt keeps from recurring.
    calls_providers: bool = False
    # The log fills in the remaining fields; see `transaction_log.append`.
    identity: str = ""
    receipt_name: str = ""
    # Whether nobody is waiting for the parent, so that other new work goes first.
    is_background: bool = False
    # How early a lost run may have undone the parent's step, or 0; from data format 32 on.
    lost_undo_ms: int = 0

    @property
    def role(self) -> str:
        return "undo" if self.is_undo else "do"


class SubmitRequest(Wire, frozen=True):
    # The number of the client's request, which the answer repeats.
    number: int
    key: str
    flow: str
    input: bytes
    # The time allowed for the decision; 0 means the flow's own deadline.
    duration_ms: int
    # The caller's position in a trace; not part of the fingerprint.
    traceparent: str = ""
    # Set if raytx itself submits. The answer is then ACCEPTED, instead of the outcome.
    origin: Parent | Tick | Redrive | None = None
    # If this is not 0, the transaction sleeps until this time, in Unix ms.
    start_ms: int = 0
    called_by: SubflowCall | None = None
    # With this, a child that is already running answers ACCEPTED at once, with a `ChildState`.
    terms: ChildTerms | None = None
    # Nobody reads these, but clients up to release 0.12.0 send them, so their positions are taken.
    age_ms: int = 0
    first_sent_ms: int = 0


class CancelRequest(Wire, frozen=True):
    """A client's request to cancel a transaction, which is found by key if no id is given."""

    number: int
    key: str
    transaction: str = ""


class Until(IntEnum):
    """The point at which a lookup is answered, unless the outcome comes first."""

    OUTCOME = 0
    # Answer with ACCEPTED as soon as the transaction is durable.
    ACCEPTED = 1


class LookupRequest(Wire, frozen=True):
    """A client's request for a transaction's outcome, found by key if no id is given."""

    number: int
    key: str
    transaction: str = ""
    # The fingerprint of the flow and input. If it is given and the transaction has a different
    # fingerprint, the reply is a key conflict.
    fingerprint: bytes = b""
    until: Until = Until.OUTCOME


class SignalRequest(Wire, frozen=True):
    """A client's event for a flow, which is found by key if no id is given."""

    number: int
    key: str
    transaction: str
    event: str
    item: str
    # The event's body as msgpack.
    body: bytes
    sender: str = ""
    origin: Parent | None = None


class ActKind(IntEnum):
    RETRY = 0
    CANCEL = 1
    RESOLVE = 2
    PAUSE = 3
    RESUME = 4
    FORGET = 5
    PIN = 6
    UNPIN = 7
    CLOSE_LOSS = 8
    REDRIVE = 9
    # A cancel of a transaction that has aborted for another reason. It is never listed.
    LATE_CANCEL = 10
    # An event that was refused because its flow had aborted. It is never listed either.
    LATE_EVENT = 11
    # The statement that every order of a loss has been listed. Like the next, it resumes sales.
    LIST_LOST_ORDERS = 12
    RESUME_SALES = 13
    # Recorded on a batch, because a child that has not started has no transaction.
    CANCEL_CHILDREN = 14
    # Recorded on each descendant that could still start `Act.flow`; see `cancelled_series`.
    CANCEL_SERIES = 15
    # An erasure that must wait for late rollbacks. A FORGET follows it.
    FORGET_LATER = 16


class ActRequest(Wire, frozen=True):
    """An operator's action on one transaction; equal requests are retries of one action."""

    number: int
    kind: ActKind
    transaction: str
    who: str
    reason: str
    # The time of the action on the operator's clock, in Unix ms.
    at_ms: int
    # The step to resolve, or the one that `attempt` belongs to.
    step: str = ""
    # See `Act.served`.
    served: tuple[str, ...] | None = None
    # For a redrive; see `Redrive.include`.
    include: tuple[str, ...] = ()
    # For a redrive, whether only to check that the deployed code would accept it.
    is_dry_run: bool = False
    # For the resolve of a pivot; see `CallTerms.found_result`.
    result: bytes = b""
    # See `Act.attempt`.
    attempt: int = 0
    # See `Act.recorded`.
    recorded: tuple[tuple[str, str], ...] = ()


class Committing(Wire, frozen=True):
    """A transaction whose COMMIT is in the log, but perhaps not yet in every ledger."""

    transaction: str
    # The execution whose lock rows commit, as in `Decided`.
    execution: int = 0
    commits: list[str] | None = None


class Position(Wire, frozen=True):
    """A point in the log, at which a snapshot reads several services."""

    sequence: int
    # The database's history, needed because sequence numbers can be reused after a failover.
    history: str
    committing: list[Committing]


class QueryRequest(Wire, frozen=True):
    number: int
    # Name of the query.
    query: str
    # The query's request as msgpack.
    request: bytes
    # Whether the client builds the answer's model, and so needs an encoding that keeps all types.
    is_typed: bool = False


class QueryBundle(Wire, frozen=True):
    schema: int
    queries: list[QueryRequest]
    # If given, all the queries run on the state at this position.
    position: Position | None = None


class QueryReply(Wire, frozen=True):
    """A query's answer or error code; after E_NOT_READY, the client should ask again."""

    number: int
    # The answer as msgpack.
    answer: bytes = b""
    code: str = ""
    message: str = ""
    # Set with E_OVERLOADED.
    retry_after_ms: int = 0
    # See `RaytxError`.
    field: str = ""
    is_missing: bool = False
    # Set with E_NOT_READY while the service migrates its state.
    is_migrating: bool = False


class QueryReplyBundle(Wire, frozen=True):
    schema: int
    replies: list[QueryReply]


class ClientBundle(Wire, frozen=True):
    """What a client sends to a shard in one call."""

    schema: int
    client: str
    submits: list[SubmitRequest]
    cancels: list[CancelRequest] = []
    lookups: list[LookupRequest] = []
    acts: list[ActRequest] = []
    signals: list[SignalRequest] = []
    # If false, as for a `Subflow`, the client gets RETRY instead of WAITING.
    knows_waiting: bool = False

    @property
    def empty(self) -> bool:
        """Whether the bundle has no requests, and only fetches answers."""
        return not (self.submits or self.cancels or self.lookups or self.acts or self.signals)


class OutcomeStatus(IntEnum):
    COMMITTED = 0
    ABORTED = 1
    # The request definitely began nothing.
    REJECTED = 2
    # The shard cannot answer now (E_NOT_READY, E_UNAVAILABLE), so the client should ask again.
    RETRY = 3
    # An operator's action was performed, and `attempts` is the number of messages that the action
    # sent. The transaction continues.
    ACTED = 4
    # The flow is asleep, and the shard has forgotten the request. `results` has the results so far.
    WAITING = 5
    # The transaction, or the event, is durable.
    ACCEPTED = 6


class StepResult(Wire, frozen=True):
    """The stored vote of one step, msgpack."""

    step: str
    result: bytes


class FlowWait(Wire, frozen=True):
    """What a flow waits for."""

    # The name of the awaited event; empty for a timer.
    event: str
    item: str
    # When the wait began, in Unix ms by the wall clock.
    since_ms: int
    until_ms: int
    # For `Tx.receive`, the names of the events that end the wait, whatever their item. `event` is
    # the first of these names.
    any_of: tuple[str, ...] = ()
    # For `Tx.receive`, how many events the flow had seen when the wait began. Each of those events
    # had either been taken already or had another name.
    seen: int = 0
    # Whether this wait continues that of the previous stage, whose timeout had parked the flow.
    is_overtime: bool = False

    @property
    def events(self) -> tuple[str, ...]:
        """The names of all events that can end the wait."""
        return self.any_of or ((self.event,) if self.event else ())

    def is_ended_by(self, event: str, item: str) -> bool:
        return event in self.any_of if self.any_of else (event, item) == (self.event, self.item)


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
    # With COMMITTED, whether `results` lacks the result of at least one step.
    incomplete: bool = False
    # With COMMITTED or ABORTED, whether every service has acknowledged its commit or rollback.
    applied: bool = False
    # With COMMITTED, the flow's return value as msgpack.
    value: bytes = b""
    # With WAITING, the wait in which the flow is sleeping.
    wait: FlowWait | None = None
    # With COMMITTED, whether an operator has erased the results and the value.
    is_forgotten: bool = False
    # With REJECTED, the field that is at fault.
    field: str = ""
    # With E_OVERLOADED, how long the client should let the submit wait for admission.
    wait_ms: int = 0
    # With COMMITTED or ABORTED, the aborted attempt whose key this transaction has taken over.
    redrive_of: str = ""
    # With ABORTED, for a subflow's child that has the label `RUNS_AS_LABEL`.
    keys: KeyCount | None = None
    # With ACCEPTED, `Begun.has_no_caller`.
    has_no_caller: bool = False
    # With ABORTED, `Decided.reason_code`.
    reason_code: str | None = None
    # With COMMITTED but not `applied`, whether all steps are applied that the flow has kept.
    has_only_rollbacks_left: bool = False

    @property
    def abort_reason(self) -> str:
        """The `Reason` of an abort."""
        if self.status is OutcomeStatus.ABORTED and self.reason_code is None:
            return stored_messages.reason_in(self.message)
        return self.reason_code or Reason.OTHER


class OutcomeBundle(Wire, frozen=True):
    """The answers that were ready when the shard answered the client's call."""

    schema: int
    outcomes: list[OutcomeMessage]
    # For each flow that the shard has no room for, how many ms the client should wait before
    # submitting that flow.
    full_ms: dict[str, int] = {}
    # The session id; see `raytx.rpc.bundling.BundlingServer`.
    conversation: str = ""
    # How many outcomes the shard has sent in this session, including this bundle.
    sent: int = 0


def decode_bundle[B: (CommandBundle, QueryBundle)](
    decoder: msgspec.msgpack.Decoder[B], payload: bytes
) -> B:
    """Decode a bundle of messages.

    Raises:
        DefiniteError: E_INVALID_INPUT if the payload is not a bundle of the expected type, or has a
            different schema version.
    """
    try:
        bundle = decoder.decode(payload)
    except msgspec.DecodeError as error:
        raise invalid_input(f"not a batch of messages: {error}") from None
    if bundle.schema != SCHEMA_VERSION:
        raise invalid_input(
            f"the batch has schema {bundle.schema}, but this program expects {SCHEMA_VERSION}"
        )
    return bundle
