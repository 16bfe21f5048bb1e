"""The disk that most simulations use: a journal of writes that are written and then synced."""

from collections.abc import Callable, Iterable
from enum import StrEnum
from typing import Any


class Point(StrEnum):
    """The points within one commit at which a crash or a disk error can happen."""

    WRITE = "before the write"
    SYNC = "between write and sync"
    SYNCED = "after the sync"


class Journal:
    """The durable data of one role.

    `entries` are the committed writes, oldest first. `synced` is the number of entries that
    survive a power loss. Journals with the same initial entries share them as `beginning`. `owner`
    counts how often the journal was opened, and is used to fence earlier owners. While `is_full` is
    set, new work is refused and open work uses reserved space. `at` is called at every `Point` of
    every commit, and may raise a disk error.
    """

    def __init__(self, name: str, entries: Iterable[Any] = ()) -> None:
        self.name = name
        # `tuple` does not copy an argument that is already a tuple, so the entries stay shared.
        self.beginning: tuple[Any, ...] = tuple(entries)
        self.entries = list(self.beginning)
        self.synced = len(self.entries)
        self.owner = 0
        self.is_full = False
        self.at: Callable[[Journal, Point], None] = _nothing

    def commit(self, entry: Any, *, sync: bool = True) -> None:
        self.at(self, Point.WRITE)
        self.entries.append(entry)
        if sync:
            self.sync()

    def sync(self) -> None:
        self.at(self, Point.SYNC)
        self.synced = len(self.entries)
        self.at(self, Point.SYNCED)

    def lose_unsynced(self, kept: int) -> int:
        """Simulate a power loss, and return the number of lost writes.

        `kept` is the number of unsynced writes that survive.
        """
        length = min(self.synced + kept, len(self.entries))
        lost = len(self.entries) - length
        del self.entries[length:]
        self.synced = length
        return lost


def _nothing(_journal: Journal, _point: Point) -> None:
    """Do nothing; this is the default for `Journal.at`."""
