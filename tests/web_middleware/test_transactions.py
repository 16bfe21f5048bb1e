"""The app's own transactions behave as in any request, or the request is refused."""

import asyncio
from contextlib import closing, suppress

import psycopg2.extras
import pytest
import sqlalchemy as sa
from django.db import IntegrityError, connections, models, transaction
from django.db.backends.postgresql.psycopg_any import IsolationLevel
from fastapi.concurrency import run_in_threadpool
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.orm import Session

from databases.banks import sql
from databases.stacks import Note
from django_setup import model_of
from raytx_web.lending.concurrency import mutex
from web_middleware.sites import (
    DJANGO_STACKS,
    ENGINE_STACKS,
    STACKS,
    assert_joins,
    assert_refused,
    assert_work_joins,
    note,
)

NOTES = model_of(
    "notes", name=models.TextField(primary_key=True), parent=models.TextField(null=True)
)
WRITING_FUNCTION = """SET ROLE shop; CREATE FUNCTION add(text, text = NULL) RETURNS void
LANGUAGE sql AS 'INSERT INTO notes VALUES ($1, $2)'"""


@pytest.mark.parametrize("stack", ENGINE_STACKS)
def test_a_commit_after_a_swallowed_error_rolls_back(site_of, stack):
    def work(_):
        with site.engine.begin() as db, suppress(sa.exc.IntegrityError):
            db.exec_driver_sql(note("a"))
            db.exec_driver_sql(note("a"))
        site.execute(note("b"))

    site = site_of(stack)
    assert_work_joins(site, work, ["b"])


@pytest.mark.parametrize("stack", ENGINE_STACKS)
def test_a_reader_is_closed_after_an_autocommit_connection_has_written(site_of, stack):
    def work(_):
        with Session(site.engine) as reader, site.engine.connect() as writer:
            reader.get(Note, "a")
            writer.execution_options(isolation_level="AUTOCOMMIT").exec_driver_sql(note("a"))

    site = site_of(stack)
    assert_work_joins(site, work, ["a"])


@pytest.mark.parametrize("stack", ["flask psycopg2", "fastapi asyncpg"])
@pytest.mark.parametrize("write", [note("main"), "SELECT add('main')"])
def test_a_rollback_around_another_sessions_commit_is_refused(url, site_of, stack, write):
    def work(_):
        with Session(site.engine) as main:
            main.execute(sa.text(write))
            site.execute(note("audit"))

    sql(url, WRITING_FUNCTION)
    site = site_of(stack)
    assert_refused(site, site.attempt(work), "would also undo the later writes")


@pytest.mark.parametrize("stack", ENGINE_STACKS)
def test_a_stricter_isolation_level_must_be_the_engines(site_of, stack):
    def work(_):
        with site.engine.execution_options(isolation_level="SERIALIZABLE").begin() as db:
            db.exec_driver_sql(
                "INSERT INTO notes VALUES (current_setting('transaction_isolation'))"
            )

    site = site_of(stack)
    assert_refused(site, site.attempt(work), 'engine with isolation_level="SERIALIZABLE"')
    site = site_of(stack, {"isolation_level": "SERIALIZABLE"})
    assert_work_joins(site, work, ["serializable"])


@pytest.mark.parametrize("stack", ENGINE_STACKS)
def test_a_table_lock_is_refused_if_it_comes_after_the_snapshot(site_of, stack):
    site = site_of(stack, {"isolation_level": "SERIALIZABLE"})
    assert_refused(site, site.attempt(lambda _: site.execute("LOCK notes")), "cannot protect")


@pytest.mark.parametrize("stack", DJANGO_STACKS)
@pytest.mark.parametrize("setting", [{}, {"ATOMIC_REQUESTS": True}, {"CONN_MAX_AGE": None}])
def test_django_with_and_without_atomic(site_of, stack, setting, monkeypatch):
    def work(_):
        notes = NOTES.objects.using("east")
        notes.create(name="a")
        with suppress(IntegrityError), transaction.atomic("east"):
            notes.create(name="a")
        if not connections["east"].in_atomic_block:
            for lost in ({"name": "a"}, {"name": "orphan", "parent": "nobody"}):
                with pytest.raises(IntegrityError):
                    notes.create(**lost)
            connections["east"].close()
            transaction.set_autocommit(False, "east")
            notes.create(name="undone")
            transaction.rollback("east")
            transaction.set_autocommit(True, "east")
        with transaction.atomic("east", durable="ATOMIC_REQUESTS" not in setting):
            for found in notes.select_for_update().iterator():
                notes.create(name=found.name + "2")
        if not connections["east"].in_atomic_block:
            connections["east"].close()

    for name, value in setting.items():
        monkeypatch.setitem(connections.settings["east"], name, value)
    assert_work_joins(site_of(stack), work, ["a", "a2"])


def test_djangos_isolation_level_applies(site_of):
    site = site_of("django wsgi")
    connections.settings["east"]["OPTIONS"]["isolation_level"] = IsolationLevel.REPEATABLE_READ
    level = "INSERT INTO notes VALUES (current_setting('transaction_isolation'))"
    assert_work_joins(site, lambda _: site.execute(level), ["repeatable read"])


