"""Checks a PostgreSQL server; each check is a function of the facts from `read_facts`."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raytx.doctor import Diagnosis, Health, graded
from raytx.errors import RaytxError
from raytx.storage.engines import place_at
from raytx.storage.postgres.url import find_url

Facts = Mapping[str, Any]

LAG_S_MAX = 1.0
LAG_BYTES_MAX = 16 << 20
# Once a snapshot has been open for this many commits, updating a hot row takes ten times as long.
SNAPSHOT_AGE_MAX = 20_000
DEAD_ROWS_MAX = 100_000
# This many connections are enough for the log, a few services, their successors and some readers.
FREE_CONNECTIONS_MIN = 20


def examine_database(data: Path | str) -> list[Diagnosis]:
    """Check the server that `--data` names. A data directory has no such checks."""
    url = find_url(data)
    if url is None:
        return []
    try:
        # Call this only for its helpful error if the PostgreSQL driver is missing.
        place_at(data)
        from raytx.storage.postgres.server_facts import read_facts  # noqa: PLC0415 - psycopg is an extra

        return [Diagnosis("database", Health.OK, url.text), *judge(read_facts(url))]
    except RaytxError as error:
        return [Diagnosis("database", Health.BAD, error.message, "see docs/how-to/postgres.md")]


def judge(facts: Facts) -> list[Diagnosis]:
    access = (_version, _rights)
    durability = (_standby, _lag, _commits, _fsync)
    load = (_snapshots, _dead_rows, _connections)
    return [check(facts) for check in (*access, *durability, *load)]


def _version(facts: Facts) -> Diagnosis:
    health = Health.OK if facts["version"] >= facts["version_min"] else Health.BAD
    do = f"use PostgreSQL {facts['version_min']} or newer"
    return graded("postgresql", health, str(facts["version"]), do)


def _rights(facts: Facts) -> Diagnosis:
    role = facts["role"]
    schema = facts["schema"]
    if facts["foreign_tables"]:
        found = f"{facts['foreign_tables']} tables in schema {schema} belong to another role"
        return Diagnosis(
            "rights",
            Health.BAD,
            found,
            f"connect as their owner, or transfer their ownership to {role}",
        )
    if not facts["may_create"]:
        do = (
            f"as an administrator: CREATE SCHEMA {schema} AUTHORIZATION {role}, or change its owner"
        )
        return Diagnosis("rights", Health.BAD, f"{role} may not create tables in {schema}", do)
    return Diagnosis("rights", Health.OK, f"{role} may create tables in {schema}")


def _standby(facts: Facts) -> Diagnosis:
    health = Health.WARN
    count = facts["standbys"]
    if facts["is_standby"]:
        found = "this server is a standby of PostgreSQL"
        do = "fine for an audit; name the primary to run a deployment"
    elif not facts["standby_names"]:
        loses = f"{count} asynchronous, for PostgreSQL: a failover loses the latest outcomes"
        found = loses if count else "none for PostgreSQL; this is not about raytx's own standbys"
        do = "name a standby in synchronous_standby_names, unless the storage itself is replicated"
    elif facts["synchronous"]:
        health = Health.OK
        found = f"{facts['synchronous']} of {count} synchronous, for PostgreSQL"
        do = ""
    elif count and not facts["may_monitor"]:
        health = Health.OK
        found = f"{count} for PostgreSQL; commits wait for {facts['standby_names']}"
        do = ""
    else:
        health = Health.BAD
        found = "no synchronous standby of PostgreSQL is connected: every commit waits"
        do = "start the standby, or change synchronous_standby_names"
    return Diagnosis("standby", health, found, do)


def _lag(facts: Facts) -> Diagnosis:
    if not facts["standbys"]:
        return Diagnosis("standby lag", Health.OK, "no standby of PostgreSQL")
    if not facts["may_monitor"]:
        do = f"as an administrator: GRANT pg_monitor TO {facts['role']}"
        return Diagnosis("standby lag", Health.WARN, "hidden from this role", do)
    lags = facts["lag_s"] > LAG_S_MAX or facts["lag_bytes"] > LAG_BYTES_MAX
    found = f"{facts['lag_s']:.3f} s, {facts['lag_bytes']:,} bytes"
    do = "check that PostgreSQL server's disk and network: a failover would lose this much data"
    return graded("standby lag", Health.WARN if lags else Health.OK, found, do)


def _commits(facts: Facts) -> Diagnosis:
    found = facts["synchronous_commit"]
    health = Health.OK if found in ("on", "remote_apply") else Health.WARN
    do = "raytx turns it on for its own connections; other programs may lose their latest commits"
    return graded("synchronous_commit", health, found, do)


def _fsync(facts: Facts) -> Diagnosis:
    if not facts["fsync"]:
        do = (
            "set fsync = on, unless the storage makes commits durable by itself, as Neon's does: "
            "otherwise a power cut damages the data"
        )
        return Diagnosis("database fsync", Health.WARN, "off", do)
    if not facts["full_page_writes"]:
        do = "set it to on, unless the storage writes 8 KiB atomically"
        return Diagnosis("database fsync", Health.WARN, "full_page_writes is off", do)
    return Diagnosis("database fsync", Health.OK, "on")


def _snapshots(facts: Facts) -> Diagnosis:
    age, holder = facts["oldest_snapshot"]
    health = Health.WARN if age > SNAPSHOT_AGE_MAX else Health.OK
    do = f"end {holder}: it keeps old row versions alive, which slows down frequently updated rows"
    return graded("oldest snapshot", health, f"{age:,} transactions old", do)


def _dead_rows(facts: Facts) -> Diagnosis:
    if not facts["autovacuum"]:
        return Diagnosis("dead rows", Health.WARN, "autovacuum is off", "set autovacuum = on")
    dead, live, table = facts["most_dead"] or (0, 0, "")
    health = Health.WARN if dead > live + DEAD_ROWS_MAX else Health.OK
    found = f"{dead:,} against {live:,} live rows in {table}" if dead else "few"
    return graded(
        "dead rows", health, found, f"end old snapshots, then VACUUM {facts['schema']}.{table}"
    )


def _connections(facts: Facts) -> Diagnosis:
    free = max(facts["free_connections"], 0)
    health = Health.WARN if free < FREE_CONNECTIONS_MIN else Health.OK
    do = "raise max_connections, or the connection limit of the role or the database"
    return graded("connections", health, f"{free} free", do)
