"""Quantities and holds on the serial machine of `serial_replay`, which has no locks."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from raytx.actors.runtime.quantities import TooLittle, check_amount, checked_quantity
from raytx.actors.runtime.state import BatchState, OperationState, decode_value, encode_quantity

# A service and one of its keys.
Place = tuple[str, str]


class HeldChange(NamedTuple):
    """What one step has written, added and taken at its service."""

    step: str
    service: str
    writes: dict[str, bytes | None]
    deltas: dict[str, int]
    taken: dict[str, int]

    def apply(self, state: BatchState) -> None:
        state.writes.update(self.writes)
        for key, delta in self.deltas.items():
            before = state.value(key)
            state.writes[key] = encode_quantity((decode_value(before) if before else 0) + delta)


class SerialState(OperationState):
    """Runs takes and adds as reads and writes, and remembers which changes they were.

    `held` returns the amount of a quantity that other flows hold.
    """

    __slots__ = ("_held", "deltas", "has_asked", "taken")

    def __init__(self, layer: BatchState, held: Callable[[str], int]) -> None:
        super().__init__(layer)
        self._held, self.has_asked = held, False
        self.deltas: dict[str, int] = {}
        self.taken: dict[str, int] = {}

    def take(self, key: str, amount: int) -> None:
        check_amount("take", key, amount)
        value = checked_quantity("take", key, self.get(key, 0))
        # Nothing is held of a value that the step has written itself.
        held = self._held(key) if self._is_quantity(key) else 0
        if amount and value - held < amount:
            raise TooLittle(key, amount, value, held)
        self._change(key, value, -amount)
        self.taken[key] = self.taken.get(key, 0) + amount

    def add(self, key: str, amount: int) -> None:
        check_amount("add", key, amount)
        self._change(key, checked_quantity("add", key, self.get(key, 0)), amount)

    def held(self, key: str) -> int:
        self.has_asked = True
        return self._held(key)

    def __setitem__(self, key: str, value: Any) -> None:
        super().__setitem__(key, value)
        self.deltas.pop(key, None)

    def __delitem__(self, key: str) -> None:
        super().__delitem__(key)
        self.deltas.pop(key, None)

    def change(self, step: str, service: str) -> HeldChange:
        writes = {key: value for key, value in self._writes.items() if key not in self.deltas}
        return HeldChange(step, service, writes, self.deltas, self.taken)

    def _is_quantity(self, key: str) -> bool:
        """Whether the step has changed the key only by takes and adds, if at all."""
        return key in self.deltas or key not in self._writes

    def _change(self, key: str, value: int, delta: int) -> None:
        if self._is_quantity(key):
            self.deltas[key] = self.deltas.get(key, 0) + delta
        super().__setitem__(key, value + delta)


class SerialHolds:
    """The changes of the parts that the log has stored so far, for the flows that are undecided.

    Attributes:
        released: the amounts that holds have given back. A service learns of that only later, so
            it may still count them.
        ever: the services at which each flow has had a hold.
    """

    def __init__(self) -> None:
        self.released: Counter[Place] = Counter()
        self.ever: defaultdict[str, set[str]] = defaultdict(set)
        self._changes: dict[str, list[HeldChange]] = {}
        self._writers: dict[Place, str] = {}
        self._changers: defaultdict[Place, dict[str, int]] = defaultdict(dict)
        self._taken: Counter[Place] = Counter()

    def of(self, transaction: str) -> list[HeldChange]:
        return self._changes.get(transaction, [])

    def taken_by_others(self, transaction: str, place: Place) -> int:
        return self._taken[place] - self._changers.get(place, {}).get(transaction, 0)

    def violated_by(self, transaction: str, change: HeldChange, reads: Iterable[str]) -> str:
        """Return how a step has used a key that another flow holds, or ""."""
        for key in (*reads, *change.writes, *change.deltas):
            if (holder := self._writers.get((change.service, key), transaction)) != transaction:
                return f"step {change.step} has used {key!r}, which {holder} holds"
        for key in change.writes:
            for holder in self._changers.get((change.service, key), {}).keys() - {transaction}:
                return f"step {change.step} has overwritten {key!r}, of which {holder} holds a part"
        return ""

    def replace(self, transaction: str, changes: list[HeldChange]) -> None:
        """Give a flow a new hold, or end its hold without applying it."""
        kept = {change.step for change in changes}
        for change in self.remove(transaction):
            for place, amount in _takes([] if change.step in kept else [change]):
                self.released[place] += amount
        if changes:
            self._changes[transaction] = changes
        for change in changes:
            self.ever[transaction].add(change.service)
            self._writers |= {(change.service, key): transaction for key in change.writes}
        for place, amount in _takes(changes):
            holders = self._changers[place]
            holders[transaction] = holders.get(transaction, 0) + amount
            self._taken[place] += amount

    def remove(self, transaction: str) -> list[HeldChange]:
        changes = self._changes.pop(transaction, [])
        for change in changes:
            for key in change.writes:
                self._writers.pop((change.service, key), None)
        for place, amount in _takes(changes):
            self._changers[place].pop(transaction, None)
            self._taken[place] -= amount
        return changes


def _takes(changes: Iterable[HeldChange]) -> Iterator[tuple[Place, int]]:
    for change in changes:
        for key in change.deltas:
            yield (change.service, key), change.taken.get(key, 0)
