"""The SQL function that writes one turn: a claim, then a statement for each list of changes.

Each column of a list is one array, so that a turn is one round trip however many rows it has.
"""

# ruff: noqa: S608 - statements are made of constants and the names of tables

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple

from raytx.orchestrator.storage.postgres.connection import Array, array
from raytx.orchestrator.storage.tables import type_of

if TYPE_CHECKING:
    from collections.abc import Mapping

CLAIM_TYPES: Final = ["bigint"] * 5


class Statement(NamedTuple):
    """Writes one list of changes; `{p}` stands for the store's prefix, `{rows}` for the list."""

    columns: list[str]
    text: str


def insert(table: str, columns: str, on_conflict: str = "") -> Statement:
    """Insert rows."""
    text = f"INSERT INTO {{p}}{table} ({columns}) SELECT * FROM {{rows}} {on_conflict}"
    return Statement(columns.split(", "), text)


def upsert(table: str, key: str, others: str) -> Statement:
    """Insert rows, or replace those that have their key."""
    changes = ", ".join(f"{one} = excluded.{one}" for one in others.split(", "))
    return insert(table, f"{key}, {others}", f"ON CONFLICT ({key}) DO UPDATE SET {changes}")


def update(table: str, changed: str, key: str) -> Statement:
    """Change columns of the rows that have these keys."""
    changes = ", ".join(f"{one} = c.{one}" for one in changed.split(", "))
    text = f"UPDATE {{p}}{table} t SET {changes} FROM {{rows}} WHERE {_same(key)}"
    return Statement(f"{changed}, {key}".split(", "), text)


def delete(table: str, key: str) -> Statement:
    """Delete the rows that have these keys."""
    return Statement(
        key.split(", "), f"DELETE FROM {{p}}{table} t USING {{rows}} WHERE {_same(key)}"
    )


class TurnFunction:
    """The function of one store. It belongs to the program: each owner defines it again.

    Args:
        prefix: of the store's tables.
        statements: by the name of their list.

    Attributes:
        definition: creates the function.
        call: takes the arguments of `claim`, then `arguments`.
    """

    def __init__(self, prefix: str, statements: Mapping[str, Statement]) -> None:
        self._types = {
            name: [type_of(column) for column in statement.columns]
            for name, statement in statements.items()
        }
        types = CLAIM_TYPES + [f"{one}[]" for some in self._types.values() for one in some]
        numbers, body = count(len(CLAIM_TYPES) + 1), []
        for columns, text in statements.values():
            arrays = [f"${next(numbers)}" for _ in columns]
            rows = f"unnest({', '.join(arrays)}) c({', '.join(columns)})"
            body.append(
                f"IF {arrays[0]} IS NOT NULL THEN {text.format(p=prefix, rows=rows)}; END IF;\n"
            )
        self.definition = (
            f"CREATE OR REPLACE FUNCTION {prefix}turn({', '.join(types)}) RETURNS void "
            "LANGUAGE plpgsql AS $$ BEGIN\n"
            f"IF NOT claim($1, $2, $3, $4, $5) THEN RETURN; END IF;\n{''.join(body)}END $$"
        )
        self.call = f"SELECT {prefix}turn({', '.join(f'?::{one}' for one in types)})"

    def arguments(self, changes: object) -> list[Array | None]:
        """The arrays of a turn's changes."""
        found: list[Array | None] = []
        for name, types in self._types.items():
            rows = getattr(changes, name)
            found += map(array, types, zip(*rows, strict=True)) if rows else [None] * len(types)
        return found


def _same(key: str) -> str:
    return " AND ".join(f"t.{one} = c.{one}" for one in key.split(", "))
