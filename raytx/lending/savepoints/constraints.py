"""Checks deferred constraints before the seal, at a cost that depends only on the written tables.

PostgreSQL checks a deferred constraint early only if it is made immediate, and has no statement
that restores the declared timing of all constraints.
"""

from typing import Final, NamedTuple

from ..link import Link
from .own_sql import INITIALLY_IMMEDIATE

_KINDS: Final = """
SELECT bool_or(condeferred AND contype <> 't'), bool_or(contype = 't'), bool_or(NOT condeferred)
FROM pg_constraint WHERE condeferrable AND NOT pg_is_other_temp_schema(connamespace)"""
# A constraint waits for the seal if it shares its name with one of another kind.
_OF_WRITTEN_TABLES: Final = """
SELECT string_agg(name, ', '), string_agg(name, ', ') FILTER (WHERE condeferred) FROM (
    SELECT DISTINCT format('%s.%I', connamespace::regnamespace, conname) AS name, condeferred
    FROM pg_constraint own WHERE oid = ANY(ARRAY(
        SELECT tgconstraint FROM pg_trigger WHERE tgdeferrable AND tgrelid = ANY(ARRAY(
            SELECT relation FROM pg_locks
            WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock'))))
    AND contype <> 't' AND has_schema_privilege(connamespace, 'USAGE') AND (
        SELECT bool_and(condeferred = own.condeferred AND contype <> 't')
        FROM pg_constraint WHERE conname = own.conname AND connamespace = own.connamespace)
) named"""


class Deferrables(NamedTuple):
    """The kinds of deferrable constraint in a database. A key is any kind but a trigger."""

    has_deferred_keys: bool = False
    has_triggers: bool = False
    has_immediate: bool = False

    @classmethod
    def of(cls, link: Link) -> Deferrables:
        return cls(*(value == "t" for value in link.rows(_KINDS)[0]))

    def key_checks(self, link: Link, *, is_timing_changed: bool) -> list[str]:
        """Return the statements that check the keys which the transaction has deferred so far."""
        if not (self.has_deferred_keys or is_timing_changed):
            return []
        if self.has_triggers or self.has_immediate or is_timing_changed:
            return checks_by_name(link)
        return _checks("ALL", "ALL")


def checks_by_name(link: Link) -> list[str]:
    return _checks(*link.rows(_OF_WRITTEN_TABLES)[0])


def declared_timing(link: Link) -> str:
    """Return the statements that undo a handler's SET CONSTRAINTS."""
    immediate = link.rows(INITIALLY_IMMEDIATE)[0][0]
    return "; ".join(["SET CONSTRAINTS ALL DEFERRED", *_checks(immediate, "")])


def _checks(checked: str, deferred: str) -> list[str]:
    changes = ((checked, "IMMEDIATE"), (deferred, "DEFERRED"))
    return [f"SET CONSTRAINTS {names} {timing}" for names, timing in changes if names]
