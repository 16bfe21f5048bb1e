"""Reads all committed rows of a scratch database, on PostgreSQL or MySQL."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from raytx.lending.link import Link


class Table(NamedTuple):
    """Each row maps names such as `stock.count` to text. `key` names the primary key's columns."""

    key: list[str]
    rows: list[dict[str, str]]


Contents = dict[str, Table]


class TableReader:
    """`catalogue` selects each column's table and name, plain and quoted, and 1 if it is a key."""

    def __init__(self, link: Link, catalogue: str) -> None:
        self._link = link
        self._columns: dict[tuple[str, str], list[tuple[str, str, bool]]] = {}
        for table, quoted_table, column, quoted, is_key in link.rows(catalogue):
            entry = f"{table}.{column}", quoted, is_key == "1"
            self._columns.setdefault((table, quoted_table), []).append(entry)

    def read(self) -> Contents:
        contents = {}
        for (table, quoted_table), columns in self._columns.items():
            names, quoted, _ = zip(*columns, strict=True)
            rows = self._link.rows(f"SELECT {', '.join(quoted)} FROM {quoted_table}")  # noqa: S608 - quoted names
            key = [name for name, _, is_key in columns if is_key]
            contents[table] = Table(key, [dict(zip(names, row, strict=True)) for row in rows])
        return contents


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
        for contents in (one, other)
    )
    return {column for (column, _), _ in first.items() ^ second.items() if column not in ignored}