@pytest.mark.parametrize("stack", STACKS)
def test_the_app_can_catch_a_deferred_key_at_its_own_commit(url, site_of, stack):
    def work(_):
        for orphan in (note("orphan", "'nobody'"), "SELECT add('orphan', 'nobody')"):
            site.execute("SELECT count(*) FROM notes")
            with pytest.raises((IntegrityError, sa.exc.IntegrityError)):
                site.execute(orphan)
        site.execute(note("b"))

    sql(url, WRITING_FUNCTION)
    site = site_of(stack)
    assert_work_joins(site, work, ["b"])


@pytest.mark.parametrize("stack", STACKS)
def test_a_swallowed_deadlock_is_a_conflict(site_of, stack):
    def work(_):
        with suppress(Exception):
            site.execute("DO 'BEGIN RAISE deadlock_detected; END'")
        site.execute(note("a"))

    site = site_of(stack)
    assert site.attempt(work)["outcome"] == "conflict"
    assert site.raytx.prepared() == []
    assert_work_joins(site, work=lambda _: site.execute(note("a")), expected=["a"])


@pytest.mark.parametrize("stack", ["flask psycopg", "flask psycopg2"])
def test_a_commit_through_the_drivers_cursor(site_of, stack):
    def work(_):
        with closing(site.engine.raw_connection()) as raw:
            cursor = raw.cursor()
            cursor.execute(note("a"))
            cursor.connection.commit()

    site = site_of(stack)
    assert_work_joins(site, work, ["a"])


@pytest.mark.parametrize("stack", ["flask psycopg2", "fastapi asyncpg", "django wsgi"])
@pytest.mark.parametrize(
    ("statement", "words"),
    [
        ("NOTIFY news", "NOTIFY"),
        ("CREATE TEMP TABLE scratch ()", "temporary tables"),
        ("COMMIT", "ended the flow's transaction"),
        ("ROLLBACK", "ended the flow's transaction"),
        ("PREPARE TRANSACTION 'own'", "two-phase"),
    ],
)
def test_sql_that_cannot_be_prepared_is_refused(site_of, stack, statement, words):
    site = site_of(stack)
    assert_refused(site, site.attempt(lambda _: site.execute(note("a"), statement)), words)
    assert_work_joins(site, lambda _: site.execute(note("a")), ["a"])


@pytest.mark.parametrize("stack", STACKS)
def test_advisory_locks_last_until_the_decision_and_local_settings_until_the_commit(site_of, stack):
    def work(_):
        site.execute("SET LOCAL my.tenant = 'X'", "SELECT pg_advisory_lock(-7)")
        site.execute("SELECT pg_advisory_unlock(-7)")
        site.execute("INSERT INTO notes VALUES (concat('a', current_setting('my.tenant', true)))")

    site = site_of(stack)
    is_free = "SELECT pg_try_advisory_xact_lock(-7)"
    site.run(work)
    assert site.raytx.other.execute(is_free).fetchone() == (False,)
    assert site.commit() == ["a"]
    assert site.raytx.other.execute(is_free).fetchone() == (True,)


def test_the_engines_listeners_and_psycopg2s_helpers_work(site_of):
    def work(_):
        for name in "ab":
            with site.engine.begin() as db:
                psycopg2.extras.register_uuid(conn_or_curs=db.connection.dbapi_connection)
                db.exec_driver_sql(note(name + db.info["connected"] + db.info.pop("checked out")))

    site = site_of("flask psycopg2")
    sa.event.listen(site.engine, "connect", lambda _, record: record.info.update(connected="1"))
    sa.event.listen(
        site.engine, "checkout", lambda _, own, __: own.info.update({"checked out": "2"})
    )
    assert_work_joins(site, work, ["a12", "b12"])


@pytest.mark.parametrize("stack", ["fastapi psycopg_async", "fastapi asyncpg"])
def test_dispose_gather_and_a_cancelled_statement(site_of, stack):
    site = site_of(stack)
    engine = AsyncEngine(site.engine)

    async def execute(statement):
        async with engine.begin() as db:
            await db.exec_driver_sql(statement)

    @site.app.post("/add")
    async def add() -> None:
        await execute(note("a"))
        await engine.dispose()
        await asyncio.gather(execute(note("b")), execute(note("c")))
        with suppress(TimeoutError):
            await asyncio.wait_for(execute("SELECT pg_sleep(0.5)"), 0.1)
        await execute(note("d"))

    assert_joins(site, "/add", ["a", "b", "c", "d"])


def test_the_sessions_of_one_task_do_not_wait_for_each_other(site_of, monkeypatch):
    """FastAPI runs dependencies and endpoints in any of its threads."""
    monkeypatch.setattr(mutex.TransactionMutex, "_wait", None)
    site = site_of("fastapi psycopg")

    @site.app.post("/add")
    async def add() -> None:
        with Session(site.engine) as reader:
            await run_in_threadpool(reader.get, Note, "a")
            await asyncio.to_thread(site.execute, note("a"))

    assert_joins(site, "/add", ["a"])


@pytest.mark.parametrize("stack", STACKS)
def test_a_role_that_the_app_assumes_ends_with_its_request(site_of, stack):
    site = site_of(stack)
    site.run(lambda _: site.execute(note("a"), "SET ROLE raytx_shop"))
    site.run(lambda _: site.execute(note("b")))
    assert site.commit() == ["a", "b"]
