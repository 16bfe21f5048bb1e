"""A repeated request that writes nothing is refused, unless the database has given it a reason."""

from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import count
from uuid import uuid4

import pytest
import sqlalchemy as sa
from django.db import connections, transaction

from databases.banks import sql
from web_middleware.coordinator import request
from web_middleware.sites import STACKS, assert_refused, note

SCHEMA = """SET ROLE shop; CREATE TABLE members (is_due bool, photo bytea);
INSERT INTO members VALUES (true, 'x');
CREATE FUNCTION settle() RETURNS void LANGUAGE sql
AS 'UPDATE members SET is_due = false WHERE is_due'"""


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
    site.works, keyed = [work], request("/jobs/0", headers=[["idempotency-key", uuid4().hex]])
    site.raytx.prepare(keyed, checks_keys=True)
    site.raytx.finish("ROLLBACK")
    sql(url, meanwhile)
    return site.raytx.send(keyed, checks_keys=True)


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
        # This stands for a row that the flow has created, and whose id differs in each attempt.
        run("SELECT CAST(:value AS int)", attempt)
        if not attempt:
            run("SELECT settle()")
        run("SELECT * FROM members WHERE is_due")

    site, attempts = site_of(stack), count()
    answer = repeat(site, url, endpoint, "INSERT INTO members VALUES (false)")
    assert_refused(site, answer, "answered from a cache")
