"""A service's ledger, with one row per (transaction, step), and the rules for changing rows.

`TABLE` lists every transition. A message that `TABLE` does not allow changes nothing. The table in
docs/contributing/protocol.md is generated from `TABLE`. All functions are pure.
"""

from collections.abc import Collection, Iterable, Sequence
from enum import Enum, IntEnum
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from raytx.errors import ErrorCode
from raytx.values.codec import plain_result
from raytx.values.value_types import BEGINS_EXACT
from raytx.wire.ids import began_ms_of, fingerprint_of, kept_from_ms
from raytx.wire.messages import Command, Kind, Reply, Status
from raytx.wire.step_names import StepKind, kind_of

# A step's key: the transaction id and the step name.
Key = tuple[str, str]


class RowState(IntEnum):
    """The state of a step at its service."""

    # The step waits for the decision, however long that takes.
    PREPARED = 0
    REFUSED = 1
    COMMITTED = 2
    # This state also serves as the tombstone of a step whose rollback arrived before its prepare.
    ROLLED_BACK = 3
    # The step has been performed.
    DONE = 4
    # The step is not prepared yet, but `ask_x` may have been called with its request.
    ASKED = 5


class Retention(msgspec.Struct, frozen=True):
    """Which ledger rows may be purged, as determined by the log. The watermark only rises.

    Attributes:
        watermark_ms: transactions that began before this time (Unix ms) have ended.
        exempt: older transactions that have not ended; none of their rows is purged. One entry
            may stand for all deferred transactions; see `kept_from_ms`.
    """

    watermark_ms: int = 0
    exempt: frozenset[str] = frozenset()

    def has_expired(self, transaction: str) -> bool:
        return began_ms_of(transaction) < self.watermark_ms and transaction not in self.exempt

    def joined(self, watermark_ms: int, exempt: Iterable[str]) -> Retention:
        """Merge another sender's retention into this one; the newer watermark wins.

        If the watermarks are equal, the exempt sets are combined. This is needed because a shard
        whose clock is behind may begin a transaction below the watermark, and the other shards
        learn of that transaction only later.
        """
        if watermark_ms > self.watermark_ms:
            return Retention(watermark_ms, frozenset(exempt))
        if watermark_ms < self.watermark_ms or self.exempt.issuperset(exempt):
            return self
        return Retention(watermark_ms, self.exempt.union(exempt))


class Action(Enum):
    """The effect of a message, which depends on the current row of its step."""

    # Members are singletons, so hash them by identity, which is faster than by name.
    __hash__ = object.__hash__

    RUN_PREPARE = "run prepare: PREPARED or REFUSED"
    ASK_AGAIN = "repeat the external call, then run prepare"
    UNDO_ASKED = "repeat the external call, run prepare and rollback: ROLLED_BACK or REFUSED"
    RUN_COMMIT = "run commit: COMMITTED"
    RUN_ROLLBACK = "run rollback: ROLLED_BACK"
    RUN_PERFORM = "run perform: DONE"
    TOMBSTONE = "tombstone: ROLLED_BACK"
    STORED_VOTE = "repeat the vote"
    OTHER_REQUEST = "refuse: E_FINGERPRINT"
    ACK = "acknowledge"
    LATE_PREPARE = "refuse: E_LATE_PREPARE"
    EXPIRED = "refuse: E_EXPIRED"
    RETRY_AWAKE = "ask for a retry"
    VIOLATION = "violation"


TABLE: Final[dict[tuple[RowState | None, Kind], Action]] = {
    (None, Kind.PREPARE): Action.RUN_PREPARE,
    (None, Kind.COMMIT): Action.VIOLATION,
    (None, Kind.ROLLBACK): Action.TOMBSTONE,
    (None, Kind.PERFORM): Action.RUN_PERFORM,
    (RowState.PREPARED, Kind.PREPARE): Action.STORED_VOTE,
    (RowState.PREPARED, Kind.COMMIT): Action.RUN_COMMIT,
    (RowState.PREPARED, Kind.ROLLBACK): Action.RUN_ROLLBACK,
    (RowState.PREPARED, Kind.PERFORM): Action.VIOLATION,
    (RowState.REFUSED, Kind.PREPARE): Action.STORED_VOTE,
    (RowState.REFUSED, Kind.COMMIT): Action.VIOLATION,
    (RowState.REFUSED, Kind.ROLLBACK): Action.ACK,
    (RowState.REFUSED, Kind.PERFORM): Action.VIOLATION,
    (RowState.COMMITTED, Kind.PREPARE): Action.STORED_VOTE,
    (RowState.COMMITTED, Kind.COMMIT): Action.ACK,
    (RowState.COMMITTED, Kind.ROLLBACK): Action.VIOLATION,
    (RowState.COMMITTED, Kind.PERFORM): Action.VIOLATION,
    (RowState.ROLLED_BACK, Kind.PREPARE): Action.LATE_PREPARE,
    (RowState.ROLLED_BACK, Kind.COMMIT): Action.VIOLATION,
    (RowState.ROLLED_BACK, Kind.ROLLBACK): Action.ACK,
    (RowState.ROLLED_BACK, Kind.PERFORM): Action.VIOLATION,
    (RowState.DONE, Kind.PREPARE): Action.VIOLATION,
    (RowState.DONE, Kind.COMMIT): Action.VIOLATION,
    (RowState.DONE, Kind.ROLLBACK): Action.VIOLATION,
    (RowState.DONE, Kind.PERFORM): Action.ACK,
    (RowState.ASKED, Kind.PREPARE): Action.ASK_AGAIN,
    (RowState.ASKED, Kind.COMMIT): Action.VIOLATION,
    (RowState.ASKED, Kind.ROLLBACK): Action.UNDO_ASKED,
    (RowState.ASKED, Kind.PERFORM): Action.VIOLATION,
}

