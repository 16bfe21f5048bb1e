"""What a PostgreSQL scratch database consists of, and the statements that compare and refill it."""

# ruff: noqa: S608 - the server has quoted all names

from collections.abc import Callable, Collection, Iterable
from typing import Any, Final, NamedTuple

# raytx creates `raytx_marks` when it needs that table, and never leaves a row in it.
_RELATIONS: Final = """
SELECT c.oid, format('%I.%I', nspname, relname) AS name, relkind, relispopulated
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE nspname !~ '^(pg_|information_schema$)' AND relname <> 'raytx_marks'
    AND relkind IN ('r', 'p', 'S', 'm') AND (pg_has_role(relowner, 'USAGE') OR NOT EXISTS (
        SELECT FROM pg_depend
        WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e'))"""
_COLUMNS: Final = f"""
SELECT name, string_agg(quote_ident(attname), ', ' ORDER BY attnum)
FROM ({_RELATIONS}) t JOIN pg_attribute ON attrelid = t.oid
WHERE relkind = 'r' AND attnum > 0 AND NOT attisdropped AND attgenerated = '' GROUP BY 1 ORDER BY 1
"""
_CONTENTS: Final = f"""SELECT name FROM ({_RELATIONS}) t WHERE relkind = 'm' AND relispopulated
UNION ALL SELECT 'pg_largeobject' WHERE has_table_privilege('pg_largeobject', 'SELECT')"""
_SEQUENCES: Final = f"""SELECT name, quote_literal(name), seqcache > 1
FROM ({_RELATIONS}) t JOIN pg_sequence ON seqrelid = t.oid"""
_HIDDEN: Final = f"""SELECT name FROM ({_RELATIONS}) t
WHERE relkind = 'r' AND row_security_active(t.oid)"""
# Lists all that would change or reject the copied rows: the tables that it concerns, and the
# statements that turn it off and on again. A superuser's session acts as a replica, in which
# foreign keys and ordinary triggers are off already.
_OBSTACLES: Final = f"""
WITH RECURSIVE t AS ({_RELATIONS}),
is_replica AS (SELECT current_setting('session_replication_role') = 'replica' AS yes),
family (ancestor, name) AS (
    SELECT oid, name FROM t
    UNION SELECT inhparent, name FROM family JOIN pg_inherits ON inhrelid = ancestor),
hooks (relation, hook, mode) AS (
    SELECT tgrelid, 'TRIGGER ' || quote_ident(tgname), tgenabled FROM pg_trigger
    WHERE NOT tgisinternal
    UNION ALL SELECT ev_class, 'RULE ' || quote_ident(rulename), ev_enabled FROM pg_rewrite),
constraints AS (
    SELECT oid, conname, confrelid, contypid,
        CASE WHEN NOT convalidated THEN conrelid END AS unchecked,
        CASE contypid WHEN 0 THEN 'TABLE ' || conrelid::regclass
            ELSE 'DOMAIN ' || contypid::regtype END AS subject
    FROM pg_constraint, is_replica WHERE oid >= 16384 AND coninhcount = 0 AND conparentid = 0
        AND (contype = 'c' AND NOT convalidated OR contype = 'f' AND NOT yes))
SELECT ARRAY[name], format('ALTER TABLE %s DISABLE %s', name, hook),
    format('ALTER TABLE %s ENABLE %s %s', name,
        CASE mode WHEN 'A' THEN 'ALWAYS' WHEN 'R' THEN 'REPLICA' END, hook)
FROM t JOIN hooks ON relation = t.oid, is_replica
WHERE relkind = 'r' AND mode::text IN ('A', CASE WHEN yes THEN 'R' ELSE 'O' END)
UNION ALL
SELECT ARRAY[name], format('ALTER TABLE %s NO FORCE ROW LEVEL SECURITY', name),
    format('ALTER TABLE %s FORCE ROW LEVEL SECURITY', name)
FROM ({_HIDDEN}) hidden
UNION ALL
SELECT ARRAY[name], format('GRANT %s ON %s TO CURRENT_USER', privilege, name),
    format('REVOKE %s ON %s FROM CURRENT_USER', privilege, name)
FROM t, unnest(ARRAY['INSERT', 'DELETE']) privilege
WHERE relkind = 'r' AND NOT has_table_privilege(t.oid, privilege)
UNION ALL (
    SELECT ARRAY(SELECT name FROM family WHERE ancestor IN (unchecked, confrelid) OR contypid > 0),
        format('ALTER %s DROP CONSTRAINT %I', subject, conname),
        format('ALTER %s ADD CONSTRAINT %I %s', subject, conname, pg_get_constraintdef(oid))
    FROM constraints ORDER BY oid)"""
