"""The simulated disk of most schedules: a journal of batches, each written, then synced.

A crash may come before, between and after the two.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import StrEnum
from typing import Any


class Point(StrEnum):
    """Where a crash or a disk error can happen within one commit."""

    WRITE = "before the write"
    SYNC = "between write and sync"
    SYNCED = "after the sync"


class Journal:
    """The durable data of one role.

    Args:
        name: of the role.
        entries: present from the beginning.

    Attributes:
        beginning: the entries from the beginning; the same object for journals that began alike.
        entries: committed batches, oldest first; the last ones may be unsynced.
        synced: how many entries survive a loss of power.
        owner: how often the journal was opened: an earlier owner must not write any more.
        is_full: whether new work is refused; what has begun uses reserved space.
        at: called at every point of every commit; an exception from it is an error of the disk.
    """

    def __init__(self, name: str, entries: Iterable[Any] = ()) -> None:
        self.name = name
        # `tuple` returns the same object where it gets a tuple.
        self.beginning: tuple[Any, ...] = tuple(entries)
        self.entries = list(self.beginning)
        self.synced = len(self.entries)
        self.owner = 0
        self.is_full = False
        self.at: Callable[[Journal, Point], None] = _nothing

    def commit(self, entry: Any) -> None:
        """Write and sync one batch."""
        self.at(self, Point.WRITE)
        self.entries.append(entry)
        self.at(self, Point.SYNC)
        self.synced = len(self.entries)
        self.at(self, Point.SYNCED)

    def lose_unsynced(self, kept: int) -> int:
        """Lose power: the first `kept` unsynced batches survive; return how many are lost."""
        length = min(self.synced + kept, len(self.entries))
        lost = len(self.entries) - length
        del self.entries[length:]
        self.synced = length
        return lost


def _nothing(_journal: Journal, _point: Point) -> None:
    """Let nothing happen."""
