"""Counts a service's open ledger rows, including the holds of sleeping flows; pure."""

from collections.abc import Mapping, Sequence

from raytx.actors.runtime.ledger import Key, Row


class OpenRows:
    """The number of open rows, which follows the writes without reading the ledger again.

    The rows from before a restart are counted in pages, between batches, because there may be
    millions. A batch changes only the count of the part that the pages have passed.

    Attributes:
        count: the open rows up to `counted_to`.
        counted_to: the last key of the last page; None once all rows are counted.
    """

    def __init__(self) -> None:
        self.count = 0
        self.counted_to: Key | None = ("", "")

    def add_page(self, keys: Sequence[Key], limit: int) -> None:
        """Count the open rows that follow `counted_to`; a page below its limit is the last."""
        self.count += len(keys)
        self.counted_to = keys[-1] if len(keys) == limit else None

    def change(self, rows: Mapping[Key, Row], was: Mapping[Key, Row]) -> int:
        """How the count changes when these rows replace the stored ones."""
        last, change = self.counted_to, 0
        for key, row in rows.items():
            if last is None or key <= last:
                change += row.is_open - (key in was and was[key].is_open)
        return change
