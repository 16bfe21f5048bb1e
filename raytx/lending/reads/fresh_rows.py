"""Gives a read that has missed the flow's writes the rows that a plain request could have read.

The query is repeated on the lent connection if it means the same there. Otherwise, the app keeps
its rows and gets a warning, because it may well tolerate stale rows.
"""

# ruff: noqa: S608 - the statements contain only constants and quoted literals

import re
from functools import cache, partial
from typing import Any, Final

from ...hazards.rules import Hazard
from ..drivers.proxies import SENDERS, CursorProxy
from ..savepoints.own_sql import literal
from ..settings.session_state import difference, only_reads, statement_for
from ..statements import Effect
from .stale_reads import OutsideRead

_SERVER: Final = "SELECT extract(epoch FROM pg_postmaster_start_time())::text, current_database()"
_CLUSTER: Final = "SELECT system_identifier::text, current_database() FROM pg_control_system()"
_STATE: Final = "SELECT pg_is_in_recovery(), current_setting('transaction_isolation') !~ '^read'"
_HAS_WRITTEN: Final = "SELECT 1 WHERE txid_current_if_assigned() IS NOT NULL"
_SETTINGS: Final = """SELECT name, current_setting(name) FROM unnest(ARRAY[
    'search_path', 'TimeZone', 'DateStyle', 'IntervalStyle', 'default_text_search_config']) name"""
_OF_ROLE: Final = "current_user|current_role|session_user|pg_has_role|has_[a-z_]+_privilege"
# A replica often has a read-only role of its own, which makes no difference to most queries.
_CONTEXT: Final = f"""SELECT current_schemas(false)::text, ARRAY(SELECT oid FROM pg_class
    WHERE relnamespace = pg_my_temp_schema() AND relname !~ '^raytx')::text,
CASE WHEN {{}} OR EXISTS (SELECT FROM pg_class WHERE relrowsecurity)
    OR EXISTS (SELECT FROM pg_proc WHERE oid >= 16384 AND prosrc ~* '{_OF_ROLE}')
THEN ROW(current_user, session_user)::text ELSE '' END"""
_NAMES_ITS_TABLES: Final = re.compile(
    r"\s*(?:insert|update|delete|with|savepoint|release|rollback)\b[^;]*;?\s*"
)
# A write to such a relation may change the rows of other tables too.
_SPREADS: Final = """SELECT 1 FROM pg_class c WHERE lower(relname) = ANY(ARRAY[{}]::text[])
AND (relhasrules OR relhassubclass OR EXISTS (SELECT FROM pg_trigger
    WHERE tgrelid = c.oid AND tgfoid::regproc::text !~ 'RI_FKey_(check|noaction|restrict)'))"""
_OF_RESULT: Final = ("fetch", "scroll", "description", "rowcount", "rownumber")


def cursor_for(read: OutsideRead, cursor: Any, advice: str, *, has_same_driver: bool) -> Any:
    """Return the cursor from which the app should fetch, in place of its own `cursor`."""
    can_correct = cache(lambda: has_same_driver and _means_the_same(read))
    if not read.may_read_settings and read.has_same_rows:
        return cursor
    own = vars(cursor)["_real"] if isinstance(cursor, _FreshCursor) else cursor
    if can_correct() and (fresh := _repeat(read, own)):
        return _FreshCursor(own, result=fresh)
    read.loan.meet(Hazard.STALE_READ, advice)
    return cursor


def _means_the_same(read: OutsideRead) -> bool:
    """Whether the lent connection would give the rows that a plain request could have read."""
    ((is_standby, keeps_snapshot),) = read.rows(_STATE)
    loan = read.loan
    place = _CLUSTER if is_standby else _SERVER
    is_same_database = read.in_flow(partial(loan.link.rows, place)) == read.rows(place)
    if not is_same_database or (keeps_snapshot and not read.connection.autocommit):
        return False
    is_locking = loan.effects_of(read.text) & Effect.LOCKS_ADVISORY
    if is_locking or read.may_read_settings or read.rows(_HAS_WRITTEN):
        return False
    return not read.in_flow(partial(_is_uncommitted, read))


def _repeat(read: OutsideRead, own: Any) -> Any:
    """Return a cursor of the lent connection with the query's rows, or None."""
    link = read.loan.link
    context = _CONTEXT.format(bool(re.search(rf"(?i:{_OF_ROLE})|\bUSER\b", str(read.plan))))
    their_settings = dict(read.rows(_SETTINGS))
    their_context = read.rows(context)

    def execute(lent: Any) -> Any:
        if changes := difference(dict(link.rows(_SETTINGS)), their_settings):
            link.rows(statement_for(changes, is_local=True))
        if link.rows(context) != their_context:
            return None
        fresh = lent.cursor()
        _copy_adapters(own, fresh)
        fresh.execute(read.text, read.parameters)
        return fresh

    # Another thread may have written since `_means_the_same` had the connection.
    return read.in_flow(lambda: None if _is_uncommitted(read) else read.try_on_lent(execute))


def _is_uncommitted(read: OutsideRead) -> bool:
    """Whether an open transaction of the app may have written to the tables of a query."""
    loan = read.loan
    texts = set[str]()
    for writer in loan.savepoints.open_writers():
        if writer.statements is None:
            return True
        texts |= writer.statements
    writes = [text.lower() for text in texts if Effect.WRITES in loan.effects_of(text)]
    words = {a or b for text in writes for a, b in re.findall(r'"([^"]+)"|([\w$]+)', text)}
    return bool(texts) and (
        not (all(map(_NAMES_ITS_TABLES.fullmatch, writes)) and only_reads(loan.link, texts))
        or any(table.lower() in words for table in read.written_tables)
        or bool(loan.link.rows(_SPREADS.format(", ".join(map(literal, words)))))
    )


def _copy_adapters(own: Any, fresh: Any) -> None:
    # SQLAlchemy wraps the cursors of asynchronous drivers.
    own, fresh = (getattr(cursor, "_cursor", cursor) for cursor in (own, fresh))
    for name in ("_adapters", "tzinfo_factory"):
        if hasattr(own, name):
            setattr(fresh, name, getattr(own, name))


class _FreshCursor(CursorProxy):
    """The app's cursor, which has the rows of the cursor `result` until its next statement."""

    def __getattr__(self, name: str) -> Any:
        if name in SENDERS:
            vars(self)["result"] = self._real
        return getattr(self.result if name.startswith(_OF_RESULT) else self._real, name)

    def __iter__(self) -> Any:
        return iter(self.result)

    def __next__(self) -> Any:
        return next(self.result)
