"""A request in a flow reads from a replica the rows that a plain request could have read."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial

import pytest
from django.db import connections, transaction
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import text

from databases.banks import new_database, sql
from databases.stacks import NOTES, new_engine
from hazard_modes import check_refusal
from raytx.testing.postgres_server import PostgresServer
from web_middleware.sites import DJANGO_STACKS, STACKS, assert_refused, note

COUNT = "SELECT count(*) FROM notes"
SCHEMA = f"""SET ROLE shop; CREATE VIEW names AS TABLE notes;
CREATE TABLE prices AS SELECT 1 AS notes;
CREATE TABLE sales (n int) PARTITION BY LIST (n); CREATE TABLE rest PARTITION OF sales DEFAULT;
CREATE FUNCTION total() RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RETURN ({COUNT}); END'"""


def on_replica(site, statement):
    if site.framework == "django":
        with closing(connections["west"]) as west, west.cursor() as cursor:
            return cursor.execute(statement).fetchone()[0]
    with site.replica.begin() as connection:
        return connection.scalar(text(statement))


@contextmanager
def transaction_on(site, alias):
    if site.framework == "django":
        with closing(connections[alias]) as db, transaction.atomic(alias), db.cursor() as cursor:
            yield cursor.execute
    else:
        with (site.engine if alias == "east" else site.replica).begin() as connection:
            yield connection.exec_driver_sql


def advice_for(site):
    return "alias=['east', 'west']" if site.framework == "django" else "engine=[primary, replica]"


def assert_stale(site, answer):
    assert_refused(site, answer, advice_for(site))
    check_refusal("stale_read", answer["message"])


@pytest.mark.parametrize("stack", STACKS)
def test_a_listed_replica_sees_the_writes_of_all_requests(site_of, stack):
    site = site_of(stack, lends_replica=True)
    for end, rows in ((site.abort, []), (site.commit, ["a", "b"])):
        assert site.run(lambda _: site.execute(note("a")) or on_replica(site, COUNT)) == 1
        site.run(lambda _: on_replica(site, f"{note('b')} RETURNING 1"))
        assert site.run(lambda _: on_replica(site, COUNT)) == 2
        assert end() == rows


@pytest.mark.parametrize("stack", DJANGO_STACKS)
def test_a_block_can_roll_back_around_a_read_of_the_replica(site_of, stack):
    def work(_):
        site.execute(note("a"))
        with suppress(KeyError), transaction.atomic("east"):
            site.execute(note("b"))
            on_replica(site, COUNT)
            site.execute(note("c"))
            on_replica(site, COUNT)
            raise KeyError
        return on_replica(site, COUNT)

    site = site_of(stack, lends_replica=True)
    assert site.run(work) == 1
    assert site.commit() == ["a"]


@pytest.mark.parametrize("stack", STACKS)
def test_an_unlisted_replica_sees_what_the_app_has_committed(url, site_of, stack):
    def work(_):
        site.execute(note("a"), "INSERT INTO rest VALUES (1)")
        return [on_replica(site, f"SELECT count(*) FROM {source}") for source in sources]

    sources = ["notes", "prices, names", "sales", "total() n WHERE n = 1"]
    sources += ["prices WHERE notes % 2 = 1", "notes WHERE name = 'b'"]
    sql(url, SCHEMA)
    site = site_of(stack)
    assert site.run(work) == [1, 1, 1, 1, 1, 0]
    assert site.run(lambda _: (on_replica(site, COUNT), site.execute(note("b")))[0]) == 1
    assert site.commit() == ["a", "b"]


@pytest.mark.parametrize("stack", STACKS)
def test_an_unlisted_replica_does_not_see_an_open_transaction(site_of, stack):
    def work(_):
        counts = []
        for statement in (note("a"), COUNT, "TABLE notes FOR UPDATE"):
            with transaction_on(site, "east") as execute:
                execute(statement)
                counts.append(on_replica(site, COUNT))
        return counts

    site = site_of(stack)
    assert site.plainly(work) == ["a"]
    assert site.found == [0, 1, 1]
    assert_stale(site, site.attempt(work))
    site.attempt(work, allows=["stale_read"])
    assert site.commit() == ["a"]
    assert site.found == [0, 1, 1]


