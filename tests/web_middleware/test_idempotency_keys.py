"""A repeated request that writes nothing is refused, unless the database has given it a reason."""

from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import count
from uuid import uuid4

import asyncpg
import pytest
import sqlalchemy as sa
from django.db import connections, transaction
from sqlalchemy.util import await_only

from databases.banks import sql
from web_middleware.coordinator import request
from web_middleware.sites import ENGINE_STACKS, STACKS, assert_refused, note

SCHEMA = """SET ROLE shop; CREATE TABLE members (is_due bool, photo bytea, owed int);
INSERT INTO members VALUES (true, 'x', 2);
CREATE FUNCTION settle() RETURNS void LANGUAGE sql
AS 'UPDATE members SET is_due = false, owed = 1 WHERE is_due'"""
COUNT = "SELECT count(*) FROM members WHERE is_due AND :value <> ''"


@contextmanager
def queries(site):
    """Yield a function that returns a statement's rows. Its only parameter is called `:value`."""

    def with_django(text, value=None):
        cursor.execute(text.replace(":value", "%s"), None if value is None else [value])
        return cursor.description and cursor.fetchall()

    def with_engine(text, value=None):
        result = db.execute(sa.text(text), {"value": value})
        return result.returns_rows and result.all()

    if site.framework == "django":
        with transaction.atomic("east"), connections["east"].cursor() as cursor:
            yield with_django
    else:
        with site.engine.begin() as db:
            yield with_engine


def repeat(site, url, endpoint, meanwhile):
    def work(_):
        with queries(site) as run:
            endpoint(run)

    sql(url, SCHEMA)
    site.works = [lambda _: site.execute(note(f"1{uuid4().hex[:9]}")), work]
    sent = request("/jobs/0"), request("/jobs/1", headers=[["idempotency-key", uuid4().hex]])
    site.raytx.prepare(*sent, checks_keys=True)
    site.raytx.finish("ROLLBACK")
    sql(url, meanwhile)
    return site.raytx.send(*sent, checks_keys=True)


def remind(run):
    query = f"SELECT is_due FROM members WHERE :value > now() - interval '1h' /* {uuid4()} */"
    if run(query, datetime.now(UTC))[0][0]:
        run(note("reminder"))


@pytest.mark.parametrize("stack", STACKS)
@pytest.mark.parametrize(
    "endpoint",
    [
        remind,
        lambda run: run("DELETE FROM members WHERE is_due AND :value <> ''", uuid4().hex),
        lambda run: run("SELECT settle()"),
        lambda run: run(COUNT, uuid4().hex)[0][0] and run(note("reminder")),
        lambda run: run("SELECT owed FROM members")[0][0] > 1 and run(note("reminder")),
    ],
)
def test_a_repeat_may_find_that_nothing_is_left_to_do(site_of, url, stack, endpoint):
    answer = repeat(site_of(stack), url, endpoint, "SELECT settle()")
    assert answer["outcome"] == "prepared", answer
    assert any("Idempotency-Key" in text for text in answer["warnings"])


@pytest.mark.parametrize("stack", STACKS)
def test_a_cache_is_noticed_behind_reads_of_the_same_table(site_of, url, stack):
    def endpoint(run):
        attempt = next(attempts)
        assert len(run("SELECT * FROM members WHERE is_due")) == 1
        # The flow's own rows, generated values and the time differ in each attempt.
        run("SELECT name FROM notes")
        run("SELECT now(), gen_random_uuid()")
        if not attempt:
            run("SELECT settle()")
        run("SELECT * FROM members WHERE is_due")

    site = site_of(stack)
    attempts = count()
    answer = repeat(site, url, endpoint, "INSERT INTO members VALUES (false)")
    assert_refused(site, answer, "answered from a cache")


def delete_many(db):
    db.execute(sa.text("DELETE FROM members WHERE owed = :owed"), [{"owed": 2}, {"owed": 3}])


def remind_from_stream(db):
    if db.scalars(sa.text("TABLE members"), execution_options={"yield_per": 5}).all() == [True]:
        db.exec_driver_sql(note("reminder"))


class DottedRecord(asyncpg.Record):
    def __getattr__(self, name):
        return self[name]


def remind_from_record(db):
    row = db.connection.driver_connection.fetchrow("TABLE members", record_class=DottedRecord)
    if await_only(row).is_due:
        db.exec_driver_sql(note("reminder"))


@pytest.mark.parametrize(
    ("stack", "work"),
    [
        *((stack, work) for stack in ENGINE_STACKS for work in (delete_many, remind_from_stream)),
        ("fastapi asyncpg", remind_from_record),
    ],
)
def test_a_repeat_is_accepted_if_the_driver_hides_its_results(site_of, url, stack, work):
    def endpoint(_):
        with site.engine.begin() as db:
            work(db)

    site = site_of(stack)
    answer = repeat(site, url, endpoint, "SELECT settle()")
    assert answer["outcome"] == "prepared", answer


@pytest.mark.parametrize(
    ("runs", "outcome"),
    [
        # A deploy has changed the query.
        ([("id 1", "ROLLBACK"), ("nothing to do", "SELECT 2")], "prepared"),
        ([("id 1", "ROLLBACK"), ("id 1, replayed", "SELECT 1")], "refused"),
        ([("id 1", "ROLLBACK"), ("id 2", "COMMIT"), ("id 2", "SELECT 1")], "prepared"),
        # The key has expired from the cache, and was then used again.
        ([("id 1", "COMMIT"), ("id 2", "ROLLBACK"), ("id 2", "SELECT 1")], "refused"),
    ],
)
def test_the_answer_shows_which_run_is_replayed(site_of, runs, outcome):
    site = site_of("flask psycopg")
    answers = (answer for answer, _ in runs)
    site.app.post("/pay")(lambda: site.execute(*statements) or next(answers))
    keyed = request("/pay", headers=[["idempotency-key", uuid4().hex]])
    for answer, end in runs[:-1]:
        statements = "SELECT 1", note(answer)
        site.raytx.prepare(keyed, checks_keys=True)
        site.raytx.finish(end)
    statements = runs[-1][1:]
    assert site.raytx.send(keyed, checks_keys=True)["outcome"] == outcome
