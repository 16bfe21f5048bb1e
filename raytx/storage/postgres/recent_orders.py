"""Remembers the orders of the log's latest commits, which a failover may lose."""

from collections import deque
from typing import Final, NamedTuple

# This covers a lag of ten seconds at 10,000 orders per second.
ORDERS_MAX: Final = 100_000


class _Commit(NamedTuple):
    write_number: int
    keys: list[str]
    marks: list[str]

    @property
    def orders(self) -> int:
        return len(self.keys) + len(self.marks)


class RecentOrders:
    """The keys that one owner of the log has bound, and the marks that it has listed as lost."""

    def __init__(self) -> None:
        self._commits: deque[_Commit] = deque()
        self._orders = 0
        self._forgotten_write = 0

    def add(self, write_number: int, keys: list[str], marks: list[str]) -> None:
        commit = _Commit(write_number, keys, marks)
        if commit.orders:
            self._commits.append(commit)
            self._orders += commit.orders
        while self._orders > ORDERS_MAX:
            oldest = self._commits.popleft()
            self._orders -= oldest.orders
            self._forgotten_write = oldest.write_number

    def after(self, write_number: int) -> tuple[list[str], list[str]]:
        """Return the keys and the marks of the later commits, as far as they are remembered."""
        later = [commit for commit in self._commits if commit.write_number > write_number]
        keys = [key for commit in later for key in commit.keys]
        return keys, [mark for commit in later for mark in commit.marks]

    def has_all_after(self, write_number: int) -> bool:
        return self._forgotten_write <= write_number
