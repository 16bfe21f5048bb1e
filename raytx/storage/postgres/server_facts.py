"""The server properties that `raytx doctor` reads. Reading them needs no privileges."""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from raytx.storage.connection_limit import ConnectionLimit
from raytx.storage.postgres.reader_pool import borrowed
from raytx.storage.postgres.schema import SERVER_VERSION_MIN
from raytx.storage.postgres.url import DatabaseUrl

# Each ? is a placeholder for the schema. Without pg_monitor, most columns of other roles' sessions
# are NULL.
_FACTS: Final = {
    "version": "current_setting('server_version_num')::int / 10000",
    "role": "current_user::text",
    "is_standby": "pg_is_in_recovery()",
    "may_monitor": "pg_has_role('pg_read_all_stats', 'USAGE')",
    "may_create": "COALESCE((SELECT has_schema_privilege(oid, 'CREATE') AND "
    "has_schema_privilege(oid, 'USAGE') FROM pg_namespace WHERE nspname = ?), "
    "has_database_privilege(current_database(), 'CREATE'))",
    "foreign_tables": "count(*) FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace "
    "WHERE nspname = ? AND relkind IN ('r', 'p') AND NOT pg_has_role(relowner, 'USAGE')",
    "standby_names": "current_setting('synchronous_standby_names')",
    "standbys": "count(*) FROM pg_stat_replication",
    "synchronous": "count(*) FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')",
    "lag_s": "COALESCE(extract(epoch FROM max(flush_lag)), 0)::float FROM pg_stat_replication",
    "lag_bytes": "COALESCE(max(pg_current_wal_flush_lsn() - flush_lsn), 0)::bigint "
    "FROM pg_stat_replication WHERE NOT pg_is_in_recovery()",
    "synchronous_commit": "reset_val FROM pg_settings WHERE name = 'synchronous_commit'",
    "fsync": "current_setting('fsync')::bool",
    "full_page_writes": "current_setting('full_page_writes')::bool",
    "autovacuum": "current_setting('autovacuum')::bool",
    "oldest_snapshot": "json_build_array(age, holder) FROM (SELECT greatest(age(backend_xmin), "
    "age(backend_xid)), 'process ' || pid FROM pg_stat_activity "
    "WHERE COALESCE(datname = current_database(), true) "
    "UNION ALL SELECT age(xmin), 'replication slot ' || slot_name FROM pg_replication_slots "
    "UNION ALL SELECT age(transaction), 'prepared transaction ' || gid FROM pg_prepared_xacts"
    ") held(age, holder) ORDER BY age DESC NULLS LAST LIMIT 1",
    "most_dead": "json_build_array(n_dead_tup, n_live_tup, relname) FROM pg_stat_user_tables "
    "WHERE schemaname = ? ORDER BY n_dead_tup - n_live_tup DESC LIMIT 1",
}

# Only max_connections applies to a superuser. `reserved_connections` exists since PostgreSQL 16.
# Amazon RDS reserves further connections, with a setting whose name depends on its version.
# Without pg_monitor, the `backend_type` of another role's session is NULL.
LIMITS: Final = """
SELECT extract(epoch FROM pg_postmaster_start_time())::text, kind, name, most, count(pid),
    count(pid) FILTER (WHERE application_name LIKE 'raytx/watch/%')
FROM pg_roles r JOIN pg_database d ON rolname = session_user AND d.datname = current_database()
CROSS JOIN LATERAL (VALUES
    ('server', '', current_setting('max_connections')::int - CASE WHEN rolsuper THEN 0 ELSE
        (SELECT sum(substring(current_setting(reserve, true), '^[0-9]+$')::int)::int
        FROM unnest(ARRAY['superuser_reserved_connections', 'reserved_connections',
            'rds.rds_reserved_connections', 'rds.rds_superuser_reserved_connections']) reserve)
        END),
    ('database', d.datname::text, CASE WHEN rolsuper THEN -1 ELSE datconnlimit END),
    ('role', rolname::text, CASE WHEN rolsuper THEN -1 ELSE rolconnlimit END)
) limits(kind, name, most)
LEFT JOIN pg_stat_activity a ON datid IS NOT NULL AND usesysid IS NOT NULL
    AND coalesce(backend_type, 'client backend') = 'client backend'
    AND CASE kind WHEN 'role' THEN usesysid = r.oid WHEN 'database' THEN datid = d.oid ELSE true END
WHERE most >= 0 GROUP BY 2, 3, 4 ORDER BY 2"""


def read_limits(url: DatabaseUrl) -> tuple[ConnectionLimit, ...]:
    with borrowed(url) as connection:
        return limits_in(connection.script_rows(LIMITS)[0])


def read_facts(url: DatabaseUrl) -> dict[str, Any]:
    with borrowed(url) as connection:
        facts = {
            name: connection.value(f"SELECT {query}", [url.schema] * query.count("?"))
            for name, query in _FACTS.items()
        }
    facts["free_connections"] = min(limit.free for limit in read_limits(url))
    return facts | {"schema": url.schema, "version_min": SERVER_VERSION_MIN}


def limits_in(rows: Iterable[Sequence[Any]]) -> tuple[ConnectionLimit, ...]:
    """Read the result of `LIMITS`, whose numbers may be texts."""
    return tuple(
        ConnectionLimit(server, kind, name, int(most), int(used), int(services))
        for server, kind, name, most, used, services in rows
    )
