"""The statements with which raytx keeps the app's code inside a transaction."""

from typing import Final

ISOLATION_LEVELS: Final = ("read uncommitted", "read committed", "repeatable read", "serializable")
MUST_NOT_END: Final = "must not end the transaction: return to keep the changes, raise to undo them"
ROLLBACK: Final = "ROLLBACK; RESET default_transaction_read_only"
# COMMIT evaluates every cursor WITH HOLD, and this cursor fails when evaluated. That prevents any
# commit until `finish` allows it.
FORBID_COMMIT: Final = (
    "DECLARE raytx_guard CURSOR WITH HOLD FOR SELECT current_setting('raytx forbids COMMIT here')"
)
# PREPARE TRANSACTION always syncs, but COMMIT does so only if a setting asks for it. A cancelled
# wait for a synchronous standby causes only a warning, which must reach the client.
ASK_FOR_SYNC: Final = (
    "set_config('client_min_messages', 'warning', true), "
    "CASE current_setting('synchronous_commit') "
    "WHEN 'off' THEN set_config('synchronous_commit', 'local', true) END"
)
SYNCED_COMMIT: Final = f"SELECT {ASK_FOR_SYNC}; COMMIT"
LIST_PREPARED: Final = (
    "SELECT format('DEALLOCATE %I', name) FROM pg_prepared_statement() WHERE from_sql"
)
# This script replaces most of DISCARD ALL, which cannot run in a transaction, and would drop
# psycopg's prepared statements.
RESET: Final = (
    "CLOSE ALL; RESET SESSION AUTHORIZATION; RESET ROLE; RESET ALL; UNLISTEN *; DISCARD TEMP"
)
# PostgreSQL has no statement that restores the declared timing of constraints. All constraints are
# therefore deferred, and those that this query selects are then made immediate by name. A
# constraint can be named only if the role has access to its schema and no deferred constraint has
# the same name.
INITIALLY_IMMEDIATE: Final = """
SELECT string_agg(DISTINCT format('%s.%I', connamespace::regnamespace, conname), ', ')
        FILTER (WHERE has_name),
    string_agg(oid::text, ', ') FILTER (WHERE NOT has_name AND contype = 't')
FROM (
    SELECT oid, conname, connamespace, contype, condeferred,
        has_schema_privilege(connamespace, 'USAGE')
            AND NOT bool_or(condeferred) OVER (PARTITION BY connamespace, conname) AS has_name
    FROM pg_constraint WHERE condeferrable
        AND connamespace <> pg_my_temp_schema() AND NOT pg_is_other_temp_schema(connamespace)
) deferrables WHERE NOT condeferred"""


def literal(text: str) -> str:
    return "E'" + text.replace("\\", "\\\\").replace("'", "''") + "'"
