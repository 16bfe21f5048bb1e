"""The evidence for the setting `synchronous_failover`, which must outlive the old primary.

While the setting is on, the holder of the lease keeps noting whether commits wait for a standby. A
new history is *assured* to have lost nothing if the last note says so, and the new server was
already running when that note was written. A restored backup fails the second test, although it
otherwise looks like a promoted standby.

In the table `losses`, an assured history has `lost_decisions = 0` while `lost_turns` is NULL. An
owner that has survived still reports its own count.
"""

# ruff: noqa: S608 - statements are made of constants
import json
from typing import Final

from raytx.orchestrator.storage.postgres.schema import PRESENT
from raytx.orchestrator.storage.tables import Sql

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


def note_replication(sql: Sql) -> None:
    sql.rows(_NOTE)


def is_assured(sql: Sql, lineage: str) -> bool:
    """Whether the history that is about to begin, in this lineage, follows a lossless failover."""
    if not (rows := sql.rows(_EVIDENCE)):
        return False
    ((text, record, floor, before, started_s),) = rows
    note = json.loads(text)
    return bool(
        json.loads(record).get("later_settings", {}).get(SETTING)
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
