"""Lets deferred triggers run at the seal, each under the settings with which its row was written.

PostgreSQL fires deferred triggers in the order of their writes, and cannot fire only some of them.
Where the settings may change, raytx therefore inserts a mark into a table of its own. That table's
deferred trigger switches the settings for the triggers behind it. No mark is ever committed.

The table is created for a service's first flow, so the role needs `CREATE` until one has run. It is
unlogged, so a publication `FOR ALL TABLES` leaves it out. If the role can neither create nor use
it, a flow that has written under different settings commits only if its triggers write nothing, and
pass under all of those settings.
"""

# ruff: noqa: S608 - the statements contain only numbers, quoted literals and quoted names

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from ..app_errors import UnsupportedCodeError
from ..drivers.psycopg_names import DatabaseError
from ..link import Link
from ..savepoints.own_sql import literal
from .session_state import Changes, Settings, assignments, difference, statement_for, without_own

_CREATE: Final = """CREATE UNLOGGED TABLE raytx_marks (number int NOT NULL);
CREATE OR REPLACE FUNCTION raytx_marks() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN
    PERFORM set_config(key, value, true)
    FROM json_each_text(nullif(current_setting(''raytx.mark_'' || NEW.number, true), '''')::json);
    RETURN NULL;
END';
CREATE CONSTRAINT TRIGGER raytx_marks AFTER INSERT ON raytx_marks INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION raytx_marks()"""
_USABLE_TABLE: Final = """
SELECT (SELECT format('%s.%I', relnamespace::regnamespace, relname)
    FROM pg_class c JOIN pg_trigger ON tgrelid = c.oid WHERE c.oid = to_regclass('raytx_marks')
    AND has_table_privilege(c.oid, 'SELECT') AND has_table_privilege(c.oid, 'INSERT')
    AND has_table_privilege(c.oid, 'DELETE') LIMIT 1),
to_regclass('raytx_marks') IS NULL AND has_schema_privilege(current_schema(), 'CREATE')"""
_NOT_CREATED: Final = ("23", "25", "2B", "2D", "3F", "42", "P0", "XX")
_READ_ONLY_TRANSACTION: Final = "25006"
_OWN_ROLE: Final = "SELECT pg_catalog.set_config('role', NULL, true)"
_FOR_MARKS: Final = ("enable_seqscan", "role")
_CHECK_ALL: Final = "SET CONSTRAINTS ALL IMMEDIATE"
_TRY: Final = "SAVEPOINT raytx_check; SET LOCAL transaction_read_only = on"
_TAKE_BACK: Final = "ROLLBACK TO raytx_check; RELEASE raytx_check"
_MAY_BE_PENDING: Final = """
SELECT tgname FROM pg_trigger JOIN pg_constraint c ON c.oid = tgconstraint
WHERE contype = 't' AND tgdeferrable AND tgname <> 'raytx_marks'
AND ARRAY['all', lower(conname)] && ARRAY[{names}]::text[] AND tgrelid IN (
    SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock')"""
# The result changes whenever a row is written that may have a deferred trigger.
_WRITES: Final = """
SELECT coalesce(string_agg(concat(id, ':', pg_stat_get_xact_tuples_inserted(id)
    + pg_stat_get_xact_tuples_updated(id) + pg_stat_get_xact_tuples_deleted(id),
    CASE current_setting('track_counts') WHEN 'off' THEN clock_timestamp() END
), ' ' ORDER BY id), '')
FROM (SELECT tgrelid FROM pg_trigger JOIN pg_constraint c ON c.oid = tgconstraint
    WHERE contype = 't' AND tgdeferrable INTERSECT
    SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock'
) written(id)"""
_OTHER_SETTINGS: Final = (
    "the deferred trigger {} would run for the rows of an earlier step with this step's {}: send "
    "SET CONSTRAINTS ALL IMMEDIATE as a statement of its own, or leave the trigger deferred"
)


