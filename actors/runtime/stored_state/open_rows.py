"""Counts a service's open ledger rows, including the holds of sleeping flows, without I/O."""

from collections.abc import Mapping, Sequence

from raytx.actors.runtime.steps.ledger import Key, Row


class OpenRows:
    """The number of open rows, updated from each write without rereading the ledger.

    Rows from before a restart are counted in pages between batches, because there may be millions.
    A batch adjusts the count only for rows in the pages that have already been counted.

    Attributes:
        count: the number of open rows up to `counted_to`.
        counted_to: the last key of the last page; None once all rows are counted.
    """

    def __init__(self) -> None:
        self.count = 0
        self.counted_to: Key | None = ("", "")

    def add_page(self, keys: Sequence[Key], limit: int) -> None:
        """Count the next page of open rows. A page with fewer rows than the limit is the last."""
        self.count += len(keys)
        self.counted_to = keys[-1] if len(keys) == limit else None

    def change(self, rows: Mapping[Key, Row], was: Mapping[Key, Row]) -> int:
        """Return the change in the count when these rows replace the stored ones."""
        last = self.counted_to
        change = 0
        for key, row in rows.items():
            if last is None or key <= last:
                was_open = key in was and was[key].is_open
                if row.is_open != was_open:
                    change += 1 if row.is_open else -1
        return change
