"""The owner of a journal, and the contents that result from applying its entries."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any, NamedTuple, Self

from raytx.errors import DefiniteError, ErrorCode
from raytx.histogram import BOUNDS_OF_COMMITS_MS, Histogram
from raytx.storage.memory.journal import Journal
from raytx.storage.tables import LogChanges, ServiceChanges, SupersededError, Tables

_BEGINNINGS_MAX = 64
# Caches the contents that result from a tuple of initial entries, keyed by the tuple's `id`.
# Thousands of simulated journals share the same initial entries.
_beginnings: dict[int, tuple[tuple[JournalEntry, ...], Contents]] = {}


class JournalEntry(NamedTuple):
    """One write transaction in a journal.

    `purged` is applied before `changes`. A new owner's first entry sets only `opened_in`, which
    names the owner's run.
    """

    purged: Any = None
    changes: Any = None
    opened_in: str | None = None


class Contents(ABC):
    """The result of applying a journal's entries.

    Every attribute is a dictionary or a list of immutable values, so copies of the contents can
    share those values.
    """

    def __init__(self) -> None:
        self.meta: dict[str, Any] = {}

    @classmethod
    def of(cls, journal: Journal) -> Self:
        contents = cls()
        beginning = journal.beginning
        if beginning:
            for name, table in vars(cls._of_beginning(beginning)).items():
                setattr(contents, name, table.copy())
        for entry in journal.entries[len(beginning) :]:
            contents.apply(entry)
        return contents

    def apply(self, entry: JournalEntry) -> None:
        purged, changes, run = entry
        if purged:
            self.forget(purged)
        if changes is not None:
            self.write(changes)
            self.meta.update(changes.meta)
        elif run is not None:
            restarts = self.meta["restarts"] + 1 if self.meta.get("run") == run else 0
            self.meta.update(run=run, restarts=restarts)

    @abstractmethod
    def forget(self, purged: Any) -> None:
        """Delete the rows that a write transaction has purged."""

    @abstractmethod
    def write(self, changes: Any) -> None:
        """Apply the changes of a write transaction, except for its meta values."""

    @classmethod
    def _of_beginning(cls, entries: tuple[JournalEntry, ...]) -> Contents:
        if id(entries) not in _beginnings:
            if len(_beginnings) >= _BEGINNINGS_MAX:
                _beginnings.clear()
            contents = cls()
            for entry in entries:
                contents.apply(entry)
            _beginnings[id(entries)] = entries, contents
        _, contents = _beginnings[id(entries)]
        return contents


class MemoryTables[C: Contents](Tables):
    """A journal, open for its owner. `contents` reflects that owner's last commit."""

    _CONTENTS: type[C]

    def __init__(self, journal: Journal, run: str = "") -> None:
        self.name = self.uuid = journal.name
        self.commit_ms = Histogram(BOUNDS_OF_COMMITS_MS)
        self.contents = self._CONTENTS.of(journal)
        self._journal = journal
        self._purged: Any = ()
        self._changes: LogChanges | ServiceChanges | None = None
        self.epoch = journal.owner = journal.owner + 1
        # This entry syncs an earlier owner's writes before any reply can depend on them.
        opening = JournalEntry(opened_in=run)
        journal.commit(opening)
        self.contents.apply(opening)
        # The length of the journal after this owner's last commit.
        self._length = len(journal.entries)
        self._is_synced = True
        self.restarts = self.contents.meta["restarts"]

    def begin(self) -> None:
        self.confirm()

    def write(self, changes: LogChanges | ServiceChanges) -> None:
        self._changes = changes

    def commit(self, *, sync: bool = True) -> None:
        self.confirm()
        entry = JournalEntry(self._purged, self._changes)
        self._journal.commit(entry, sync=sync)
        self.contents.apply(entry)
        self._length = len(self._journal.entries)
        self._is_synced = sync
        self.rollback()

    def sync(self) -> None:
        self.confirm()
        if not self._is_synced:
            self._journal.sync()
            self._is_synced = True

    @property
    def is_synced(self) -> bool:
        return self._is_synced

    def rollback(self) -> None:
        self._purged = ()
        self._changes = None

    def confirm(self) -> None:
        if self._journal.owner != self.epoch:
            raise SupersededError(f"{self.name}: a successor owns the journal")
        if len(self._journal.entries) < self._length:
            raise SupersededError(f"{self.name}: the journal has lost unsynced commits")

    def meta(self, name: str, default: Any = None) -> Any:
        return self.contents.meta.get(name, default)

    def damaged(self, reason: str) -> DefiniteError:
        return DefiniteError(ErrorCode.STORE_REFUSED, f"the journal of {self.name}: {reason}")

    def close(self) -> None:
        self.rollback()

    def has_room(self, now_ms: int) -> bool:  # noqa: ARG002 - the port
        return not self._journal.is_full
