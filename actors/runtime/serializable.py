"""Runs the batches of a serializable service: a step runs first, and then takes its locks.

A yes vote is stored as a lock row that contains the step's buffered writes. A commit applies the
lock rows of the decided execution without calling the app's code. A step gets a ledger row only at
that point.
"""

from collections.abc import Iterable, Iterator, Mapping
from heapq import nsmallest
from operator import attrgetter
from typing import Any, ClassVar, Final, TypeVar

import msgspec
from pydantic import BaseModel

from raytx.actors.runtime import ledger
from raytx.actors.runtime.batch import (
    UNASKED,
    BatchRunner,
    Handled,
    RefusedRequest,
    Runs,
    ServiceBatch,
    Work,
    encode_result,
    is_fatal,
)
from raytx.actors.runtime.ledger import Action, Key, Row, decide, reply_for
from raytx.actors.runtime.locks import (
    EXCLUSIVE,
    INSERT,
    KEY_SET,
    SHARED,
    Contest,
    LockKey,
    LockRow,
    LockTable,
    Modes,
    Waiter,
    Writes,
)
from raytx.actors.runtime.operation import Operation, Refused
from raytx.actors.runtime.provider import Provider
from raytx.actors.runtime.state import BatchState, Items, OperationState, refuse_late_use
from raytx.actors.runtime.store import Retention, Store
from raytx.orchestrator.core.counters import Histogram
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.limits import LOCK_KEYS_MAX, LOCK_ROW_BYTES_MAX, clipped
from raytx.orchestrator.values.redaction import redact
from raytx.orchestrator.wire.ids import began_ms_of, partition_of
from raytx.orchestrator.wire.messages import (
    ALL_EXECUTIONS,
    Command,
    Inquiry,
    Kind,
    LockWait,
    Reply,
    Status,
)

T = TypeVar("T")

# Keys are shortened to this length, because they appear in replies, reports and errors.
KEY_SHOWN_CHARS_MAX: Final = 256
# These members are cached, because looking up an enum member costs as much as a function call.
_PREPARE, _COMMIT, _ROLLBACK = Kind.PREPARE, Kind.COMMIT, Kind.ROLLBACK
_encode = msgspec.msgpack.Encoder().encode


