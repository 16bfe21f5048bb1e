"""Writes that do not slow down while an old snapshot, such as a dump's, keeps dead rows alive."""

# ruff: noqa: S608 - statements are made of constants and the names of tables

from typing import Final

from raytx.orchestrator.storage.tables import Write

# Nearly every write transaction updates the same few rows of these tables.
_REWRITTEN: Final = ("meta", "shards")
# The rows of these tables are short-lived.
_TRANSIENT: Final = ("sleepers", "raytx_votes", "locks")


def row_condition(write: Write) -> str:
    """Return the condition that joins a stored row `t` to its change `c`.

    If statistics say that a table is almost empty, the planner takes every way of reading it for
    equally cheap, however many dead rows it has. An ordered range leads it to the primary key.
    """
    key = write.key.split(", ")
    if write.table not in _TRANSIENT:
        return " AND ".join(f"t.{column} = c.{column}" for column in key)
    first, *others = key
    conditions = [f"s.{first} BETWEEN c.{first} AND c.{first}"]
    conditions += [f"s.{column} = c.{column}" for column in others]
    return (
        f"t.ctid = (SELECT ctid FROM {{p}}{write.table} s WHERE {' AND '.join(conditions)} "
        f"ORDER BY s.{first} LIMIT 1)"
    )


def upsert_text(write: Write) -> str:
    """Return the PL/pgSQL of an upsert; see `Statement`.

    A lookup by key visits every version of its row. For the rows that are rewritten all the time,
    the session therefore remembers the latest version's location in a setting. If that location is
    unknown or outdated, the row is found by its key.
    """
    table = f"{{p}}{write.table}"
    insert = f"INSERT INTO {table} ({write.columns})"
    on_conflict = f"ON CONFLICT ({write.key}) DO UPDATE SET {assignments(write, 'excluded')}"
    if write.table not in _REWRITTEN:
        return f"{insert} SELECT * FROM {{rows}} {on_conflict}"
    values = ", ".join(f"change.{column}" for column in write.columns.split(", "))
    # Unlike `=`, `IS NOT DISTINCT FROM` cannot use the index.
    return f"""DECLARE change record; setting text; location tid; BEGIN
FOR change IN SELECT * FROM {{rows}} LOOP
    setting := 'raytx.row_' || md5('{table} ' || change.{write.key});
    location := nullif(current_setting(setting, true), '')::tid;
    UPDATE {table} t SET {assignments(write, "change")}
        WHERE t.ctid = location AND t.{write.key} IS NOT DISTINCT FROM change.{write.key}
        RETURNING ctid INTO location;
    IF NOT FOUND THEN
        {insert} VALUES ({values}) {on_conflict} RETURNING ctid INTO location;
    END IF;
    setting := set_config(setting, location::text, false);
END LOOP; END"""


def assignments(write: Write, source: str) -> str:
    return ", ".join(f"{column} = {source}.{column}" for column in write.changed)
