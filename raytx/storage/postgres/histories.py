"""Protection against a database that has lost its latest commits.

A lagging standby or a backup lacks the last commits. Its stores agree with each other, but the
shards remember decisions that the database no longer has, and would tell services to commit those
transactions. A new *history* therefore begins whenever the server process or the set of tables
changes. Before any write, one transaction raises every epoch of the log and the services to a
*floor* above all epochs ever issued. The higher epochs fence every shard, and the shards'
successors start from the database's contents.

A plain restart of the server also begins a history, because a restart cannot be told apart from the
restore of a volume snapshot.

This module also keeps evidence for the setting `synchronous_failover`, which must outlive the old
primary. While the setting is on, the holder of the lease keeps noting whether commits wait for a
standby. A new history is *assured* to have lost nothing if the last note says so, and the new
server was already running when that note was written. A restored backup fails the second test,
although it otherwise looks like a promoted standby.

In the table `losses`, an assured history has `lost_decisions = 0` while `lost_turns` is NULL. An
owner that has survived still reports its own count.
"""


# ruff: noqa: S608 - statements are made of constants and the names of tables

import json
from collections.abc import Sequence
from typing import Final

import psycopg

from raytx.errors import ErrorCode
from raytx.storage.place import Loss
from raytx.storage.postgres.connection import PostgresConnection, array, may_pass
from raytx.storage.postgres.schema import ORIGIN, PRESENT, TABLES_ID, StoreEntry
from raytx.storage.restores import Restore
from raytx.storage.tables import Sql, SqlQuery
from raytx.telemetry.event_log import log_event
from raytx.wire.ids import LOST_EPOCHS_MARGIN, PARTITIONS, epoch_after_loss

# ruff: noqa: S608 - statements are made of constants

# The lineage survives a restart, but changes with a promotion or a restored dump.
_LINEAGE: Final = (
    "(SELECT system_identifier FROM pg_control_system()) || '/' || "
    f"left(pg_walfile_name(pg_current_wal_lsn()), 8) || '/' || {TABLES_ID}"
)
_HIGHEST_EPOCH_AND_TIME: Final = """
SELECT greatest(max(floor), (SELECT max(epoch) FROM partitions), ?),
    (extract(epoch FROM clock_timestamp()) * 1000)::bigint
FROM histories"""
_TABLE_IDS: Final = (
    "SELECT relname::text, oid::bigint FROM pg_class WHERE relkind IN ('r', 'p') "
    "AND relnamespace = quote_ident(current_schema())::regnamespace AND NOT relispartition"
)
_ALL: Final = f"FROM generate_series(0, {PARTITIONS - 1}) p ON CONFLICT (partition) DO UPDATE SET"
# How the name of a note begins which says that a history's lost orders are all listed.
_LISTED: Final = "'lost orders listed before '"
_LOSSES: Final = f"""
SELECT h.floor, (extract(epoch FROM h.began) * 1000)::bigint,
    floor(extract(epoch FROM max(l.at)) * 1000)::bigint,
    COALESCE(sum(lost_turns), 0)::bigint, COALESCE(sum(lost_decisions), 0)::bigint,
    bool_or(lost_turns IS NOT NULL AND store = 0),
    EXISTS (SELECT FROM notes WHERE name = {_LISTED} || h.floor)
FROM (SELECT *, lineage <> lag(lineage) OVER (ORDER BY floor) AS replaced FROM histories) h
JOIN losses l ON l.history = h.floor
GROUP BY h.floor, h.began, h.replaced
HAVING sum(lost_turns) > 0 OR h.replaced AND bool_or(lost_decisions IS NULL AND store = 0)
ORDER BY h.floor"""

SETTING: Final = "synchronous_failover"
_NAME: Final = "'synchronous.json'"
# A new server keeps the old primary's note until its own history has begun.
_NOTE: Final = f"""
INSERT INTO notes SELECT {_NAME}, json_build_object(
    'history', {PRESENT}, 'at_s', extract(epoch FROM now()),
    'is_synchronous', current_setting('synchronous_standby_names') <> '')::text
WHERE {PRESENT} IS NOT NULL ON CONFLICT (name) DO UPDATE SET json = excluded.json"""
# The lock makes `withdraw_assurance` wait until it can see the new history.
_EVIDENCE: Final = f"""
SELECT notes.json, record, floor, lineage, extract(epoch FROM pg_postmaster_start_time())::float8
FROM notes, deployment, histories WHERE name = {_NAME} AND record <> ''
ORDER BY floor DESC LIMIT 1 FOR SHARE OF notes"""