class SerializableRunner(BatchRunner):
    """Runs the batches of a `SerializableService`. `locks` is rebuilt from the stored lock rows."""

    locks: LockTable

    def __init__(
        self,
        service: str,
        operations: Mapping[str, Operation],
        store: Store,
        provider: Provider | None = None,
    ) -> None:
        super().__init__(service, operations, store, provider)
        self.locks = LockTable(store.lock_rows())
        # The wait times of the steps that have waited for locks and then run.
        self.wait_ms = Histogram()

    def run(
        self, works: Iterable[Work], retention: Retention, now_ms: int, *, admitting: bool = True
    ) -> list[Handled]:
        """See `BatchRunner`. The outcomes include earlier steps that were waiting for locks."""
        try:
            outcomes = super().run(works, retention, now_ms, admitting=admitting)
        except BaseException:
            # Undo the lock changes, because the batch runs again if the disk is full.
            self.locks = self.locks.undone()
            raise
        self.locks.settle()
        return outcomes

    def still_open(self, keys: Iterable[Key]) -> dict[Key, Inquiry]:
        found = {}
        for transaction, step in keys:
            if lock := self.locks.rows_of(transaction).get(step):
                key = next((key for key in (*lock.writes, *lock.modes) if key), None)
                found[transaction, step] = self._inquiry(lock, Contest(key, wounds=False))
        return found

    def open_keys(self, limit: int) -> list[Key]:  # noqa: ARG002 - they are all in memory anyway
        return sorted((lock.row.transaction, lock.row.step) for lock in self.locks.rows())

    def check_kind(self) -> None:
        self._refuse_other_kind(self._store.open_keys(limit=1), "Service", "SerializableService")

    def new_wounds(self) -> list[Inquiry]:
        return self._inquiries(self.locks.take_wounds())

    def repeated_wounds(self) -> list[Inquiry]:
        """Return an inquiry about each lock holder that blocks a step.

        The inquiry carries a wound if the holder is younger than the waiter.
        """
        return self._inquiries(self.locks.in_the_way())

    def waits(self, limit: int) -> list[dict[str, Any]]:
        """List the oldest lock waiters, for the service's status.

        A key of None stands for the set of all keys.
        """
        found = []
        for waiter in nsmallest(limit, self.locks.waiters(), key=attrgetter("key")):
            transaction, step = waiter.key
            if blocker := self.locks.blocker(transaction, waiter.modes):
                wait = {"transaction": transaction, "step": step, "since_ms": waiter.since_ms}
                found.append(wait | {"key": _shown(blocker.key), "holder": blocker.holder})
        return found

    def _inquiries(self, holders: Mapping[str, Contest]) -> list[Inquiry]:
        """Return one inquiry for each execution that holds locks.

        One inquiry is enough, because the answer covers all lock rows of the execution.
        """
        return [
            self._inquiry(lock, contest)
            for holder, contest in holders.items()
            for lock in {one.execution: one for one in self.locks.rows_of(holder).values()}.values()
        ]

    def _inquiry(self, lock: LockRow, contest: Contest) -> Inquiry:
        transaction, step = lock.row.transaction, lock.row.step
        epoch = self.fence.epochs.get(partition_of(transaction), 0)
        return Inquiry(
            transaction, step, epoch, lock.execution, contest.wounds, _shown(contest.key)
        )

    def _handle_all(self, works: list[Work], batch: ServiceBatch, runs: Runs) -> None:
        """Handle the messages; waiters run after the commits and rollbacks, before new steps."""
        locks, add = self.locks, self._outcomes.append
        for work in works:
            if locks.has_freed and work.command.kind is _PREPARE:
                self._resume_waiters(batch, runs)
            add(Handled(work, self._handle(work, batch, runs)))
        self._resume_waiters(batch, runs)
        batch.locks = locks.changed
        self._store.change_locks(
            {
                key: now
                for key, before in locks.changed.items()
                if (now := locks.rows_of(key[0]).get(key[1])) is not before
            }
        )

    def _resume_waiters(self, batch: ServiceBatch, runs: Runs) -> None:
        for waiter in self.locks.unblocked():
            self._outcomes.append(Handled(waiter.work, self._resume(waiter, batch, runs)))

    def _resume(self, waiter: Waiter, batch: ServiceBatch, runs: Runs) -> Reply | None:
        command: Command = waiter.work.command
        if not self.fence.admits(partition_of(command.transaction), command.epoch):
            return ledger.fenced(command)
        reply = self._handle(waiter.work, batch, runs)
        if again := self.locks.waiters_of(command.transaction).get(command.step):
            # The step read different values this time, and now needs other keys. Keep the time at
            # which it first began to wait.
            again.since_ms = waiter.since_ms
            self.locks.set_back(again, waiter.setbacks, again.blocked_on)
        else:
            self.wait_ms.observe(max(batch.now_ms - waiter.since_ms, 0))
        return reply

    def _handle(self, work: Work, batch: ServiceBatch, runs: Runs) -> Reply | None:
        kind = work.command.kind
        if kind is _COMMIT:
            return self._commit(work.command, batch)
        if kind is _ROLLBACK:
            return self._rollback(work.command, batch)
        if kind is _PREPARE and (reply := self._answer_known(work)):
            return reply
        return super()._handle(work, batch, runs)

    def _answer_known(self, work: Work) -> Reply | None:
        """Answer a prepare whose step holds or awaits locks. Return None if the step must run."""
        command = work.command
        lock = self.locks.rows_of(command.transaction).get(command.step)
        waiter = self.locks.waiters_of(command.transaction).get(command.step)
        if lock is None and waiter is None:
            return None
        if lock is not None and lock.execution == command.execution:
            return reply_for(
                decide(lock.row, command, watermark_ms=0, exempt=()), lock.row, command
            )
        if any(one and one.execution > command.execution for one in (lock, waiter)):
            message = "the step has been prepared again by a later execution"
            return ledger.answer(command, Status.NO, ErrorCode.LATE_PREPARE, message)
        if waiter is None:
            return None
        blocker = self.locks.blocker(command.transaction, waiter.modes)
        if waiter.execution < command.execution or blocker is None:
            self.locks.leave(waiter)
            return None
        # Address the vote to the latest attempt.
        if command.attempt >= waiter.work.command.attempt:
            waiter.work = work
        return _waiting(command, blocker)

    def _transact(self, work: Work, _row: Row | None, batch: ServiceBatch) -> Reply | None:
        """Run a step, and vote if every key that the step has used can be locked."""
        command = work.command
        operation, request = self._read(command, accepted=False)
        # A serializable operation makes an asynchronous call only to simulate latency.
        if operation.asks and work.answer is UNASKED:
            return None
        used = KeysUsed(self._seen_by(command, batch), operation.name)
        try:
            result = used.run(operation, command, request, work.answer)
        except BaseException as error:
            # The exception may be caused by a value that another transaction is changing. So wait
            # for the locks before reporting the exception, as is done for a refusal.
            if not is_fatal(error) and (reply := self._wait(work, used.modes(command), batch)):
                return reply
            raise
        modes = used.modes(command, batch.state)
        if reply := self._wait(work, modes, batch):
            return reply
        if isinstance(result, Refused):
            return self._refuse(command, batch, result.code, result.message)
        row = ledger.prepared(command, result, batch.now_ms)
        position = self.locks.next_position(command.transaction)
        lock = LockRow(row, command.execution, position, modes, used.writes)
        check_size(lock)
        self.locks.hold(lock)
        return ledger.vote(command, row)

    def _seen_by(self, command: Command, batch: ServiceBatch) -> BatchState:
        """Return the committed state, plus the buffered writes of the step's own execution."""
        if not self.locks.rows_of(command.transaction):
            return batch.state
        return batch.state.layered(self.locks.buffered(command.transaction, command.execution), [])

    def _wait(self, work: Work, modes: Modes, batch: ServiceBatch) -> Reply | None:
        """Queue the step if any of its locks is unavailable; otherwise return None."""
        command = work.command
        blocker = self.locks.blocker(command.transaction, modes)
        if blocker is None:
            return None
        key = (command.transaction, command.step)
        self.locks.wait(Waiter(key, command.execution, modes, work, batch.now_ms, blocker.key))
        return _waiting(command, blocker)

    def _refuse(self, command: Command, _batch: ServiceBatch, code: str, message: str) -> Reply:
        """Refuse a step without writing a row.

        A refused step holds no locks, and a later execution may supersede the refusal.
        """
        return ledger.answer(command, Status.NO, code, message)

    def _commit(self, command: Command, batch: ServiceBatch) -> Reply:
        """Apply the lock rows of the decided execution, in the order in which their steps ran.

        The lock rows of all other executions are dropped.
        """
        key = (command.transaction, command.step)
        own = self.locks.rows_of(command.transaction).get(command.step)
        # Check that the decided execution has prepared this step. An inquiry reply (attempt 0) is
        # exempt, because it may concern a step that the decided execution does not have.
        if command.attempt and (own is None or own.execution != command.execution):
            row, action = self._ledger_action(command, batch)
            if action is Action.VIOLATION:
                return reply_for(action, row, command)
        for lock in self.locks.release(command.transaction, ALL_EXECUTIONS):
            if lock.execution == command.execution:
                batch.state.writes.update(lock.writes)
                batch.put(ledger.finished(lock.row, command, batch.now_ms))
        return ledger.ack(command, batch.changed.get(key) or batch.loaded.get(key))

    def _rollback(self, command: Command, batch: ServiceBatch) -> Reply:
        """Drop the lock rows of an execution and of all earlier ones.

        Only the transaction's final rollback writes ledger rows.
        """
        if 0 < command.execution < ALL_EXECUTIONS:
            self.locks.release(command.transaction, command.execution)
            return ledger.ack(command, None)
        row, action = self._ledger_action(command, batch)
        if action is Action.VIOLATION:
            return reply_for(action, row, command)
        dropped = self.locks.release(command.transaction, ALL_EXECUTIONS)
        # An expired transaction needs no ledger rows, because they would be purged and the
        # watermark already rejects any late prepare.
        if not self._has_expired(command.transaction):
            # An inquiry reply (attempt 0) names no operation, so it cannot write a tombstone. The
            # shard's own rollback follows, and writes the tombstone.
            if action is Action.TOMBSTONE and command.attempt:
                batch.put(ledger.tombstone(command, batch.now_ms))
            for lock in dropped:
                batch.put(ledger.finished(lock.row, command, batch.now_ms))
        return ledger.ack(command, None)

    def _ledger_action(self, command: Command, batch: ServiceBatch) -> tuple[Row | None, Action]:
        key, retention = (command.transaction, command.step), self._store.retention
        row = batch.changed.get(key) or batch.loaded.get(key)
        return row, decide(
            row, command, watermark_ms=retention.watermark_ms, exempt=retention.exempt
        )

    def _has_expired(self, transaction: str) -> bool:
        retention = self._store.retention
        is_old = began_ms_of(transaction) < retention.watermark_ms
        return is_old and transaction not in retention.exempt

    _runs: ClassVar[Runs] = {**BatchRunner._runs, Action.RUN_PREPARE: _transact}  # noqa: SLF001 - of the base class


