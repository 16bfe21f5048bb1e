"""raytx works with servers as hosting providers and administrators configure them."""

from __future__ import annotations

import uuid
from contextlib import closing

import psycopg
import pytest

from conformance.counted_logs import new_place
from postgres_storage.owners import Log, Stores
from postgres_storage.scripted_sql_service import YES, Database, Done, Scripted
from raytx import RaytxError
from raytx.doctor.database import examine_database
from raytx.storage.postgres.reader_pool import borrowed
from raytx.testing import SqlServiceBench

pytestmark = pytest.mark.gate_on_postgres

REFUSED = """
ALTER FUNCTION pg_catalog.{name}() RENAME TO original_{name};
CREATE FUNCTION pg_catalog.{name}() RETURNS pg_lsn LANGUAGE plpgsql AS
    $$ BEGIN RAISE 'not on this server' USING ERRCODE = '{state}'; END $$"""


@pytest.mark.parametrize("state", ["55000", "0A000", "42501", "XX000"])
def test_a_server_may_refuse_to_show_its_write_ahead_log(postgres, state):
    name = f"managed_{uuid.uuid4().hex}"
    postgres.sql(f"CREATE DATABASE {name}")
    url = postgres.url.replace("/postgres?", f"/{name}?")
    with psycopg.connect(url) as connection:
        for function in ("pg_current_wal_lsn", "pg_current_wal_flush_lsn"):
            connection.execute(REFUSED.format(name=function, state=state))
    with Stores(url) as stores:
        written = stores.open(Log).write()
        assert Log.stored(stores) == [written]
    assert [one for one in examine_database(url) if one.health == "bad"] == []


@pytest.mark.parametrize("setting", ["idle_session_timeout", "transaction_timeout"])
def test_timeouts_that_end_a_session_are_off_for_raytx(postgres, postgres_url, setting):
    if postgres.sql(f"SELECT current_setting('{setting}', true)") is None:
        pytest.skip(f"this version of PostgreSQL has no {setting}")
    role = f"limited_{setting}"
    seen = []
    postgres.sql(f"CREATE ROLE {role} LOGIN SUPERUSER")
    postgres.sql(f"ALTER ROLE {role} SET {setting} = '1h'")

    def look(db):
        seen.extend(db.execute(f"SHOW {setting}").fetchone())

    with Database(postgres_url.replace("postgres@", f"{role}@")) as database:
        look(database.other)
        with borrowed(database.place.url) as reader:
            look(reader.driver)
        owner = database.open()
        owner.plans |= {1: look, 2: look}
        assert owner.run(1, 2) == [YES, YES]
        owner.query(look)
        seen.append(owner.store.tables.value(f"SELECT current_setting('{setting}')"))
        assert seen == ["1h", *["0"] * 5]
        if setting == "transaction_timeout":
            service = Scripted()
            service.plans |= {-1: look, 1: look}
            database.audit(service)
            with closing(SqlServiceBench(service, database.data)) as bench:
                assert bench.prepare("a", "x", {"number": 1}) == Done()
            assert seen[6:] == ["0", "0"]


def test_the_pool_drops_a_connection_whose_server_has_become_read_only(postgres_url):
    place = new_place(postgres_url)
    with borrowed(place.url) as first, borrowed(place.url) as second:
        for connection in (first, second):
            connection.script("SET default_transaction_read_only = on")
    with pytest.raises(RaytxError, match="read-only"):
        place.write_note("note", 1)
    place.write_note("note", 2)
    assert place.read_note("note") == 2