@pytest.mark.parametrize("stack", STACKS)
def test_an_open_transaction_hides_only_the_tables_that_it_writes(url, site_of, stack):
    def work(_):
        counts = []
        site.execute("INSERT INTO prices VALUES (2)")
        for target, source in (("notes", "prices"), ("sales", "rest")):
            with transaction_on(site, "east") as execute:
                execute(f"INSERT INTO {target} VALUES (1)")
                counts.append(on_replica(site, f"SELECT count(*) FROM {source}"))
        return counts

    sql(url, SCHEMA)
    site = site_of(stack)
    answer = site.attempt(work)
    assert_stale(site, answer)
    assert "the table rest" in answer["message"]
    site.attempt(work, allows=["stale_read"])
    assert site.found == [2, 0]


def test_a_standby_is_stale_only_if_its_read_cannot_be_repeated(server, site_of):
    with PostgresServer(empty=True, max_prepared_transactions="4") as standby:
        standby.follow(server, synchronous=False)
        for driver, count in (("psycopg", 1), ("psycopg2", None)):
            replica = new_engine(standby.url.replace("postgres@", "shop@"), driver)
            site = site_of("flask psycopg", replica=replica)
            answer = site.attempt(lambda _, at=site: at.execute(note("a")) or on_replica(at, COUNT))
            assert site.found == count
            if count:
                assert site.abort() == []
            else:
                assert_stale(site, answer)


@pytest.mark.parametrize("stack", STACKS)
def test_an_unlisted_replica_keeps_its_snapshot(site_of, stack):
    def work(_):
        with transaction_on(site, "west") as execute:
            execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            execute(COUNT)
            site.execute(note("a"))
            return execute(COUNT).fetchone()[0]

    site = site_of(stack)
    assert_stale(site, site.attempt(work))
    site.attempt(work, allows=["stale_read"])
    assert site.found == 0


@pytest.mark.parametrize("stack", STACKS)
def test_an_unlisted_replica_keeps_its_time_zone(site_of, stack):
    def work(_):
        site.execute(note("a"))
        with transaction_on(site, "west") as execute:
            execute("SET LOCAL TimeZone = 'Asia/Tokyo'")
            return tuple(execute("SELECT name, to_timestamp(0)::text FROM notes").fetchone())

    site = site_of(stack)
    assert site.run(work) == ("a", "1970-01-01 09:00:00+09")


@pytest.mark.parametrize("stack", ["flask psycopg2", "django wsgi", "fastapi asyncpg"])
@pytest.mark.parametrize("tenant", ["a", "nobody"])
@pytest.mark.parametrize("body", ["SELECT {}", "BEGIN RETURN {}; END"])
def test_a_read_never_gets_the_rows_of_the_flows_tenant(url, site_of, stack, tenant, body):
    def work(_):
        site.execute(note("a"), note("b"), f"SELECT put('tenant', '{tenant}')")
        with transaction_on(site, "west") as execute:
            execute("SELECT put('tenant', 'b')")
            return execute("TABLE mine").fetchall()

    language = "plpgsql" if "BEGIN" in body else "sql"
    schema = f"""SET ROLE shop; CREATE FUNCTION setting(k text) RETURNS text STABLE
        LANGUAGE {language} AS $${body.format("current_setting('app.' || k, true)")}$$;
        CREATE FUNCTION put(k text, v text) RETURNS text
        LANGUAGE sql AS $$SELECT set_config('app.' || k, v, false)$$;
        CREATE VIEW mine AS SELECT name FROM notes WHERE name = setting('tenant')"""
    sql(url, schema)
    site = site_of(stack)
    assert_stale(site, site.attempt(work))
    assert site.attempt(work, allows=["stale_read"])["outcome"] == "prepared"
    assert site.found == []


@pytest.mark.parametrize("stack", STACKS)
def test_a_read_is_refused_if_it_depends_on_another_role(url, site_of, stack):
    def work(query, _):
        site.execute(note("a"))
        with suppress(Exception), transaction_on(site, "west") as execute:
            execute("SET LOCAL ROLE raytx_shop")
            return execute(query).fetchone()[0]

    sql(url, "GRANT USAGE ON SCHEMA public TO PUBLIC; GRANT SELECT ON notes TO PUBLIC")
    sql(url, "CREATE POLICY only_b ON notes USING (name = 'b')")
    site = site_of(stack)
    assert site.run(partial(work, COUNT)) == 1
    assert site.abort() == []
    for query in ("SELECT current_user FROM notes", COUNT):
        assert_stale(site, site.attempt(partial(work, query)))
        site.attempt(partial(work, query), allows=["stale_read"])
        assert site.commit() == ["a"]
        assert not site.found
        sql(url, "ALTER TABLE notes ENABLE ROW LEVEL SECURITY")