class KeysUsed:
    """A `Layer` that records the keys that one step reads, and buffers the step's writes."""

    __slots__ = ("_below", "_has_ended", "_operation", "key_length_max", "reads", "writes")

    def __init__(self, below: BatchState, operation: str) -> None:
        self._below, self._operation, self.key_length_max = below, operation, below.key_length_max
        self.reads: Modes = {}
        self.writes: Writes = {}
        self._has_ended = False

    def run(
        self, operation: Operation, command: Command, request: BaseModel, answer: Any
    ) -> bytes | Refused:
        """Run the handler and encode its result.

        The result is encoded here because encoding may also read keys from the state.
        """
        state = OperationState(self)
        try:
            result = operation.start(command, state, request, answer)
            if isinstance(result, Refused):
                return result
            encoded, _ = encode_result(operation, result)
            state.merge()
            return encoded
        finally:
            state.end()
            self._has_ended = True

    def stored(self, key: str) -> bytes | None:
        if self._has_ended:
            refuse_late_use()
        # A key is locked even if it is absent. An enum member is converted to a plain string.
        self.reads[key if type(key) is str else str.__str__(key)] = SHARED
        return self._below.value(key)

    def keys(self) -> Iterator[str]:
        self.reads[KEY_SET] = SHARED
        return self._until_ended(self._below.keys())

    def scan(self, prefix: str, after: str | None, limit: int) -> Items:
        self.reads[KEY_SET] = SHARED
        for key, value in self._until_ended(self._below.scan(prefix, after, limit)):
            self.reads[key] = SHARED
            self._check_count(self.reads)
            yield key, value

    def modes(self, command: Command, committed: BatchState | None = None) -> Modes:
        """Return the locks that the step needs, or raise `RefusedRequest` if it needs too many."""
        modes = dict.fromkeys(self.reads, EXCLUSIVE) if command.exclusive else dict(self.reads)
        modes.update(dict.fromkeys(self.writes, EXCLUSIVE))
        self._check_count(modes)
        if committed is not None:
            for key, value in self.writes.items():
                if (value is None) != (committed.value(key) is None):
                    modes[KEY_SET] = modes.get(KEY_SET, 0) | INSERT
                    break
        return modes

    def _until_ended(self, items: Iterator[T]) -> Iterator[T]:
        while not self._has_ended:
            if (item := next(items, None)) is None:
                return
            yield item
        refuse_late_use()

    def _check_count(self, modes: Modes) -> None:
        if len(modes) - (KEY_SET in modes) > LOCK_KEYS_MAX:
            beyond = [key for key in modes if key is not KEY_SET][LOCK_KEYS_MAX]
            raise RefusedRequest(
                ErrorCode.TOO_LARGE,
                f"transact_{self._operation} used more than {LOCK_KEYS_MAX} keys, among them "
                f"{_shown(beyond)!r}: give its scan a limit, or split the work into several steps",
            )


