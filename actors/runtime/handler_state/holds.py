"""An index of the changes that flows hold between their parts, without I/O.

A *hold* is what remains of an entry when its part has ended: the changes stay reserved, but nothing
is locked. Its rows stay in the store, and are read again only when the flow continues or ends.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Mapping

from raytx.actors.runtime.handler_state.quantities import Hold


class Holds:
    """The holds of one service.

    Attributes:
        executions: the held execution of each flow.
        writers: the flow that holds a write of each key.
        changers: for each quantity, the flows that hold a change, and the most that each may
            turn out to have removed.
        taken: the sum of those amounts.
    """

    def __init__(self) -> None:
        self.executions: dict[str, int] = {}
        self.writers: dict[str, str] = {}
        self.changers: dict[str, dict[str, int]] = {}
        self.taken: dict[str, int] = {}
        # The keys of `writers` in order. Most services never scan, so it is built on demand.
        self._sorted: list[str] | None = None
        # The same for the keys of `changers`.
        self._sorted_changed: list[str] | None = None

    def add(
        self, transaction: str, execution: int, written: Iterable[str], taken: Mapping[str, int]
    ) -> None:
        self.executions[transaction] = execution
        for key in written:
            if self._sorted is not None and key not in self.writers:
                insort(self._sorted, key)
            self.writers[key] = transaction
        for key, amount in taken.items():
            if self._sorted_changed is not None and key not in self.changers:
                insort(self._sorted_changed, key)
            self.changers.setdefault(key, {})[transaction] = amount
            self.taken[key] = self.taken.get(key, 0) + amount

    def remove(self, transaction: str, written: Iterable[str], changed: Iterable[str]) -> None:
        del self.executions[transaction]
        for key in written:
            # A flow that was chained behind this one may hold the key already.
            if self.writers.get(key) != transaction:
                continue
            del self.writers[key]
            if self._sorted is not None:
                del self._sorted[bisect_left(self._sorted, key)]
        for key in changed:
            self.taken[key] -= self.changers[key].pop(transaction)
            if not self.changers[key]:
                del self.changers[key], self.taken[key]
                if self._sorted_changed is not None:
                    del self._sorted_changed[bisect_left(self._sorted_changed, key)]

    def amount(self, key: str, but: str = "") -> int:
        """Return the value of `State.held`, without the hold of the flow `but`."""
        if self.writers.get(key, but) != but:
            return 1
        return self.taken[key] - self.changers[key].get(but, 0) if key in self.taken else 0

    def listed(self, prefix: str) -> list[Hold]:
        """Return the holds on the keys with a prefix, including those with the amount 0."""
        if self._sorted_changed is None:
            self._sorted_changed = sorted(self.changers)
        written = _with_prefix(self._written_keys(), prefix)
        writes = (Hold(key, amount=1, transaction=self.writers[key]) for key in written)
        takes = (
            Hold(key, amount, transaction)
            for key in _with_prefix(self._sorted_changed, prefix)
            for transaction, amount in self.changers[key].items()
        )
        return sorted((*writes, *takes), key=lambda hold: (hold.key, hold.transaction))

    def written_in(self, start: str, end: str | None, *, reverse: bool) -> Iterator[str]:
        """Return the keys with a held write in a range, in the order of a scan."""
        keys = self._written_keys()
        found = range(
            bisect_left(keys, start), len(keys) if end is None else bisect_left(keys, end)
        )
        return map(keys.__getitem__, found[::-1] if reverse else found)

    def _written_keys(self) -> list[str]:
        if self._sorted is None:
            self._sorted = sorted(self.writers)
        return self._sorted


def _with_prefix(keys: list[str], prefix: str) -> list[str]:
    """Return the part of a sorted list whose keys begin with the prefix."""
    first = bisect_left(keys, prefix)
    return keys[first : bisect_left(keys, 1, first, key=lambda key: not key.startswith(prefix))]
