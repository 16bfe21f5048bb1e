"""Runs the handler of a locking step on the newest values, and records the keys that it uses.

A run is *speculative* if the handler may see a part of another transaction: for example, that
transaction's first step but not its second. No serial order has such a state, so the handler may
raise or loop forever. A speculative run is therefore interrupted if it takes too long, preferably
when it next reads a key.
"""

from collections.abc import Iterator
from operator import itemgetter
from typing import Any, Final

import msgspec
from pydantic import BaseModel

from raytx.actors.runtime.batch import RefusedRequest, run_handler
from raytx.actors.runtime.locking.locks import (
    ALL_KEYS,
    EXCLUSIVE,
    SHARED,
    Entry,
    KeyRange,
    LockRow,
    LockSet,
    LockTable,
    Writes,
    covers,
)
from raytx.actors.runtime.operation import Operation
from raytx.actors.runtime.state import BatchState, Items, OperationState, refuse_late_use
from raytx.orchestrator.cpu_limit import CpuLimit
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.limits import LOCK_KEYS_MAX, LOCK_ROW_BYTES_MAX, clipped
from raytx.orchestrator.storage.tables import key_range
from raytx.orchestrator.time_limit import SPECULATION_S_MAX, TookTooLongError
from raytx.orchestrator.values.redaction import redact
from raytx.orchestrator.wire.messages import Caution, Command

# Keys are shortened to this length, because they appear in replies, reports and errors.
KEY_SHOWN_CHARS_MAX: Final = 256
_STRICT = Caution.STRICT
_encode = msgspec.msgpack.Encoder().encode


class KeyIsChanging(BaseException):
    """Stops the handler of a STRICT entry at a key that another transaction is changing."""


