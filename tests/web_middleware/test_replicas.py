"""A request reads its own writes through the replicas that Join knows, and others are refused."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
from django.db import connections, transaction
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import text

from databases.banks import new_database, sql
from databases.stacks import NOTES, new_engine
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
    assert (site.run(work), site.commit()) == (1, ["a"])


@pytest.mark.parametrize("stack", STACKS)
def test_an_unlisted_replica_may_read_only_unchanged_rows(url, site_of, stack):
    def attempt(source):
        def work(_):
            on_replica(site, COUNT)
            site.execute(note("a"), "INSERT INTO rest VALUES (1)")
            with suppress(Exception):
                return on_replica(site, f"SELECT count(*) FROM {source}")

        return site.attempt(work)

    sql(url, SCHEMA)
    site = site_of(stack)
    advice = "alias=['east', 'west']" if site.framework == "django" else "engine=[primary, replica]"
    for source in ("notes", "prices, names", "sales", "total()"):
        assert_refused(site, attempt(source), advice)
    assert_refused(site, attempt("notes, (SELECT 1 / (1 - total())) AS one(n) WHERE n = 1"), advice)
    assert attempt("notes WHERE name = 'b'")["outcome"] == "prepared"
    site.abort()
    assert attempt("prices WHERE notes % 2 = 1")["outcome"] == "prepared"
    assert site.found == 1


@pytest.mark.parametrize("stack", ["flask psycopg2", "django wsgi"])
def test_a_read_is_refused_if_only_its_order_is_stale(url, site_of, stack):
    def work(price):
        site.execute(f"UPDATE offers SET price = {price} WHERE id = 1")
        return on_replica(site, "SELECT id FROM offers ORDER BY price")

    sql(url, "SET ROLE shop; CREATE TABLE offers (id, price) AS VALUES (1, 1), (2, 2)")
    site = site_of(stack)
    assert_refused(site, site.attempt(lambda _: work(3)), "the flow's writes")
    assert site.attempt(lambda _: work(0))["outcome"] == "prepared"


@pytest.mark.parametrize("stack", ["flask psycopg2", "django wsgi"])
def test_another_database_is_not_taken_for_a_replica(server, site_of, monkeypatch, stack):
    options = conninfo_to_dict(other := new_database(server, NOTES))
    monkeypatch.setitem(connections.settings["west"], "NAME", options["dbname"])
    monkeypatch.setitem(connections.settings["west"], "OPTIONS", options)
    site = site_of(stack, replica=new_engine(other, "psycopg2"))
    assert site.run(lambda _: site.execute(note("a")) or on_replica(site, COUNT)) == 0
    site.abort()
    site = site_of(stack, replica=new_engine(other, "psycopg2"), lends_replica=True)
    assert_refused(site, site.attempt(lambda _: on_replica(site, note("a"))), "only the primary")


@pytest.mark.parametrize("stack", ["flask psycopg2", "fastapi psycopg", "django wsgi"])
def test_a_thread_outside_the_flow_may_read_only_unchanged_rows(site_of, stack):
    def work(name):
        site.execute(note("a"))
        with ThreadPoolExecutor(1) as pool:
            pool.submit(site.execute, f"{COUNT} WHERE name = '{name}'")
            pool.submit(connections.close_all)

    site = site_of(stack)
    assert_refused(site, site.attempt(lambda _: work("a")), "the flow's writes")
    assert site.attempt(lambda _: work("b"))["outcome"] == "prepared"