@pytest.mark.parametrize("stack", STACKS)
def test_a_read_is_refused_if_it_cannot_be_compared(site_of, stack):
    def work(query, _):
        site.execute(note("a"))
        with suppress(Exception):
            on_replica(site, query)

    site = site_of(stack)
    for query in ("SELECT 1 / (1 - count(*)) FROM notes", "TABLE notes FOR UPDATE"):
        assert_stale(site, site.attempt(partial(work, query)))
        site.attempt(partial(work, query), allows=["stale_read"])
        assert site.abort() == []


@pytest.mark.parametrize("stack", STACKS)
def test_a_server_side_cursor_gets_the_same_values_as_in_a_plain_request(site_of, stack):
    def work(_):
        site.execute(note("a"), note("b"))
        query = "SELECT name, to_jsonb(name), to_timestamp(0) FROM notes WHERE name > {} ORDER BY 1"
        if site.framework == "django":
            with closing(connections["west"]) as west, west.chunked_cursor() as cursor:
                cursor.execute(query.format("%s"), [""])
                return repr([*cursor.fetchmany(1), *cursor])
        with site.replica.connect().execution_options(yield_per=1) as connection:
            return repr(list(connection.execute(text(query.format(":least")), {"least": ""})))

    site = site_of(stack)
    site.plainly(work)
    assert site.found == site.run(work)


def test_a_cursor_returns_to_its_own_connection_for_the_next_statement(site_of):
    def work(_):
        site.execute(note("a"))
        with transaction_on(site, "west") as execute:
            return [
                execute(query).fetchone() for query in [COUNT, "SELECT pg_backend_pid()"] * 2
            ], connections["west"].connection.info.backend_pid

    site = site_of("django wsgi")
    rows, pid = site.run(work)
    assert rows == [(1,), (pid,)] * 2


@pytest.mark.parametrize("stack", ["flask psycopg2", "django wsgi"])
def test_a_read_sees_a_write_that_changes_only_its_order(url, site_of, stack):
    def work(_):
        site.execute("UPDATE offers SET price = 3 WHERE id = 1")
        return on_replica(site, "SELECT id FROM offers ORDER BY price")

    sql(url, "SET ROLE shop; CREATE TABLE offers (id, price) AS VALUES (1, 1), (2, 2)")
    site = site_of(stack)
    assert site.run(work) == 2


@pytest.mark.parametrize("stack", ["flask psycopg2", "django wsgi"])
def test_another_database_is_not_taken_for_a_replica(server, site_of, monkeypatch, stack):
    other = new_database(server, NOTES)
    options = conninfo_to_dict(other)
    monkeypatch.setitem(connections.settings["west"], "NAME", options["dbname"])
    monkeypatch.setitem(connections.settings["west"], "OPTIONS", options)
    site = site_of(stack, replica=new_engine(other, "psycopg2"))
    assert site.run(lambda _: site.execute(note("a")) or on_replica(site, COUNT)) == 0
    site.abort()
    site = site_of(stack, replica=new_engine(other, "psycopg2"), lends_replica=True)
    assert_refused(site, site.attempt(lambda _: on_replica(site, note("a"))), "only the primary")


@pytest.mark.parametrize("stack", ["flask psycopg2", "fastapi psycopg"])
def test_a_thread_outside_the_flow_sees_its_writes_through_an_engine(site_of, stack):
    def work(_):
        site.execute(note("a"))
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(on_replica, site, COUNT).result()

    site = site_of(stack, lends_replica=True)
    assert site.run(work) == 1


def test_a_django_thread_outside_the_flow_may_read_only_unchanged_rows(site_of):
    def work(name):
        site.execute(note("a"))
        with ThreadPoolExecutor(1) as pool:
            pool.submit(site.execute, f"{COUNT} WHERE name = '{name}'")
            pool.submit(connections.close_all)

    site = site_of("django wsgi")
    assert_refused(site, site.attempt(lambda _: work("a")), "the flow's writes")
    assert site.attempt(lambda _: work("b"))["outcome"] == "prepared"


def test_a_read_in_a_template_string_sees_the_flows_write(site_of):
    def work(_):
        name = "a%"
        site.execute(note("a"), note("b"))
        return on_replica(site, t"SELECT count(*) FROM {'notes':i} WHERE name LIKE {name}")

    site = site_of("django wsgi")
    assert site.run(work) == 1
