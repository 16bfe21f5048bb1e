"""Quantities and holds on the serial machine of `serial_replay`, which has no locks."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from math import inf
from typing import Any, NamedTuple

from raytx.actors.runtime.handler_state.quantities import (
    TooLittle,
    check_amount,
    check_floor,
    checked_quantity,
)
from raytx.actors.runtime.handler_state.state import (
    OperationState,
    RoundState,
    decode_value,
    encode_quantity,
)

# A service and one of its keys.
Place = tuple[str, str]


class HeldChange(NamedTuple):
    """What one step has written, added and taken at its service."""

    step: str
    service: str
    writes: dict[str, bytes | None]
    deltas: dict[str, int]
    # The lowest floor of the takes from each quantity.
    floors: dict[str, float]

    def apply(self, state: RoundState) -> None:
        state.writes.update(self.writes)
        for key, delta in self.deltas.items():
            before = state.value(key)
            state.writes[key] = encode_quantity((decode_value(before) if before else 0) + delta)


class SerialState(OperationState):
    """Runs takes and adds as reads and writes, and remembers which changes they were.

    Args:
        held: returns the least and the most of a quantity that the service may have counted as held
            by other flows.
        is_refused: decides a take whose answer depends on that difference.
        written: the keys that the transaction's earlier steps have written.

    Attributes:
        has_asked: whether the handler has called `held`.
        was_told: whether a take has raised `TooLittle`.
    """

    __slots__ = ("_held", "_is_refused", "_own", "deltas", "floors", "has_asked", "was_told")

    def __init__(
        self,
        layer: RoundState,
        held: Callable[[str], tuple[int, int]],
        is_refused: Callable[[], bool],
        written: Collection[str],
    ) -> None:
        super().__init__(layer)
        self._held = held
        self._is_refused = is_refused
        self._own = written
        self.has_asked = False
        self.was_told = False
        self.deltas: dict[str, int] = {}
        self.floors: dict[str, float] = {}

    def take(self, key: str, amount: int, *, floor: int | None = 0) -> None:
        check_amount("take", key, amount)
        check_floor(key, floor)
        value = checked_quantity("take", key, self.get(key, 0))
        # Nothing is held of a value that the transaction has written itself.
        least, most = self._held(key) if self._is_quantity(key) else (0, 0)
        lowest = -inf if floor is None else floor
        spare = value - amount - lowest
        if amount and spare < most and (spare < least or self._is_refused()):
            self.was_told = True
            raise TooLittle(key, amount, value, least)
        self._change(key, value, -amount)
        self.floors[key] = min(lowest, self.floors.get(key, inf))

    def add(self, key: str, amount: int) -> None:
        check_amount("add", key, amount)
        self._change(key, checked_quantity("add", key, self.get(key, 0)), amount)

    def held(self, key: str) -> int:
        self.has_asked = True
        return self._held(key)[0]

    def __setitem__(self, key: str, value: Any) -> None:
        super().__setitem__(key, value)
        self.deltas.pop(key, None)

    def __delitem__(self, key: str) -> None:
        super().__delitem__(key)
        self.deltas.pop(key, None)

    def change(self, step: str, service: str) -> HeldChange:
        writes = {key: value for key, value in self._writes.items() if key not in self.deltas}
        return HeldChange(step, service, writes, self.deltas, self.floors)

    def _is_quantity(self, key: str) -> bool:
        """Whether the transaction has changed the key only by takes and adds, if at all."""
        return key in self.deltas or not (key in self._writes or key in self._own)

    def _change(self, key: str, value: int, delta: int) -> None:
        if self._is_quantity(key):
            self.deltas[key] = self.deltas.get(key, 0) + delta
        super().__setitem__(key, value + delta)


class SerialHolds:
    """The changes of the parts that the log has stored so far, for the flows that are undecided.

    Attributes:
        released: the amounts that holds have given back. A service learns of that only later, so
            it may still count them.
        ever: the keys that each flow has held.
    """

    def __init__(self) -> None:
        self.released: Counter[Place] = Counter()
        self.ever: defaultdict[str, set[Place]] = defaultdict(set)
        self._floors: dict[Place, float] = {}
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

    def amounts(self, transaction: str, service: str) -> dict[str, int]:
        """Return what `raytx holds` should list for a flow."""
        changes = [change for change in self.of(transaction) if change.service == service]
        taken = {
            key: self._changers[service, key].get(transaction, 0)
            for change in changes
            for key in change.deltas
        }
        return taken | {key: 1 for change in changes for key in change.writes}

    def floor(self, place: Place) -> float:
        """Return the lowest floor of any take that has been held or committed."""
        return self._floors.get(place, -inf)

    def hold(
        self,
        transaction: str,
        changes: Sequence[HeldChange],
        unsettled: Collection[str] | None,
        committed: Mapping[str, RoundState],
    ) -> None:
        """Give a flow a new hold, which covers every state to which an undo could return."""
        kept: list[HeldChange] = []
        amounts: dict[Place, int] = {}
        for service in dict.fromkeys(change.service for change in changes):
            own = [change for change in changes if change.service == service]
            keys = (key for change in own for key in (*change.writes, *change.deltas))
            self.ever[transaction].update((service, key) for key in keys)
            open_at = (
                n for n, change in enumerate(own) if unsettled is None or change.step in unsettled
            )
            settled = next(open_at, len(own))
            own[:settled] = _without_vanished(own[:settled], committed[service])
            futures = [removed_by(own[:end]) for end in range(settled, len(own) + 1)]
            amounts |= {at: max(future.get(at, 0) for future in futures) for at in futures[-1]}
            kept += own
        self._release(transaction, changes, amounts)
        self._changes[transaction] = kept
        self._writers |= {
            (change.service, key): transaction for change in kept for key in change.writes
        }
        for place, amount in amounts.items():
            self._changers[place][transaction] = amount
            self._taken[place] += amount

    def end(self, transaction: str, applied: Sequence[HeldChange]) -> None:
        self._release(transaction, applied, removed_by(applied))

    def _release(
        self, transaction: str, changes: Sequence[HeldChange], still_gone: Mapping[Place, int]
    ) -> None:
        for change in changes:
            for key, floor in change.floors.items():
                self._floors[change.service, key] = min(
                    floor, self._floors.get((change.service, key), inf)
                )
        for change in self._changes.pop(transaction, ()):
            for key in change.writes:
                self._writers.pop((change.service, key), None)
            for place in ((change.service, key) for key in change.deltas):
                amount = self._changers[place].pop(transaction, 0)
                self._taken[place] -= amount
                self.released[place] += max(amount - still_gone.get(place, 0), 0)


def removed_by(changes: Sequence[HeldChange]) -> dict[Place, int]:
    """Return by how much these changes lower each quantity that they do not overwrite."""
    written = {(change.service, key) for change in changes for key in change.writes}
    net: defaultdict[Place, int] = defaultdict(int)
    for held in changes:
        for key, delta in held.deltas.items():
            net[held.service, key] += delta
    return {place: max(-delta, 0) for place, delta in net.items() if place not in written}


def _without_vanished(changes: list[HeldChange], committed: RoundState) -> list[HeldChange]:
    """Leave out the keys that are absent both before and after the changes."""
    after = committed.layered({}, [])
    for change in changes:
        change.apply(after)
    kept = {key for key in after.writes if after.value(key) or committed.value(key)}
    return [
        change._replace(
            writes={key: value for key, value in change.writes.items() if key in kept},
            deltas={key: delta for key, delta in change.deltas.items() if key in kept},
        )
        for change in changes
    ]