class _Mark(NamedTuple):
    """The end of some writes of the step at `position`.

    `row` is a ctid. Without a table it is "", and `writes` has the result of `_WRITES` instead.
    """

    position: int
    changes: Changes
    ends_step: bool
    row: str
    writes: str = ""


def marks_table(link: Link) -> str:
    """Return the name of the table of marks, or "" if the role can neither use nor create it."""
    ((name, can_create),) = link.rows(_USABLE_TABLE)
    if can_create == "t":
        # Another process may be creating it, or the server may restrict DDL in other ways.
        try:
            link.rows(_CREATE)
        except DatabaseError as error:
            if not (error.sqlstate or "").startswith(_NOT_CREATED):
                raise
        ((name, _),) = link.rows(_USABLE_TABLE)
    return name


class TriggerSettings:
    """The marks of one transaction. `usual` has the settings with which every step begins.

    `table` is the result of `marks_table`.
    """

    def __init__(self, link: Link, usual: Settings, table: str) -> None:
        self._link = link
        self._usual = usual
        self._table = table
        self._marks: list[_Mark] = []
        # The positions of the steps that have fired triggers themselves.
        self.firing: set[int] = set()

    @property
    def has_marks(self) -> bool:
        return bool(self._marks)

    def mark(self, position: int, settings: Settings, *, ends_step: bool) -> None:
        """Give these settings to the triggers of the writes since the previous mark."""
        changes = difference(self._usual, without_own(settings))
        row = ""
        if ends_step and not (changes or self._marks):
            return
        if table := self._table:
            # Since PostgreSQL 18, a trigger may switch the role only if it fires under the role
            # that queued it. So the step's role returns once the INSERT's privileges are checked.
            role = literal(settings.get("role", "none"))
            ((row,),) = self._link.rows(
                f"{_OWN_ROLE}; SET CONSTRAINTS {table} DEFERRED; "
                f"WITH mark AS (INSERT INTO {table} SELECT {len(self._marks)} "
                f"FROM pg_catalog.set_config('role', {role}, true) RETURNING ctid) "
                "SELECT ctid::text FROM mark"
            )
        writes = "" if table else self._link.rows(_WRITES)[0][0]
        self._marks.append(_Mark(position, changes, ends_step, row, writes))

    def undo(self, position: int) -> None:
        self._marks = [mark for mark in self._marks if mark.position < position]
        self.firing = {at for at in self.firing if at < position}

    def objection(self, names: set[str], settings: Settings) -> str:
        """Say why these constraints must not fire now, when no mark can switch the settings.

        PostgreSQL does not show which triggers are pending. A step that has fired triggers itself
        is taken to have left none.
        """
        marks = [
            mark for mark in self._marks if mark.ends_step and mark.position not in self.firing
        ]
        present = _Mark(0, difference(self._usual, without_own(settings)), ends_step=True, row="")
        *views, last = self._views([*marks, present])
        others = sorted({name for view in views for name in difference(view, last)})
        query = _MAY_BE_PENDING.format(names=", ".join(map(literal, sorted(names))))
        rows = self._link.rows(query) if others else []
        return _OTHER_SETTINGS.format(rows[0][0], ", ".join(others)) if rows else ""

    def checks(self, settings: Settings, reset: str) -> str:
        """Return the statements that fire all triggers. `settings` are those of the last writes.

        `reset` is the SQL that gives the session the settings of the service's login.
        """
        preparation, _ = self._preparation(self._take_marks(), settings)
        return f"{reset}; {statement_for(self._usual, is_local=True)}; {preparation}; {_CHECK_ALL}"

    @contextmanager
    def checked_early(self, settings: Settings) -> Iterator[None]:
        """Surround a statement with which the app's code fires all triggers itself."""
        preparation, names = self._preparation(self._take_marks(), settings)
        own = {name: settings.get(name) for name in _FOR_MARKS}
        try:
            self._link.rows(f"{statement_for(own, is_local=True)}; {preparation}")
        except DatabaseError as error:
            if error.sqlstate != _READ_ONLY_TRANSACTION:
                raise
            raise UnsupportedCodeError(f"a deferred trigger writes{self.advice()}") from None
        yield
        present = {name: settings.get(name) for name in (*names, "role")}
        self._link.rows(statement_for(present, is_local=True))

    def drop_marks(self, settings: Settings) -> None:
        """Forget the marks that are about to fire, so that later writes do not rely on them."""
        self._take_marks()
        own = {name: settings.get(name) for name in _FOR_MARKS}
        self._link.rows(statement_for(own, is_local=True))

    def advice(self) -> str:
        """Return what to add to an error of `checks`."""
        if self._table or not self._marks:
            return ""
        return (
            ". If the flow uses different settings, such as two tenants, its deferred triggers "
            "need the table raytx_marks: grant the service's role CREATE on its schema until the "
            "table exists, or SELECT, INSERT and DELETE on the existing table"
        )

    def _preparation(self, marks: dict[int, _Mark], settings: Settings) -> tuple[str, list[str]]:
        """Return the statements to run before the triggers fire, and the settings that change."""
        last = _Mark(0, difference(self._usual, without_own(settings)), ends_step=True, row="")
        views = self._views([*marks.values(), last])
        first = statement_for(views[0], is_local=True)
        names = list(views[0])
        if all(view == views[0] for view in views):
            return first, names
        if self._table:
            switches = {
                f"raytx.mark_{number}": _as_json(view)
                for number, view in zip(marks, views[1:], strict=True)
            }
            return f"{statement_for(switches, is_local=True)}; {first}", names
        writes = ["", *(mark.writes for mark in marks.values()), self._link.rows(_WRITES)[0][0]]
        used = [view for at, view in enumerate(views) if writes[at] != writes[at + 1]] or views[-1:]
        trials = list(dict.fromkeys(statement_for(view, is_local=True) for view in used))
        if len(trials) == 1:
            return trials[0], names
        # Triggers that write nothing, and pass under all of the settings, pass under their own.
        tried = (f"{_TRY}; {trial}; {_CHECK_ALL}; {_TAKE_BACK}" for trial in trials)
        return "; ".join([*tried, trials[0]]), names

    def _take_marks(self) -> dict[int, _Mark]:
        """Delete the rows, and return the marks that no rollback has removed, by their numbers."""
        rows = ", ".join(literal(mark.row) for mark in self._marks if mark.row)
        left = []
        if rows:
            # At SERIALIZABLE, a scan of the whole table would conflict with every other flow.
            left = self._link.rows(
                f"{_OWN_ROLE}; SET LOCAL enable_seqscan = off; "
                f"WITH gone AS (DELETE FROM {self._table} "
                f"WHERE ctid = ANY(ARRAY[{rows}]::tid[]) RETURNING number) TABLE gone"
            )
        return {
            number: mark
            for number, mark in enumerate(self._marks)
            if not mark.row or [str(number)] in left
        }

    def _views(self, marks: list[_Mark]) -> list[Changes]:
        """Return the value of every changed setting for the writes before each mark.

        As in one plain transaction, a custom setting that has no value in a step gets that of
        another step. Any other setting had a value, under which the step's handler has run.
        """
        usual = {name: self._usual.get(name) for mark in marks for name in mark.changes}
        shared = dict(usual)

        def share(mark: _Mark) -> None:
            unset = (name for name in mark.changes if "." in name and usual[name] is None)
            shared.update({name: mark.changes[name] for name in unset if mark.ends_step})

        for mark in reversed(marks):
            share(mark)
        views: list[Changes] = []
        for mark in marks:
            share(mark)
            views.append({**(shared if mark.ends_step else usual), **mark.changes})
        return views


def _as_json(changes: Changes) -> str:
    """The type `json` keeps the order of keys, and a key that occurs twice."""
    pairs = (f"{json.dumps(name)}: {json.dumps(value)}" for name, value in assignments(changes))
    return f"{{{', '.join(pairs)}}}"