def check_size(lock: LockRow) -> None:
    """Raise `RefusedRequest` for a row that is too large, naming its largest part."""
    size = len(_encode(lock))
    if size <= LOCK_ROW_BYTES_MAX:
        return
    row, written = lock.row, {key: len(value or b"") for key, value in lock.writes.items()}
    parts = {
        "its request": len(row.request),
        "its result": len(row.result),
        f"its {len(lock.modes)} keys": len(_encode(lock.modes)),
    }
    if written:
        key = max(written, key=written.__getitem__)
        parts[f"its writes, of which state[{_shown(key)!r}] is the largest"] = sum(written.values())
    largest = max(parts, key=parts.__getitem__)
    raise RefusedRequest(
        ErrorCode.TOO_LARGE,
        f"transact_{row.operation} needs {size} bytes of storage until its commit, but the limit "
        f"is {LOCK_ROW_BYTES_MAX}. Of these, {parts[largest]} bytes are for {largest}: store "
        "less, or split the work into several steps",
    )


def _shown(key: LockKey) -> LockKey:
    """Return a key redacted and shortened, for display to operators and clients."""
    return key and clipped(redact(key), KEY_SHOWN_CHARS_MAX)


def _waiting(command: Command, blocker: LockWait) -> Reply:
    lock = LockWait(_shown(blocker.key), blocker.holder)
    return ledger.answer(command, Status.WORKING, lock=lock)
