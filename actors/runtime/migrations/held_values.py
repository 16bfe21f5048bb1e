"""Takes the changes that flows hold through a state migration.

A held change is applied later under its own key, without the app's code. A migration may therefore
give a held value a new form, but must leave its key and any held quantity as they are. A flow that
has aborted no longer restricts the migration, even if its rollback has not reached the service yet.
"""

from collections.abc import Callable, Iterable
from typing import Final

from msgspec.structs import replace

from raytx.actors.runtime.handler_state.quantities import shown
from raytx.actors.runtime.handler_state.state import decode_value, encode_quantity
from raytx.actors.runtime.steps.locks import LockRow, Writes

HOLDERS_SHOWN_MAX: Final = 5
# Migrates one encoded entry, and returns the encoded entries that replace it.
Migrate = Callable[[str, bytes], Writes]


class HeldKeyError(Exception):
    """A migration has disturbed a held key. The message continues "the migration NAME ..."."""


class HeldValues:
    """The rows of a service's holds. `rows` has the form of the latest migration."""

    def __init__(self, rows: Iterable[LockRow] = ()) -> None:
        self.rows = list(rows)
        self._holders: dict[str, dict[str, None]] = {}
        # The distinct amounts by which each held quantity will change.
        self._deltas: dict[str, dict[int, None]] = {}
        # The held quantities in the state, as the current migration has read them.
        self._committed: dict[str, int] = {}
        for hold in self.rows:
            for step in hold.earlier:
                for key in (*step.writes, *step.deltas):
                    self._holders.setdefault(key, {})[hold.row.transaction] = None
                for key, delta in step.deltas.items():
                    self._deltas.setdefault(key, {})[delta] = None

    def check(self, source: str, stored: bytes, entries: Writes) -> None:
        """Raise `HeldKeyError` if the migration of a committed entry disturbs a hold."""
        self._check_keys(source, entries)
        if source in self._deltas:
            self._check_quantity(source, stored, entries)
            self._committed[source] = decode_value(stored)

    def migrate(self, migrate: Migrate) -> None:
        """Migrate the held values, once all committed entries have passed `check`."""
        committed = self._committed
        self._committed = {}
        for key, deltas in self._deltas.items():
            # The committed value alone proves little, since a new unit leaves 0 unchanged.
            for delta in deltas:
                future = encode_quantity(committed.get(key, 0) + delta)
                entries = migrate(key, future)
                self._check_keys(key, entries)
                self._check_quantity(key, future, entries)
        self.rows = [
            replace(hold, earlier=tuple(self._migrated(step, migrate) for step in hold.earlier))
            for hold in self.rows
        ]

    def _migrated(self, step: LockRow, migrate: Migrate) -> LockRow:
        writes = dict(step.writes)
        for key, value in step.writes.items():
            if value is not None:
                entries = migrate(key, value)
                self._check_keys(key, entries)
                writes[key] = entries[key]
        return replace(step, writes=writes)

    def _check_keys(self, source: str, entries: Writes) -> None:
        if source in self._holders and entries.keys() != {source}:
            if not entries:
                raise self._error("deletes the key", source)
            verb = "splits" if len(entries) > 1 else "renames"
            raise self._error(f"{verb} the key", source)
        for key in entries:
            if key != source and key in self._holders:
                raise self._error("creates the key", key)

    def _check_quantity(self, key: str, stored: bytes, entries: Writes) -> None:
        after = decode_value(entries[key] or b"")
        if type(after) is not int or after != decode_value(stored):
            raise self._error("changes the quantity", key)

    def _error(self, what: str, key: str) -> HeldKeyError:
        holders = sorted(self._holders[key])
        named = ", ".join(holders[:HOLDERS_SHOWN_MAX])
        more = f" and {n:,} more" if (n := len(holders) - HOLDERS_SHOWN_MAX) > 0 else ""
        return HeldKeyError(
            f"{what} {shown(key)!r}, which is held by {named}{more}: run the previous code until "
            "the holders have ended, or end them with `raytx cancel`"
        )
