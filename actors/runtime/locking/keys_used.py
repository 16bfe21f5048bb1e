"""Runs the handler of a locking step on the newest values, and records the keys that it uses.

A run is *speculative* if the handler may see a part of another transaction: for example, that
transaction's first step but not its second. No serial order has such a state, so the handler may
raise or loop forever. A speculative run is therefore interrupted if it takes too long, preferably
when it next reads a key.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from operator import itemgetter
from typing import Any, NoReturn

import msgspec
from pydantic import BaseModel

from raytx.actors.runtime.handler_state.quantities import (
    AMOUNT_MAX,
    TooLittle,
    check_amount,
    check_floor,
    show_value,
    shown,
    with_lock,
)
from raytx.actors.runtime.handler_state.state import (
    Items,
    OperationState,
    RoundState,
    check_new_key,
    checked_key,
    decode_value,
    encode_quantity,
    refuse_late_use,
)
from raytx.actors.runtime.handlers.invocation import RefusedRequest, run_handler
from raytx.actors.runtime.handlers.operation import Operation, Refused
from raytx.actors.runtime.steps.escrow import NO_STAKE, UNBOUNDED, Amounts, Stake
from raytx.actors.runtime.steps.locks import (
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
from raytx.app_code.cpu_limit import CpuLimit
from raytx.app_code.time_limit import SPECULATION_S_MAX, TookTooLongError
from raytx.app_code.user_code import is_app_error
from raytx.errors import ErrorCode
from raytx.limits import CARRIED_BYTES_MAX, HOLD_BYTES_MAX, LOCK_KEYS_MAX, LOCK_ROW_BYTES_MAX
from raytx.storage.tables import key_range
from raytx.wire.messages import Caution, Command, LockWait
from raytx.wire.step_names import BUILT_IN

_STRICT = Caution.STRICT
_encode = msgspec.msgpack.Encoder().encode


class KeyIsChanging(BaseException):
    """Stops the handler of a STRICT entry at a key that another transaction is changing."""


class KeyIsHeld(BaseException):
    """Stops a handler at a key that another flow holds."""


class LockingState(OperationState):
    """The state of a `transact_` handler, whose takes and adds do not read their key."""

    __slots__ = ()
    _layer: KeysUsed

    def take(self, key: str, amount: int, *, floor: int | None = 0) -> None:
        if type(key) is not str or type(amount) is not int or not 0 <= amount <= AMOUNT_MAX:
            key = checked_key(key)
            check_amount("take", key, amount)
        if type(floor) is not int or floor:
            check_floor(key, floor)
        try:
            if key in self._writes or not self._layer.take(key, amount, floor):
                super().take(key, amount, floor=floor)
        except TooLittle as error:
            if self._layer.shows_values():
                show_value(error)
            raise

    def add(self, key: str, amount: int) -> None:
        if type(key) is not str or type(amount) is not int or not 0 <= amount <= AMOUNT_MAX:
            key = checked_key(key)
            check_amount("add", key, amount)
        if key in self._writes or not self._layer.add(key, amount):
            super().add(key, amount)

    def held(self, key: str) -> int:
        return self._layer.held(checked_key(key))


class KeysUsed:
    """A `Layer` that records the keys that one step reads, and buffers the step's writes.

    Args:
        own: the locks and changes of the entry's earlier steps.

    Attributes:
        is_speculative: whether the run is speculative.
        is_ample: whether the step's amounts are known to affect no bound, which saves a check.
        is_stopped: whether `KeyIsChanging` was raised, even if the handler has caught it.
    """

    def __init__(
        self, committed: RoundState, locks: LockTable, entry: Entry, own: LockSet, limit: CpuLimit
    ) -> None:
        self._committed = committed
        self._locks = locks
        self._entry = entry
        self._own = own
        self._limit = limit
        self.key_length_max = committed.key_length_max
        self.reads: dict[str, int] = {}
        self.writes: Writes = {}
        self.own_reads: dict[str, None] = {}
        self._ranges: list[KeyRange] = []
        self._deltas: Amounts = {}
        self._least: Amounts = {}
        self._below: Amounts = {}
        self._escrow = locks.escrow
        self.is_ample = True
        # The key at which another flow's hold has stopped the handler, and the step's refusal.
        self._held: tuple[str, Refused] | None = None
        self.holder: LockWait | None = None
        self._holds = locks.holds
        self._has_ended = False
        self._has_run_away = False
        self.is_speculative = False
        self.is_stopped = False

    def speculate(self) -> None:
        self.is_speculative = True
        self._limit.seconds = SPECULATION_S_MAX

    def run(
        self, operation: Operation, command: Command, request: BaseModel, answer: Any
    ) -> tuple[Any, bytes | None, BaseModel | None]:
        """See `run_handler`. Encoding the result may also read keys from the state."""
        state = LockingState(self)
        self._operation = operation.name
        self._step = command.step
        try:
            outcome = run_handler(operation, command, state, request, answer)
            if self._holds.executions:
                self._check_writes()
        except BaseException as error:
            # The handler may have caught `KeyIsHeld`, and raised something else.
            if self._held is None or not (isinstance(error, KeyIsHeld) or is_app_error(error)):
                raise
        finally:
            state.end()
            self._has_ended = True
            if self._has_run_away:
                # The handler may have caught the first one.
                raise TookTooLongError
        if self._held is not None:
            held_key, refusal = self._held
            self.reads.pop(held_key, None)
            outcome = (refusal, None, None)
            self.writes = {}
            self._ranges = []
            self._deltas = {}
            self._least = {}
            self._below = {}
        elif outcome[1] is None:
            self._drop_deltas(list(self._deltas))
        return outcome

    def stored(self, key: str) -> bytes | None:
        if self._has_ended:
            refuse_late_use()
        if self.is_speculative:
            self._stop_if_running_away()
        own = self._own
        locks = self._locks
        if key in own.writes:
            self.own_reads[key] = None
            return own.writes[key]
        if key in self._holds.writers:
            self._check_unwritten(key)
        # A key is locked even if it is absent.
        self.reads[key] = SHARED
        if key in self._escrow.changers:
            self._see_changers(key)
        if key in locks.writers and (writer := self._writer_of(key)) is not None:
            self._see_pending()
            value = writer.granted.writes[key]
        else:
            value = self._committed.value(key)
        if key in own.deltas:
            self.own_reads[key] = None
        elif key not in self._deltas:
            return value
        return self._with_deltas(key, value)

    def take(self, key: str, amount: int, floor: int | None) -> bool:
        """Take from a quantity. Return False if its key must be read and written instead.

        That includes a transaction whose amounts add up to more than a lock row can store.
        """
        if (value := self._quantity(key)) is None:
            return False
        escrow = self._escrow
        least = self._least
        delta = self._deltas.get(key, 0) - amount
        net = self._own.deltas.get(key, 0) + delta
        if delta <= UNBOUNDED or net <= UNBOUNDED:
            return False
        if floor is None or not amount:
            self.is_ample = False
            self._deltas[key] = delta
            return True
        need = floor - delta
        spoken_for = escrow.reserved.get(key, 0) + self._holds.taken.get(key, 0)
        if floor or value + net < spoken_for or key in escrow.floors:
            if abs(need) > AMOUNT_MAX:
                return False
            self._check_fit(key, amount, need, value + net + amount)
        if key not in least or need > least[key]:
            least[key] = need
        self._deltas[key] = delta
        return True

    def add(self, key: str, amount: int) -> bool:
        """Like `take`, for an add."""
        if self._quantity(key) is None:
            return False
        delta = self._deltas.get(key, 0) + amount
        if max(self._own.deltas.get(key, 0), 0) + delta > AMOUNT_MAX:
            return False
        self._deltas[key] = delta
        if key in self._escrow.ceilings:
            self.is_ample = False
        return True

    def held(self, key: str) -> int:
        return self._holds.amount(key, self._entry.transaction)

    def shows_values(self) -> bool:
        return self._entry.shows_values(self._step)

    def keys(self) -> Iterator[str]:
        pending = self._pending_in(ALL_KEYS)
        # An update of an existing key does not change the result of an iteration.
        changes = {key: value for key, value in pending.items() if self._locks.may_be_absent(key)}
        keys = self._committed.layered({**changes, **self._own_values()}, []).keys()
        return map(itemgetter(0), self._ranged(((key, b"") for key in keys), ALL_KEYS, changes))

    def scan(self, prefix: str, after: str | None, limit: int, *, reverse: bool) -> Items:
        whole = key_range(prefix, after, reverse=reverse)
        pending = self._pending_in(whole)
        layer = self._committed.layered({**pending, **self._own_values()}, [])
        items = layer.scan(prefix, after, limit, reverse=reverse)
        for key, value in self._ranged(items, whole, pending, reverse=reverse):
            self.reads[key] = SHARED
            self._check_count(self.reads)
            if key in self._escrow.changers:
                self._see_changers(key)
            yield key, value

    def needs(self) -> LockSet:
        """Return the locks that the step needs, or raise `RefusedRequest` if it needs too many."""
        reads = self.reads
        writes = self.writes
        ranges = tuple(self._ranges)
        deltas = self._deltas
        least = self._least
        below = self._below
        if len(reads) + len(writes) > LOCK_KEYS_MAX:
            self._check_count({**reads, **writes})
        if deltas and not deltas.keys().isdisjoint(writes):
            self._drop_deltas([key for key in deltas if key in writes])
        stake = Stake(deltas, deltas, least, below) if deltas or least or below else NO_STAKE
        if self._entry.caution is _STRICT:
            return LockSet({}, {**reads, **writes}, writes, ranges, stake, deltas)
        has_shared = not reads.keys() <= writes.keys()
        shared = {key: SHARED for key in reads if key not in writes} if has_shared else {}
        return LockSet(shared, writes, writes, ranges, stake, deltas)

    def _quantity(self, key: str) -> int | None:
        """Read a committed `int` without a lock; None for another type or a written key."""
        if key in self._own.writes:
            return None
        if key in self._holds.writers:
            self._check_unwritten(key)
        if (stored := self._committed.value(key)) is None:
            check_new_key(key, self.key_length_max)
            return 0
        value = decode_value(stored)
        return value if type(value) is int else None

    def _check_fit(self, key: str, amount: int, need: int, value: int) -> None:
        """Raise `TooLittle` if a take cannot fit, however the running entries end.

        `need` must have been available when the step began. `value` is what a read would return.
        """
        own = self._own.deltas.get(key, 0)
        self.is_ample = False
        if self._escrow.low(key, self._entry) + own >= need:
            return
        if self._escrow.high(key, self._entry) + own >= need:
            # The step will wait. Going on as if the take had fitted reveals its other keys.
            self._least[key] = max(need, self._least.get(key, need))
            self._see_pending()
            return
        self._below[key] = min(need, self._below.get(key, need))
        if key in self._own.deltas:
            self.own_reads[key] = None
        held = 0 if key in self._holds.writers else self.held(key)
        raise with_lock(TooLittle(key, amount, value, held), partial(self._lock_for_reading, key))

    def _lock_for_reading(self, key: str) -> None:
        if not self._has_ended:
            self.stored(key)

    def _drop_deltas(self, keys: Iterable[str]) -> None:
        """Discard takes and adds, but keep their bounds, on which the answer may depend."""
        for key in keys:
            del self._deltas[key]
            self._least.setdefault(key, UNBOUNDED)

    def _with_deltas(self, key: str, stored: bytes | None) -> bytes | None:
        value = 0 if stored is None else decode_value(stored)
        if type(value) is not int:
            # This is a pending write, so the step will wait and run again.
            return stored
        return encode_quantity(value + self._own.deltas.get(key, 0) + self._deltas.get(key, 0))

    def _own_values(self) -> Writes:
        """Return the values of the keys that the transaction has changed, without locking them."""
        keys = (*self._own.deltas, *self._deltas)
        committed = self._committed.value
        return {key: self._with_deltas(key, committed(key)) for key in keys} | self._own.writes

    def _see_changers(self, key: str) -> None:
        if any(other is not self._entry for other in self._escrow.changers[key]):
            self._see_pending()

    def _is_waiting(self, holder: str) -> bool:
        """Whether a hold refuses others. Once its flow has resumed, ordinary locks protect it."""
        return holder != self._entry.transaction and not self._locks.rows_of(holder)

    def _check_unwritten(self, key: str) -> None:
        holder = self._holds.writers[key]
        if self._is_waiting(holder):
            self._refuse(key, holder)

    def _check_writes(self) -> None:
        for key in self.writes:
            if key in self._holds.writers:
                self._check_unwritten(key)
            for holder in filter(self._is_waiting, self._holds.changers.get(key, ())):
                self._refuse(key, holder, ": use state.take or state.add")

    def _refuse(self, key: str, holder: str, remedy: str = "") -> NoReturn:
        message = f"key {shown(key)!r} is held by transaction {holder}{remedy}"
        self.holder = self.holder or LockWait(shown(key), holder)
        self._held = self._held or (key, Refused(ErrorCode.HELD, message))
        raise KeyIsHeld

    def _stop_if_running_away(self) -> None:
        # A loop that reads from a distant database needs little CPU time, but many keys.
        if self._limit.is_overdue or len(self.reads) > LOCK_KEYS_MAX:
            self._has_run_away = True
            raise TookTooLongError

    def _writer_of(self, key: str) -> Entry | None:
        for other in reversed(self._locks.writers[key]):
            if other is not self._entry and key in other.granted.writes:
                return other
        return None

    def _pending_in(self, whole: KeyRange) -> Writes:
        """Return the newest pending writes of other transactions in a range."""
        own = self._own.writes
        keys = [key for key in self._locks.writers if covers([whole], key) and key not in own]
        return {key: one.granted.writes[key] for key in keys if (one := self._writer_of(key))}

    def _see_pending(self) -> None:
        if self._entry.caution is _STRICT:
            self.is_stopped = True
            raise KeyIsChanging
        self.speculate()

    def _ranged(
        self, items: Items, whole: KeyRange, pending: Writes, *, reverse: bool = False
    ) -> Items:
        """Yield the items of a range, and lock only the part of it that the handler has reached."""
        (start, end) = whole
        index = len(self._ranges)
        first_of = max if reverse else min
        first_pending = first_of(pending, default=None)
        held = self._holds.written_in(start, end, reverse=reverse) if self._holds.writers else ()
        first_held = next((k for k in held if self._is_waiting(self._holds.writers[k])), None)
        self._ranges.append((start, start))
        while not self._has_ended:
            item = next(items, None)
            reached = whole
            if item is not None:
                reached = (item[0], end) if reverse else (start, item[0] + "\0")
            self._ranges[index] = reached
            if first_held is not None and covers([reached], first_held):
                self._check_unwritten(first_held)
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


def carried_form(lock: LockRow) -> bytes:
    """Return the value of `Reply.carried`."""
    encoded = _encode(lock)
    return encoded if len(encoded) <= CARRIED_BYTES_MAX else b""


def check_hold_size(steps: Iterable[LockRow], lock: LockRow) -> None:
    """Raise `RefusedRequest` if a step would make the hold of these earlier steps too large.

    This is not checked in a flow's first part, before the flow holds anything.
    """
    size = sum(_held_bytes(row) for row in (*steps, lock) if row.row.step_kind not in BUILT_IN)
    if size > HOLD_BYTES_MAX:
        raise RefusedRequest(
            ErrorCode.TOO_LARGE,
            f"with transact_{lock.row.operation}, the flow would hold {size} bytes at this "
            f"service, but the limit is {HOLD_BYTES_MAX}: store less, or leave the rest to another "
            "transaction with tx.start",
        )


def _held_bytes(lock: LockRow) -> int:
    values = filter(None, lock.writes.values())
    return sum(map(len, (lock.row.request, lock.row.result, *lock.writes, *values, *lock.deltas)))


def check_size(lock: LockRow) -> None:
    """Raise `RefusedRequest` for a row that is too large, naming its largest part."""
    size = len(_encode(lock))
    if size <= LOCK_ROW_BYTES_MAX:
        return
    row = lock.row
    written = {key: len(value or b"") for key, value in lock.writes.items()}
    keys = [*lock.modes, *written, *lock.least, *lock.below, *lock.deltas]
    parts = {
        "its request": len(row.request),
        "its result": len(row.result),
        f"its {len(set(keys))} keys": len(_encode([keys, lock.ranges])),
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