# The transaction id of each row that defines one of the app's objects.
DEFINITIONS: Final = """(
WITH own AS (
    SELECT xmin, oid FROM pg_class WHERE oid >= 16384 AND relpersistence <> 't'
        AND relname !~ '^raytx_' AND relnamespace <> 'pg_toast'::regnamespace),
schemas AS (SELECT xmin, oid FROM pg_namespace WHERE nspname !~ '^pg_')
SELECT xmin FROM own
UNION ALL SELECT xmin FROM schemas
UNION ALL SELECT xmin FROM pg_attribute
    WHERE attrelid >= 16384 AND attrelid IN (SELECT oid FROM own)
UNION ALL SELECT xmin FROM pg_attrdef WHERE adrelid IN (SELECT oid FROM own)
UNION ALL SELECT xmin FROM pg_constraint
    WHERE oid >= 16384 AND (conrelid = 0 OR conrelid IN (SELECT oid FROM own))
UNION ALL SELECT xmin FROM pg_trigger WHERE tgrelid IN (SELECT oid FROM own)
UNION ALL SELECT xmin FROM pg_rewrite WHERE oid >= 16384 AND ev_class IN (SELECT oid FROM own)
UNION ALL SELECT xmin FROM pg_inherits WHERE inhrelid IN (SELECT oid FROM own)
UNION ALL SELECT xmin FROM pg_sequence WHERE seqrelid IN (SELECT oid FROM own)
UNION ALL SELECT xmin FROM pg_proc
    WHERE oid >= 16384 AND proname !~ '^raytx_' AND pronamespace IN (SELECT oid FROM schemas)
UNION ALL SELECT xmin FROM pg_type WHERE oid >= 16384 AND typrelid = 0 AND typelem = 0
UNION ALL SELECT xmin FROM pg_description WHERE objoid >= 16384 AND objoid IN (SELECT oid FROM own)
UNION ALL SELECT xmin FROM pg_enum
UNION ALL SELECT xmin FROM pg_policy
UNION ALL SELECT xmin FROM pg_default_acl
UNION ALL SELECT xmin FROM pg_extension
UNION ALL SELECT xmin FROM pg_event_trigger
UNION ALL SELECT xmin FROM pg_publication
UNION ALL SELECT xmin FROM pg_largeobject_metadata
UNION ALL SELECT xmin FROM pg_db_role_setting
    WHERE setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database())
) definitions"""


class Obstacle(NamedTuple):
    tables: list[str]
    off: str
    on: str


class CounterSequence(NamedTuple):
    """`literal` is the name as a text constant. Sessions take numbers ahead if it `is_cached`."""

    name: str
    literal: str
    is_cached: bool


class PostgresCatalogue:
    """All names are quoted and qualified.

    Attributes:
        columns: the columns that can be written, by table.
        contents: the relations that cannot be refilled: materialized views and large objects.
        hidden: the tables in which a policy hides rows from this connection.
    """

    def __init__(self, rows: Callable[[str], list[Any]]) -> None:
        self.columns: dict[str, str] = dict(rows(_COLUMNS))
        self.contents: list[str] = [name for (name,) in rows(_CONTENTS)]
        self.hidden: list[str] = [name for (name,) in rows(_HIDDEN)]
        self.sequences = [CounterSequence(*row) for row in rows(_SEQUENCES)]
        self._obstacles = [Obstacle(*row) for row in rows(_OBSTACLES)]

    def around(self, tables: Collection[str], statements: Iterable[str]) -> list[str]:
        """Surround writes to these tables with the statements that keep the rows as they are."""
        obstacles = [one for one in self._obstacles if any(name in tables for name in one.tables)]
        return [
            *(one.off for one in obstacles),
            *statements,
            # A table with deferred checks cannot be altered.
            "SET CONSTRAINTS ALL IMMEDIATE",
            *(one.on for one in obstacles),
        ]