# Every message uses these members, and an enum lookup costs as much as a function call.
_COMMIT = Kind.COMMIT
_ROLLBACK = Kind.ROLLBACK
_PREPARED = RowState.PREPARED
_REFUSED = RowState.REFUSED
_ASKED = RowState.ASKED
_COMMITTED = RowState.COMMITTED
_ROLLED_BACK = RowState.ROLLED_BACK
_STORED_VOTE = Action.STORED_VOTE
_ASK_AGAIN = Action.ASK_AGAIN
_YES = Status.YES
_NO = Status.NO
_ACK = Status.ACK

# The actions for a transaction that is older than the watermark. Such a transaction has ended, and
# its rows may have been purged.
EXPIRED_TABLE: Final[dict[Kind, Action]] = {
    Kind.PREPARE: Action.EXPIRED,
    Kind.COMMIT: Action.ACK,
    Kind.ROLLBACK: Action.ACK,
    Kind.PERFORM: Action.ACK,
}

_REFUSALS: Final = {
    Action.LATE_PREPARE: (
        ErrorCode.LATE_PREPARE,
        "the step was rolled back before this prepare arrived",
    ),
    Action.EXPIRED: (ErrorCode.EXPIRED, "the transaction is older than the retention period"),
    Action.OTHER_REQUEST: (ErrorCode.FINGERPRINT, "the step was prepared with a different request"),
}


