"""Reads all committed rows of a scratch database, on PostgreSQL or MySQL."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from raytx.lending.link import Link


class Table(NamedTuple):
    """Each row maps names such as `stock.count` to text. `key` names the primary key's columns."""

    key: list[str]
    rows: list[dict[str, str]]


Contents = dict[str, Table]


class TableReader:
    """Reads a table again only if it has changed.

    Args:
        catalogue: selects each column's table and name, plain and quoted, and 1 if it is a key.
        digests: summarizes the rows of each table, or returns None if that is impossible.
    """

    def __init__(
        self, link: Link, catalogue: str, digests: Callable[[], Mapping[str, str] | None]
    ) -> None:
        self._link = link
        self._catalogue = catalogue
        self._digests = digests
        self._columns: dict[tuple[str, str], list[tuple[str, str, bool]]] = {}
        self._known: Mapping[str, str] = {}
        self._contents: Contents = {}

    def read(self) -> Contents:
        digests = self._digests() or {}
        if not digests or digests.keys() != self._known.keys():
            self._read_columns()
        unchanged = {table for table, _ in digests.items() & self._known.items()}
        self._contents = {
            table: self._contents[table] if table in unchanged else self._read(quoted, columns)
            for (table, quoted), columns in self._columns.items()
        }
        self._known = digests
        return self._contents

    def _read_columns(self) -> None:
        self._columns = {}
        for table, quoted_table, column, quoted, is_key in self._link.rows(self._catalogue):
            entry = f"{table}.{column}", quoted, is_key == "1"
            self._columns.setdefault((table, quoted_table), []).append(entry)

    def _read(self, table: str, columns: list[tuple[str, str, bool]]) -> Table:
        names, quoted, _ = zip(*columns, strict=True)
        rows = self._link.rows(f"SELECT {', '.join(quoted)} FROM {table}")  # noqa: S608 - quoted names
        key = [name for name, _, is_key in columns if is_key]
        return Table(key, [dict(zip(names, row, strict=True)) for row in rows])


def differing_tables(one: Contents, other: Contents) -> tuple[Contents, Contents]:
    """Leave out the tables that are the same on both sides."""
    return (
        {name: table for name, table in one.items() if other.get(name) != table},
        {name: table for name, table in other.items() if one.get(name) != table},
    )


def cells_of(contents: Contents) -> dict[str, Any]:
    """Name each value by its column and key. Without a key, the column's values form one cell."""
    cells: dict[str, Any] = {}
    for key, rows in contents.values():
        for row in rows:
            for column, value in row.items():
                if key:
                    cells[f"{column} for {', '.join(row[name] for name in key)!r}"] = value
                else:
                    cells.setdefault(column, Counter())[value] += 1
    return cells


def differing_columns(one: Contents, other: Contents, ignored: Collection[str] = ()) -> set[str]:
    """Return the columns whose values differ, in whichever rows they are."""
    first, second = (
        Counter(cell for _, rows in contents.values() for row in rows for cell in row.items())
        for contents in differing_tables(one, other)
    )
    return {column for (column, _), _ in first.items() ^ second.items() if column not in ignored}