class KeysUsed:
    """A `Layer` that records the keys that one step reads, and buffers the step's writes.

    Args:
        own: the writes of the entry's earlier steps.

    Attributes:
        is_speculative: whether the run is speculative.
        is_stopped: whether `KeyIsChanging` was raised, even if the handler has caught it.
    """

    __slots__ = (
        "_committed",
        "_entry",
        "_has_ended",
        "_has_run_away",
        "_limit",
        "_locks",
        "_operation",
        "_own",
        "_ranges",
        "is_speculative",
        "is_stopped",
        "key_length_max",
        "reads",
        "writes",
    )

    def __init__(
        self, committed: BatchState, locks: LockTable, entry: Entry, own: Writes, limit: CpuLimit
    ) -> None:
        self._committed, self._locks, self._entry, self._own = committed, locks, entry, own
        self._limit, self.key_length_max = limit, committed.key_length_max
        self.reads: dict[str, int] = {}
        self.writes: Writes = {}
        self._ranges: list[KeyRange] = []
        self._has_ended = self._has_run_away = self.is_speculative = self.is_stopped = False

    def speculate(self) -> None:
        self.is_speculative, self._limit.seconds = True, SPECULATION_S_MAX

    def run(
        self, operation: Operation, command: Command, request: BaseModel, answer: Any
    ) -> tuple[Any, bytes | None, BaseModel | None]:
        """See `run_handler`. Encoding the result may also read keys from the state."""
        state, self._operation = OperationState(self), operation.name
        try:
            return run_handler(operation, command, state, request, answer)
        finally:
            state.end()
            self._has_ended = True
            if self._has_run_away:
                # The handler may have caught the first one.
                raise TookTooLongError

    def stored(self, key: str) -> bytes | None:
        if self._has_ended:
            refuse_late_use()
        if self.is_speculative:
            self._stop_if_running_away()
        if key in self._own:
            return self._own[key]
        # A key is locked even if it is absent.
        self.reads[key] = SHARED
        if key in self._locks.writers and (writer := self._writer_of(key)) is not None:
            self._see_pending()
            return writer.held.writes[key]
        return self._committed.value(key)

    def keys(self) -> Iterator[str]:
        pending = self._pending_in(ALL_KEYS)
        # An update of an existing key does not change the result of an iteration.
        changes = {key: one for key, one in pending.items() if self._locks.may_be_absent(key)}
        keys = self._committed.layered({**changes, **self._own}, []).keys()
        return map(itemgetter(0), self._ranged(((key, b"") for key in keys), ALL_KEYS, changes))

    def scan(self, prefix: str, after: str | None, limit: int, *, reverse: bool) -> Items:
        whole = key_range(prefix, after, reverse=reverse)
        pending = self._pending_in(whole)
        layer = self._committed.layered({**pending, **self._own}, [])
        items = layer.scan(prefix, after, limit, reverse=reverse)
        for key, value in self._ranged(items, whole, pending, reverse=reverse):
            self.reads[key] = SHARED
            self._check_count(self.reads)
            yield key, value

    def needs(self) -> LockSet:
        """Return the locks that the step needs, or raise `RefusedRequest` if it needs too many."""
        reads, writes, ranges = self.reads, self.writes, tuple(self._ranges)
        if len(reads) + len(writes) > LOCK_KEYS_MAX:
            self._check_count({**reads, **writes})
        if self._entry.caution is _STRICT:
            return LockSet({}, {**reads, **writes}, writes, ranges)
        return LockSet({key: SHARED for key in reads if key not in writes}, writes, writes, ranges)

    def _stop_if_running_away(self) -> None:
        # A loop that reads from a distant database needs little CPU time, but many keys.
        if self._limit.is_overdue or len(self.reads) > LOCK_KEYS_MAX:
            self._has_run_away = True
            raise TookTooLongError

    def _writer_of(self, key: str) -> Entry | None:
        for other in reversed(self._locks.writers[key]):
            if other is not self._entry and key in other.held.writes:
                return other
        return None

    def _pending_in(self, whole: KeyRange) -> Writes:
        """Return the newest pending writes of other transactions in a range."""
        keys = [key for key in self._locks.writers if covers([whole], key) and key not in self._own]
        return {key: one.held.writes[key] for key in keys if (one := self._writer_of(key))}

    def _see_pending(self) -> None:
        if self._entry.caution is _STRICT:
            self.is_stopped = True
            raise KeyIsChanging
        self.speculate()

    def _ranged(
        self, items: Items, whole: KeyRange, pending: Writes, *, reverse: bool = False
    ) -> Items:
        """Yield the items of a range, and lock only the part of it that the handler has reached."""
        (start, end), index = whole, len(self._ranges)
        first_pending = (max if reverse else min)(pending, default=None)
        self._ranges.append((start, start))
        while not self._has_ended:
            item = next(items, None)
            reached = whole
            if item is not None:
                reached = (item[0], end) if reverse else (start, item[0] + "\0")
            self._ranges[index] = reached
            if first_pending is not None and covers([reached], first_pending):
                self.reads[first_pending] = SHARED
                self._see_pending()
            if item is None:
                return
            yield item
        refuse_late_use()

    def _check_count(self, keys: dict[str, Any]) -> None:
        if len(keys) > LOCK_KEYS_MAX:
            raise RefusedRequest(
                ErrorCode.TOO_LARGE,
                f"transact_{self._operation} used more than {LOCK_KEYS_MAX} keys, among them "
                f"{shown(list(keys)[LOCK_KEYS_MAX])!r}: give its scan a limit, or split the work "
                "into several steps",
            )


def modes_of(needs: LockSet) -> dict[Any, int]:
    """Return the value of `LockRow.modes` for a step's locks."""
    if needs.exclusive is needs.writes:
        return needs.shared  # type: ignore[return-value]  # `KeysUsed.needs` has made this dict
    return {key: EXCLUSIVE for key in needs.exclusive if key not in needs.writes}


def check_size(lock: LockRow) -> None:
    """Raise `RefusedRequest` for a row that is too large, naming its largest part."""
    size = len(_encode(lock))
    if size <= LOCK_ROW_BYTES_MAX:
        return
    row, written = lock.row, {key: len(value or b"") for key, value in lock.writes.items()}
    keys = [*lock.modes, *written]
    parts = {
        "its request": len(row.request),
        "its result": len(row.result),
        f"its {len(keys)} keys": len(_encode([keys, lock.ranges])),
    }
    if written:
        key = max(written, key=written.__getitem__)
        parts[f"its writes, of which state[{shown(key)!r}] is the largest"] = sum(written.values())
    largest = max(parts, key=parts.__getitem__)
    raise RefusedRequest(
        ErrorCode.TOO_LARGE,
        f"transact_{row.operation} needs {size} bytes of storage until its commit, but the limit "
        f"is {LOCK_ROW_BYTES_MAX}. Of these, {parts[largest]} bytes are for {largest}: store "
        "less, or split the work into several steps",
    )


def shown(key: str) -> str:
    """Return a key redacted and shortened, for display to operators and clients."""
    return clipped(redact(key), KEY_SHOWN_CHARS_MAX)