class Row(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One step of one transaction at this service; times are Unix ms."""

    transaction: str
    step: str
    operation: str
    state: RowState
    # A hash of the operation and the request.
    fingerprint: bytes
    # The request as msgpack, kept for the commit and the rollback.
    request: bytes
    # The result of the prepare or perform, as msgpack.
    result: bytes
    # The code and message of a refusal.
    code: str
    message: str
    # The highest attempt that has changed the row.
    attempts: int
    # When the step was prepared or refused.
    prepared_ms: int
    # When the step was committed, rolled back or refused; 0 while it is PREPARED or ASKED.
    finished_ms: int

    @property
    def is_open(self) -> bool:
        """Whether something may be held for the step, here or at a provider."""
        return self.state is _PREPARED or self.state is _ASKED

    @property
    def step_kind(self) -> StepKind:
        return kind_of(self.operation)


def decide(
    row: Row | None, command: Command, *, watermark_ms: int, exempt: Collection[str]
) -> Action:
    """Decide what a message does, given the row of its step.

    Rows of transactions that began before `watermark_ms` (Unix time) may have been purged, unless
    the transaction is `exempt`.
    """
    if row is None:
        began_ms = began_ms_of(command.transaction)
        if began_ms >= watermark_ms or command.transaction in exempt:
            return TABLE[None, command.kind]
        if command.kind is Kind.PERFORM and began_ms >= kept_from_ms(watermark_ms, exempt):
            # The transaction may only be deferred, and would take an acknowledgement for success.
            return Action.RETRY_AWAKE
        return EXPIRED_TABLE[command.kind]
    action = TABLE[row.state, command.kind]
    repeats = action is _STORED_VOTE or action is _ASK_AGAIN
    if repeats and row.fingerprint != _fingerprint(command, row):
        return Action.OTHER_REQUEST
    return action


def reply_for(action: Action, row: Row | None, command: Command) -> Reply:
    """Answer a message for which no handler runs."""
    if action is Action.ACK:
        return ack(command, row)
    if action is Action.STORED_VOTE:
        assert row is not None
        return vote(command, row)
    if action in _REFUSALS:
        return answer(command, Status.NO, *_REFUSALS[action])
    if action is Action.RETRY_AWAKE:
        message = "the message arrived after its transaction was deferred or had expired"
        return answer(command, Status.ERROR, ErrorCode.UNAVAILABLE, message)
    assert action is Action.VIOLATION, action
    found = "no row" if row is None else f"a row {row.state.name}"
    message = f"{command.kind.name} found {found}; nothing was changed"
    return answer(command, Status.VIOLATION, ErrorCode.VIOLATION, message)


def vote(
    command: Command,
    row: Row,
    ticket: int = 0,
    after: Sequence[tuple[str, int]] = (),
    *,
    is_read_only: bool = False,
    carried: bytes | None = None,
) -> Reply:
    """Make the vote for a row. Only a locking step has the further arguments; see `Reply`."""
    status = _NO if row.state is _REFUSED else _YES
    result = row.result
    if result.startswith(BEGINS_EXACT):
        result = plain_result(result)
    return Reply(
        command.transaction,
        command.step,
        command.kind,
        command.attempt,
        status,
        row.code,
        row.message,
        result,
        execution=command.execution,
        ticket=ticket,
        after=after,
        is_read_only=is_read_only,
        has_locks=ticket > 0,
        carried=carried,
    )


def ack(command: Command, row: Row | None) -> Reply:
    """Acknowledge a message. The reply to a commit or perform includes the stored result."""
    result = row.result if row is not None and command.kind is not _ROLLBACK else b""
    if result.startswith(BEGINS_EXACT):
        result = plain_result(result)
    return Reply(
        command.transaction,
        command.step,
        command.kind,
        command.attempt,
        _ACK,
        result=result,
        execution=command.execution,
    )


def answer(
    command: Command, status: Status, code: str = "", message: str = "", **more: Any
) -> Reply:
    """Make a reply without a result; `more` has further fields of `Reply`."""
    return Reply(
        command.transaction,
        command.step,
        command.kind,
        command.attempt,
        status,
        str(code),
        message,
        execution=command.execution,
        **more,
    )


def fenced(command: Command) -> Reply:
    message = "the sender no longer owns the transaction's partition"
    return answer(command, Status.FENCED, ErrorCode.FENCED, message)


def asked(command: Command, now_ms: int) -> Row:
    """Make the row that tells a rollback of a call. It must be durable before `ask_x` runs."""
    return _first(command, _ASKED, result=b"", now_ms=now_ms)


def call_of(row: Row, command: Command, kind: Kind = Kind.PREPARE) -> Command:
    """Build the message for an external call from the request in a row."""
    return Command(
        transaction=row.transaction,
        step=row.step,
        kind=kind,
        attempt=command.attempt,
        epoch=command.epoch,
        operation=row.operation,
        request=row.request,
        traceparent=command.traceparent,
        resolved=command.resolved,
        retried=command.retried,
        identity=command.identity,
        reason=command.reason,
        retried_ms=command.retried_ms,
    )


def prepared(command: Command, result: bytes, now_ms: int, asked: Row | None = None) -> Row:
    return _first(command, _PREPARED, result, now_ms, earlier=asked)


def performed(command: Command, result: bytes, now_ms: int) -> Row:
    return _first(command, RowState.DONE, result, now_ms)


def refused(command: Command, code: str, message: str, now_ms: int) -> Row:
    """Make the row of a refused step, so that a retried prepare gets the same refusal."""
    return _first(command, RowState.REFUSED, result=b"", now_ms=now_ms, refusal=(code, message))


def tombstone(command: Command, now_ms: int) -> Row:
    """Make the row of a rollback without a prepare; a prepare that comes later is refused."""
    row = _first(command, _ROLLED_BACK, result=b"", now_ms=now_ms)
    return replace(row, fingerprint=b"", request=b"")


def finished(row: Row, command: Command, now_ms: int) -> Row:
    state = _COMMITTED if command.kind is _COMMIT else _ROLLED_BACK
    attempts = row.attempts if row.attempts > command.attempt else command.attempt  # noqa: FURB136 - max() takes longer than all the rest
    return replace(row, state=state, attempts=attempts, finished_ms=now_ms)


def _first(
    command: Command,
    state: RowState,
    result: bytes,
    now_ms: int,
    refusal: tuple[str, str] = ("", ""),
    *,
    earlier: Row | None = None,
) -> Row:
    code, message = refusal
    return Row(
        command.transaction,
        command.step,
        command.operation,
        state,
        _fingerprint(command, earlier),
        command.request,
        result,
        code,
        message,
        command.attempt,
        now_ms,
        0 if state is _PREPARED or state is _ASKED else now_ms,
    )


def _fingerprint(command: Command, row: Row | None) -> bytes:
    """Comparing a long request with that of its row takes much less time than hashing it."""
    operation = command.operation
    if row and row.fingerprint and row.operation == operation and row.request == command.request:
        return row.fingerprint
    return fingerprint_of(operation, command.request)


class Fence:
    """The highest epoch seen for each partition; messages with a lower epoch are refused."""

    def __init__(self, epochs: dict[int, int]) -> None:
        self.epochs = epochs
        self._raised: dict[int, int] = {}

    def see(self, partition: int, epoch: int) -> None:
        """Record an epoch if it is higher than the partition's current epoch.

        `take_raised` then returns the new epoch. The caller must make the epoch durable before
        sending any reply.
        """
        if epoch > self.epochs.get(partition, 0):
            self.epochs[partition] = self._raised[partition] = epoch

    def admits(self, partition: int, epoch: int) -> bool:
        return epoch >= self.epochs.get(partition, 0)

    def take_raised(self) -> dict[int, int]:
        """Return the epochs raised since the last call."""
        raised = self._raised
        self._raised = {}
        return raised
