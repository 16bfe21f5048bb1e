"""A service's store in memory, for simulations: a journal of batches in the place of SQLite.

Methods and rules are those of `raytx.actors.runtime.store.Store`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from raytx.actors.runtime.store import Retention
from raytx.orchestrator.core.ids import oldest_id
from raytx.orchestrator.storage.tables import ANY_LENGTH, SupersededError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from raytx.actors.runtime.ledger import Key, Row
    from raytx.orchestrator.runtime.participant import Journal


class Entry(NamedTuple):
    """What one batch changed."""

    rows: Mapping[Key, Row]
    # None where the key was deleted
    values: Mapping[str, bytes | None]
    epochs: Mapping[int, int]
    retention: Retention
    purged: tuple[Key, ...]


class Contents:
    """The content of a journal.

    Attributes:
        rows: ledger rows by (transaction, step).
        values: encoded values of the state by key.
        epochs_seen: the highest epoch seen of each partition.
        retention: the latest one.
        was_purged: whether rows were purged.
    """

    def __init__(self) -> None:
        self.rows: dict[Key, Row] = {}
        self.values: dict[str, bytes] = {}
        self.epochs_seen: dict[int, int] = {}
        self.retention = Retention()
        self.was_purged = False

    def copy_of(self, other: Contents) -> None:
        """Copy the content of another journal."""
        self.rows, self.values, self.epochs_seen = (
            dict(other.rows),
            dict(other.values),
            dict(other.epochs_seen),
        )
        self.retention, self.was_purged = other.retention, other.was_purged

    def apply(self, entry: Entry) -> None:
        """Apply one more entry."""
        for key in entry.purged:
            self.rows.pop(key, None)
            self.was_purged = True
        self.rows.update(entry.rows)
        for name, value in entry.values.items():
            if value is None:
                self.values.pop(name, None)
            else:
                self.values[name] = value
        self.epochs_seen.update(entry.epochs)
        self.retention = entry.retention


class MemoryStore(Contents):
    """A service's rows, state and epochs, rebuilt from the journal when it is opened.

    Args:
        journal: what is durable.
        read_only: read it beside its owner. Otherwise this store becomes the owner, and an earlier
            one cannot write any more.
    """

    def __init__(self, journal: Journal, *, read_only: bool = False) -> None:
        Contents.__init__(self)
        self._journal = journal
        self.copy_of(_content_of(journal.beginning))
        for entry in journal.entries[len(journal.beginning) :]:
            self.apply(entry)
        self._staged = self._nothing()
        self._purged: tuple[Key, ...] = ()
        if not read_only:
            journal.owner += 1
            # Syncs what an earlier owner has written, before anything is answered from it
            journal.commit(self._staged)
        self._owner = journal.owner

    @property
    def tables(self) -> Any:
        """It is its own tables."""
        return self

    key_length_max, is_remote, waiting_for = ANY_LENGTH, False, ""

    def confirm(self) -> None:
        """Do nothing: `begin` has checked the owner."""

    def expect(self, requests: Iterable[bytes]) -> None:
        """Do nothing: all values are at hand."""

    def epochs(self) -> dict[int, int]:
        """The highest epoch seen of each partition."""
        return dict(self.epochs_seen)

    def open_keys(self) -> list[Key]:
        """The rows that are PREPARED or ASKED, oldest first."""
        return sorted(key for key, row in self.rows.items() if row.is_open)

    def still_open(self, keys: Iterable[Key]) -> list[Key]:
        """Those of the keys whose rows are PREPARED or ASKED."""
        return [key for key, row in self.load(keys).items() if row.is_open]

    def begin(self) -> None:
        """Start a batch's local transaction.

        Raises:
            SupersededError: another owner has opened the journal since.
        """
        if self._journal.owner != self._owner:
            raise SupersededError("a successor owns the journal")
        self._purged = ()

    def rollback(self) -> None:
        """Undo the transaction."""
        self._staged, self._purged = self._nothing(), ()

    def load(self, keys: Iterable[Key]) -> dict[Key, Row]:
        """The rows that exist among these."""
        rows = self.rows
        return {key: rows[key] for key in keys if key in rows and key not in self._purged}

    def value(self, key: str) -> bytes | None:
        """The encoded value of a key of the state, None where it is absent."""
        return self.values.get(key)

    def keys(self) -> Iterator[str]:
        """All keys of the state."""
        return iter(list(self.values))

    def sorted_keys(self) -> Iterator[str]:
        """All keys of the state in order."""
        return iter(sorted(self.values))

    def write(
        self,
        rows: Mapping[Key, Row],
        was: Mapping[Key, Row],  # noqa: ARG002 - as in Store
        values: Mapping[str, bytes | None],
        epochs: Mapping[int, int],
    ) -> None:
        """Stage what a batch changed."""
        self._staged = Entry(dict(rows), dict(values), dict(epochs), self.retention, self._purged)

    def commit(self, rows: Mapping[Key, Row], values: Mapping[str, bytes | None]) -> None:  # noqa: ARG002 - as in Store
        """Make the batch durable.

        Raises:
            OSError: the outcome is unknown; this process must end.
        """
        self._journal.commit(self._staged)
        self.apply(self._staged)
        self.rollback()

    def retain(self, retention: Retention) -> bool:
        """Store what is new of the retention, and purge; returns whether anything changed."""
        joined = self.retention.joined(retention.watermark_ms, retention.exempt)
        end = oldest_id(joined.watermark_ms)
        self._purged = tuple(
            [
                key
                for key, row in self.rows.items()
                if key[0] < end and not row.is_open and key[0] not in joined.exempt
            ]
        )
        changed = joined is not self.retention or bool(self._purged)
        self.retention = joined
        return changed

    def _nothing(self) -> Entry:
        return Entry({}, {}, {}, self.retention, ())


def history(entries: Iterable[Any]) -> Iterator[tuple[Key, Row]]:
    """Every row ever written, in the order of writing."""
    for entry in entries:
        yield from entry.rows.items()


_BEGINNINGS_MAX = 64
# Content of first entries by their identity, since thousands of simulated journals share them
_beginnings: dict[int, tuple[tuple[Entry, ...], Contents]] = {}


def _content_of(entries: tuple[Entry, ...]) -> Contents:
    known = _beginnings.get(id(entries))
    if known is not None and known[0] is entries:
        return known[1]
    contents = Contents()
    for entry in entries:
        contents.apply(entry)
    if len(_beginnings) >= _BEGINNINGS_MAX:
        _beginnings.clear()
    _beginnings[id(entries)] = entries, contents
    return contents