def enter_history(connection: PostgresConnection, ended: int = -LOST_EPOCHS_MARGIN) -> int:
    """Return the current history's floor, beginning a new history if the server has changed.

    `ended` is the floor of a finished history that the database may have lost. The returned floor
    is higher than `ended`.
    """
    lowest = ended + LOST_EPOCHS_MARGIN
    present = f"SELECT floor FROM histories WHERE floor = {PRESENT} AND floor >= {lowest}"
    if (floor := connection.value(present)) is not None:
        return int(floor)
    with connection.driver.transaction():
        # The lock waits for write transactions in progress, and for any other owner that is
        # beginning the history.
        connection.script("LOCK TABLE turns IN EXCLUSIVE MODE")
        if (floor := connection.value(present)) is not None:
            return int(floor)
        is_first = ended < 0 and not connection.value("SELECT count(*) FROM histories")
        ((highest, now_ms),) = connection.rows(_HIGHEST_EPOCH_AND_TIME, [ended])
        floor = 0 if is_first else epoch_after_loss(highest, now_ms)
        lineage = _lineage(connection)
        is_lossless = is_assured(connection, lineage)
        connection.rows(f"INSERT INTO histories VALUES (?, {ORIGIN}, ?)", [floor, lineage])
        if not is_first:
            _fence_all(connection, floor)
        if is_lossless:
            connection.rows("UPDATE losses SET lost_decisions = 0 WHERE history = ?", [floor])
    return int(floor)


def replaced_tables(
    connection: PostgresConnection, store: StoreEntry, names: set[str]
) -> list[str]:
    """Return the tables that were dropped or individually restored since a store was last opened.

    A restored table has a new id. In a new lineage every table may have a new id, so the ids are
    then only recorded.
    """
    ((lineage,),), tables, ((noted,),) = connection.together(
        SqlQuery(f"SELECT (SELECT lineage FROM histories WHERE floor = {PRESENT})"),
        SqlQuery(_TABLE_IDS),
        SqlQuery("SELECT table_ids FROM catalog WHERE store = ?", [store.number]),
    )
    ids = {name: table_id for name, table_id in tables if name in names}
    before = json.loads(noted).get(lineage, {})
    replaced = sorted(name for name, table_id in before.items() if ids.get(name) != table_id)
    if not replaced and ids != before:
        connection.rows(
            "UPDATE catalog SET table_ids = ? WHERE store = ?",
            [json.dumps({lineage: ids}), store.number],
        )
    return replaced


def report_loss(
    connection: PostgresConnection,
    store: StoreEntry,
    history: int,
    writes: tuple[int, int],
    decisions: int,
) -> int:
    """Record, log and return how many of an owner's synced commits the database lacks.

    The owner held the store during `history`. `writes` are the numbers of the owner's last synced
    commit and of its last commit, and `decisions` is the number of its decisions. The connection
    must be in a later history. The loss is written to the log file too, because a later failover
    could lose the database's record of it.
    """
    synced, last = writes
    # Record no loss if the database is more than one commit ahead of this owner, because a
    # successor has then owned the store.
    ((lost_writes, lost_decisions),) = connection.rows(
        "UPDATE losses SET lost_turns = greatest(lost_turns, ? - turn, 0), "
        "lost_decisions = greatest(lost_decisions, ? - decisions, 0) "
        "WHERE store = ? AND history = (SELECT min(floor) FROM histories WHERE floor > ?) "
        "AND turn <= ? RETURNING lost_turns, lost_decisions",
        [synced, decisions, store.number, history, last + 1],
    ) or [(0, 0)]
    if lost_writes:
        log_event(
            "history_cut",
            level="CRITICAL",
            code=ErrorCode.STORE_REFUSED,
            turns=lost_writes,
            decisions=lost_decisions,
            message=(
                f"the database has lost the last {lost_writes} commits of {store.kind}: the "
                "database was replaced by a lagging standby or a backup"
            ),
        )
    return int(lost_writes)


def kept_write(connection: PostgresConnection, history: int, owner: int) -> int | None:
    """Return the log's last commit that has outlasted `history`, if this owner has made it."""
    write_number: int | None = connection.value(
        "SELECT turn FROM losses l JOIN turns t ON (t.store, t.number) = (l.store, l.turn) "
        "WHERE l.store = 0 AND owner = ? "
        "AND history = (SELECT min(floor) FROM histories WHERE floor > ?)",
        [owner, history],
    )
    return write_number


