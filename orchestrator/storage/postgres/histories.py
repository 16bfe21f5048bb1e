"""What happens when the database may have lost a part of its past.

A standby that lagged, or a backup, lacks the last commits. Its stores agree with each other, but
shards remember decisions that it does not have, and would have services commit them. So a new
*history* begins whenever another server process answers, or other tables do. In one transaction,
before any turn, it raises every epoch of the log and of the services to a *floor* above all that
were ever given out. Then every shard is fenced, and its successor drives what the database has.

A plain restart begins a history too: nothing tells it from a restored snapshot of the volume.
"""

# ruff: noqa: S608 - statements are made of constants and the names of tables

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import psycopg

from raytx.orchestrator.core.ids import PARTITIONS
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.storage.place import Loss
from raytx.orchestrator.telemetry.event_log import log_event

if TYPE_CHECKING:
    from raytx.orchestrator.storage.postgres.connection import Connection
    from raytx.orchestrator.storage.postgres.schema import StoreEntry

_TABLES: Final = "'histories'::regclass::oid"
_ORIGIN: Final = f"extract(epoch FROM pg_postmaster_start_time()) || '/' || {_TABLES}"
# A restart keeps it; a promotion and a restored dump change it
_LINEAGE: Final = (
    "(SELECT system_identifier FROM pg_control_system()) || '/' || "
    f"left(pg_walfile_name(pg_current_wal_lsn()), 8) || '/' || {_TABLES}"
)
_NEWEST: Final = f"SELECT floor, origin = {_ORIGIN} FROM histories ORDER BY floor DESC LIMIT 1"
# Epochs that were lost are unknown. They rose by less than one a second, but for short bursts.
_FLOOR: Final = """
SELECT greatest(max(floor), (SELECT max(epoch) FROM partitions), extract(epoch FROM max(began)))
    ::bigint + 64 + greatest(extract(epoch FROM now() - max(began)), 0)::bigint
FROM histories"""
_ALL: Final = f"FROM generate_series(0, {PARTITIONS - 1}) p ON CONFLICT (partition) DO UPDATE SET"
_LOSSES: Final = """
SELECT (extract(epoch FROM h.began) * 1000)::bigint, (extract(epoch FROM max(l.at)) * 1000)::bigint,
    COALESCE(sum(lost_turns), 0)::bigint, COALESCE(sum(lost_decisions), 0)::bigint,
    bool_or(lost_turns IS NOT NULL AND store = 0)
FROM (SELECT *, lineage <> lag(lineage) OVER (ORDER BY floor) AS replaced FROM histories) h
JOIN losses l ON l.history = h.floor
GROUP BY h.floor, h.began, h.replaced
HAVING sum(lost_turns) > 0 OR h.replaced AND bool_or(lost_turns IS NULL AND store = 0)
ORDER BY h.floor"""


def enter_history(connection: Connection, ended: int = -1) -> int:
    """Return the present history, by its floor; a new one begins if the server is another one.

    Args:
        connection: to the primary.
        ended: a history in which turns are missing, whichever server answers.
    """
    for floor, same_origin in connection.rows(_NEWEST):
        if same_origin and floor != ended:
            return int(floor)
    with connection.driver.transaction():
        # Waits for turns that are under way, and for another owner who begins the history
        connection.script("LOCK TABLE turns IN EXCLUSIVE MODE")
        newest = connection.rows(_NEWEST)
        if newest and newest[0][1] and newest[0][0] != ended:
            return int(newest[0][0])
        floor = connection.value(_FLOOR) if newest else 0
        connection.rows(
            f"INSERT INTO histories VALUES (?, {_ORIGIN}, ?)", [floor, _lineage(connection)]
        )
        if newest:
            _fence_all(connection, floor)
    return int(floor)


def report_loss(
    connection: Connection, store: StoreEntry, history: int, turn: int, decisions: int
) -> None:
    """Store and log what the database lacks of an owner's confirmed turns.

    Args:
        connection: to the primary, in a later history.
        store: the owner's.
        history: in which it owned the store.
        turn: its last one that was confirmed.
        decisions: up to that turn.
    """
    ((turns, lost_decisions),) = connection.rows(
        "UPDATE losses SET lost_turns = greatest(lost_turns, ? - turn, 0), "
        "lost_decisions = greatest(lost_decisions, ? - decisions, 0) "
        "WHERE store = ? AND history = (SELECT COALESCE(min(floor) FILTER (WHERE floor > ?), "
        "max(floor)) FROM histories) RETURNING lost_turns, lost_decisions",
        [turn, decisions, store.number, history],
    ) or [(turn, decisions)]
    if turns:
        log_event(
            "history_cut",
            level="CRITICAL",
            code=ErrorCode.STORE_REFUSED,
            turns=turns,
            decisions=lost_decisions,
            message=f"the database has lost the last {turns} commits of {store.kind}: a standby "
            "that lagged or a backup has taken its place",
        )


def read_losses(connection: Connection) -> list[Loss]:
    """Every failover and restore that lost something, or may have, the oldest first."""
    return [Loss(*row) for row in connection.rows(_LOSSES)]


def _fence_all(connection: Connection, floor: int) -> None:
    """Leave all partitions without an owner, and note how far each store is."""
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


def _lineage(connection: Connection) -> str:
    try:
        with connection.driver.transaction():
            return str(connection.value(f"SELECT {_LINEAGE}"))
    except (psycopg.ProgrammingError, psycopg.NotSupportedError):
        # Some managed servers hide these functions: there a restart counts as a failover
        return str(connection.value(f"SELECT {_ORIGIN}"))
