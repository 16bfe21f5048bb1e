"""At the default level, a lock shows old data, so a handler that locks must name its level."""

import psycopg
import pytest
import sqlalchemy as sa
from psycopg import sql as composed

from databases.banks import sql
from databases.stacks import AsyncOrm, Note, Orm, Plain
from hazard_modes import check_refusal
from raytx.actors.runtime.databases.protocol import jobs
from raytx.hazards.rules import HazardRules

pytestmark = pytest.mark.gate_on_postgres


class Unreadable(composed.Composable):
    def as_bytes(self, context=None):
        return self._obj.encode()


STORED_CODE = """
CREATE TABLE guarded (name text);
CREATE TABLE travel_advisory_levels (level int);
CREATE FUNCTION take() RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM FROM notes FOR UPDATE; END';
CREATE FUNCTION outer_take() RETURNS void LANGUAGE sql AS 'SELECT take()';
CREATE FUNCTION guard() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NEW; END';
CREATE TRIGGER guard BEFORE INSERT ON guarded FOR EACH ROW EXECUTE FUNCTION guard();
CREATE FUNCTION add_guarded() RETURNS void LANGUAGE sql AS 'INSERT INTO guarded VALUES (NULL)'"""
LOCKS = [
    "SELECT FROM notes FOR UPDATE",
    "select from notes for\n  no key update nowait",
    "SELECT FROM notes FOR SHARE",
    "SELECT FROM notes FOR KEY SHARE",
    "WITH next AS (SELECT name FROM notes FOR UPDATE SKIP LOCKED) DELETE FROM notes USING next",
    "SELECT pg_advisory_xact_lock(7)",
    "SELECT pg_try_advisory_lock_shared(7, 8)",
    "SELECT 1; LOCK notes IN ROW SHARE MODE",
    "DO $$ BEGIN PERFORM FROM notes FOR UPDATE; END $$",
    composed.SQL("SELECT FROM {} FOR UPDATE").format(composed.Identifier("notes")),
    composed.SQL("SELECT FROM notes -- all of them\nFOR UPDATE"),
    composed.SQL("SELECT FROM notes\n\tFOR UPDATE"),
    composed.SQL("""SELECT FROM "notes" WHERE name IN ('a') FOR UPDATE"""),
    composed.SQL("SELECT FROM notes FOR {}").format(composed.SQL("SHARE")),
    composed.SQL("SELECT {}()").format(composed.Identifier("take")),
    composed.SQL("INSERT INTO {} VALUES ('a')").format(composed.Identifier("public", "guarded")),
    t"SELECT FROM notes WHERE name = {'a'} FOR UPDATE",
    t"SELECT FROM {'notes':i} {t'FOR {composed.SQL("SHARE"):q}':q}",
    t"SELECT pg_advisory_xact_lock({7:l})",
    t"SELECT {'take':i}()",
    t"INSERT INTO {composed.Identifier('public', 'guarded'):i} VALUES ({'a'})",
    Unreadable("SELECT FROM notes FOR UPDATE"),
    composed.SQL("SELECT FROM notes {}").format(Unreadable("FOR UPDATE")),
    "SELECT take()",
    "SELECT outer_take()",
    "INSERT INTO guarded VALUES ('a')",
    "SELECT add_guarded()",
]


@pytest.fixture
def steps_at(url, steps_of):
    sql(url, STORED_CODE)
    return lambda level, kind=Plain, *rules: steps_of(
        type("Hotel", (kind,), {"transaction_isolation": level})(url), *rules
    )


def check_asks_for_level(answer):
    assert (answer.cause, answer.code) == (jobs.FailureCause.MISFIT, "E_SERVICE_DEFINITION")
    check_refusal(
        "late_lock",
        answer.message,
        "test_late_locks.py, line",
        "transaction_isolation",
        "READ COMMITTED",
        "all its handlers must lock",
    )


def test_every_lock_fails_until_the_service_names_its_level(steps_at):
    unnamed = steps_at(None)
    for statement in LOCKS:
        check_asks_for_level(unnamed.attempt(lambda db, statement=statement: db.execute(statement)))
        unnamed.abort()


@pytest.mark.parametrize(
    ("level", "allowed"),
    [("READ COMMITTED", []), ("REPEATABLE READ", []), ("SERIALIZABLE", []), (None, ["late_lock"])],
)
def test_a_named_level_or_an_allowance_lets_every_lock_pass(steps_at, level, allowed):
    steps = steps_at(level, Plain, HazardRules.of(allowed))
    steps.run(
        lambda db: [
            db.execute(statement) for statement in [*LOCKS, "INSERT INTO notes VALUES ('a')"]
        ]
    )
    assert steps.commit() == ["a"]


@pytest.mark.parametrize("kind", [Orm, AsyncOrm])
def test_the_lock_of_an_orm_fails_too(steps_at, kind):
    steps = steps_at(None, kind)
    check_asks_for_level(steps.attempt(lambda db: db.get(Note, "a", with_for_update=True)))
    check_asks_for_level(
        steps.attempt(lambda db: db.execute(sa.select(sa.func.pg_advisory_xact_lock(7))))
    )


def read_on_server(db, query):
    with db.cursor("rows") as cursor:
        return cursor.execute(query).fetchall()


def copy(db, query):
    with db.cursor().copy(f"COPY ({query}) TO STDOUT") as rows:
        return list(rows)


@pytest.mark.parametrize(
    "send",
    [
        copy,
        lambda db, query: list(db.cursor().stream(query)),
        lambda db, query: db.cursor().execute(query=query),
        read_on_server,
    ],
    ids=["copy", "stream", "keyword", "named"],
)
def test_each_method_of_a_cursor_shows_its_statement(steps_at, send):
    steps = steps_at(None)
    check_asks_for_level(steps.attempt(lambda db: send(db, "SELECT FROM notes FOR UPDATE")))
    steps.abort()
    steps.run(lambda db: send(db, "SELECT name FROM notes"))


@pytest.mark.parametrize("kind", [psycopg.Cursor, psycopg.ClientCursor, psycopg.RawCursor])
def test_a_cursor_that_the_app_has_built_counts_as_taking_a_lock(steps_at, kind):
    def work(db):
        kind(db).execute("SELECT FROM notes FOR UPDATE")

    unnamed = steps_at(None)
    check_asks_for_level(unnamed.attempt(work))
    unnamed.abort()
    steps_at("READ COMMITTED").run(work)


def test_a_handler_cannot_catch_the_refusal(steps_at):
    def work(db):
        with pytest.raises(Exception, match="transaction_isolation"):
            db.execute(LOCKS[0])

    check_asks_for_level(steps_at(None).attempt(work))


def test_statements_without_a_lock_need_no_level(steps_at):
    statements = [
        "SELECT 'for update' FROM guarded -- for share",
        "SELECT FROM travel_advisory_levels",
        composed.SQL("SELECT {}").format(composed.Literal("SQL('for update')")),
        "INSERT INTO notes VALUES ('a') ON CONFLICT (name) DO UPDATE SET parent = NULL",
        t"SELECT {'for update'}::text, {'for share':l} FROM {'notes':i}",
        "UPDATE notes SET parent = name",
    ]
    steps = steps_at(None)
    steps.run(lambda db: list(map(db.execute, statements)))
    assert steps.commit() == ["a"]