def list_lost_orders(
    connection: PostgresConnection, history: int, marks: Sequence[str], *, is_complete: bool
) -> None:
    """Store the marks of orders that were lost at the end of `history`."""
    # The database may have gone back to a format that has no such list.
    if connection.value("SELECT to_regclass('raytx_lost_orders') IS NULL"):
        return
    connection.rows(
        "INSERT INTO raytx_lost_orders SELECT unnest(?::text[]) ON CONFLICT DO NOTHING",
        [array("text", marks)],
    )
    if is_complete:
        connection.rows(
            f"INSERT INTO notes SELECT {_LISTED} || min(floor), 'true' FROM histories "
            "WHERE floor > ? ON CONFLICT DO NOTHING",
            [history],
        )


def read_losses(connection: PostgresConnection) -> list[Loss]:
    """Return every failover and restore that lost or may have lost commits, oldest first."""
    return [Loss(*row[1:]) for row in connection.rows(_LOSSES)]


def losses_as_restores(sql: Sql) -> list[Restore]:
    """Return the losses in the form in which a copy in any engine can keep them."""
    return [
        Restore(at_ms, kept_ms, floor, sequence=0, is_listed=is_listed)
        for floor, at_ms, kept_ms, *_, is_listed in sql.rows(_LOSSES)
    ]


def last_loss(sql: Sql) -> tuple[int, int]:
    """Return `LogTables.loss_epoch` and `loss_ms`; both are 0 if there was no loss."""
    return max((row[:2] for row in sql.rows(_LOSSES)), default=(0, 0))


def _fence_all(connection: PostgresConnection, floor: int) -> None:
    statements = [
        f"INSERT INTO {prefix}epochs SELECT p, {floor} {_ALL} epoch = {floor};"
        for (prefix,) in connection.rows("SELECT prefix FROM catalog WHERE prefix <> ''")
    ]
    connection.script(f"""
        {"".join(statements)}
        INSERT INTO partitions SELECT p, -1, {floor}, '' {_ALL}
            shard = -1, epoch = {floor}, incarnation = '';
        INSERT INTO losses SELECT DISTINCT ON (store) {floor}, store, COALESCE(number, 0),
            COALESCE(decisions, 0), COALESCE(at, (SELECT min(began) FROM histories))
        FROM catalog LEFT JOIN turns USING (store) ORDER BY store, number DESC
    """)


def _lineage(connection: PostgresConnection) -> str:
    try:
        with connection.driver.transaction():
            return str(connection.value(f"SELECT {_LINEAGE}"))
    except psycopg.Error as error:
        if may_pass(error):
            raise
        # Managed servers hide or refuse these functions (Aurora with SQLSTATE 55000). On those
        # servers, a restart counts as a failover.
        return str(connection.value(f"SELECT {ORIGIN}"))


def note_replication(sql: Sql) -> None:
    sql.rows(_NOTE)


def is_assured(sql: Sql, lineage: str) -> bool:
    """Whether the history that is about to begin, in this lineage, follows a lossless failover."""
    if not (rows := sql.rows(_EVIDENCE)):
        return False
    ((text, record, floor, before, started_s),) = rows
    note = json.loads(text)
    deployment = json.loads(record)
    # See `DeploymentRecord.all_settings`.
    settings = deployment.get("settings", {}) | deployment.get("later_settings", {})
    return bool(
        settings.get(SETTING)
        and note["is_synchronous"]
        and note["history"] == floor
        and started_s < note["at_s"]
        and _differ_only_in_timeline(before, lineage)
    )


def withdraw_assurance(sql: Sql) -> None:
    """Have the latest failover reported as a possible loss, even if its history has begun."""
    sql.rows(f"DELETE FROM notes WHERE name = {_NAME}")
    sql.rows(
        f"UPDATE losses SET lost_decisions = NULL WHERE lost_turns IS NULL AND history = {PRESENT}"
    )


def _differ_only_in_timeline(before: str, lineage: str) -> bool:
    """On a server that hides its identity, a promotion cannot be told from a restored dump."""
    (server, *timeline, tables) = lineage.split("/")
    old = before.split("/")
    return bool(timeline) and [server, tables] == old[::2]
