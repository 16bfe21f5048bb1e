"""Handlers may rely on a step being a single transaction."""

import asyncio
from contextlib import suppress
from contextvars import Context

import psycopg
import pytest
from asgiref.sync import sync_to_async
from django.db import IntegrityError, connections, transaction
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from databases.banks import sql
from databases.stacks import AsyncOrm, Plain, new_engine, service_on
from django_setup import set_up_django
from hazard_modes import check_refusal
from raytx import Abort, DjangoService, Refused
from raytx.actors.runtime.databases.protocol.jobs import FailureCause
from raytx.lending.concurrency import mutex

pytestmark = pytest.mark.gate_on_postgres

NOTE = "INSERT INTO notes VALUES (concat('{}', current_setting('my.tenant', true)))".format
TENANT = "SET LOCAL my.tenant = 'X'"
CHILD = "INSERT INTO notes VALUES ('child', 'parent')"


class Site(DjangoService):
    name = "east"
    alias = "east"
    transaction_isolation = "READ COMMITTED"
    commits_last = False
    found = None

    def transact_work(self, db: psycopg.Connection, request: int) -> Refused | None:
        return self.work(db)


@pytest.fixture
def site_with(url, steps_of, monkeypatch):
    set_up_django()
    monkeypatch.setitem(connections.settings["east"], "OPTIONS", conninfo_to_dict(url))
    return lambda **attributes: steps_of(type("Shop", (Site,), attributes)())


def block(*statements):
    with transaction.atomic("east"), connections["east"].cursor() as cursor:
        list(map(cursor.execute, statements))


def reraise(error):
    raise error


def wrap(error):
    raise KeyError from error


@pytest.mark.parametrize(
    ("react", "refusals"),
    [
        (reraise, {}),
        (reraise, {IntegrityError: "BAD"}),
        (wrap, {KeyError: "BAD"}),
        (lambda _: Refused("BAD"), {}),
    ],
)
def test_djangos_deferred_keys_need_hold_only_at_the_handlers_end(site_with, react, refusals):
    def work(last, result=None):
        transaction.on_commit(lambda: calls.append(last), "east")
        try:
            block(CHILD)
        except IntegrityError as error:
            return react(error)
        block(last)
        return result

    site = site_with(refusals=refusals)
    calls = []
    for last in ("SELECT 1", "SELECT 1 / 0"):
        failed = site.attempt(lambda _, last=last: work(last))
        if react is reraise and not refusals:
            assert failed.cause is FailureCause.CONSTRAINT
        else:
            assert failed.code == "BAD"
    site.run(lambda _: block(NOTE("a")))
    deadlock = site.attempt(lambda _: work("DO $$ BEGIN RAISE deadlock_detected; END $$"))
    assert deadlock.cause is FailureCause.CONFLICT
    assert site.attempt(lambda _: work(NOTE("parent"), Refused("LATER"))).code == "LATER"
    site.run(lambda _: work(NOTE("parent")))
    assert site.commit() == ["a", "child", "parent"]
    assert calls == [NOTE("parent")]


@pytest.mark.parametrize("outlasts", [None, False, True])
@pytest.mark.parametrize("way", ["psycopg", "session", "bound", "django"])
def test_a_service_chooses_whether_settings_outlast_commits(
    url, steps_of, site_with, way, outlasts
):
    def commit(db, *statements):
        if way == "django":
            block(*statements)
            return
        db = Session(bind=db.connection()) if way == "bound" else db
        for statement in statements:
            db.execute(statement if way == "psycopg" else text(statement))
        db.commit()

    chosen = {} if outlasts is None else {"settings_outlast_commits": outlasts}
    if way == "django":
        steps = site_with(**chosen)
    elif way == "psycopg":
        steps = steps_of(type("Shop", (Plain,), chosen)(url))
    else:
        steps = steps_of(service_on(new_engine(url, "psycopg2"), **chosen))
    steps.run(lambda db: commit(db, TENANT, NOTE("a")) or commit(db, TENANT, NOTE("b")))
    steps.run(lambda db: commit(db, NOTE("c")))
    assert not steps.shared.warnings

    def note_after_commit(db):
        commit(db, TENANT)
        commit(db, NOTE("d"))

    if outlasts is None:
        message = steps.attempt(note_after_commit).message
        check_refusal("ended_setting", message, "my.tenant", "test_one_transaction.py, line")
    else:
        steps.run(note_after_commit)
        assert steps.commit() == ["aX", "bX", "c", "dX" if outlasts else "d"]
    assert not steps.shared.warnings


def test_only_committed_settings_of_db_outlast_their_transaction(url, steps_of):
    def work(db):
        db.execute(text(TENANT))
        db.rollback()
        for statement in (TENANT, NOTE("a")):
            with engine.begin() as own:
                own.execute(text(statement))

    engine = new_engine(url, "psycopg")
    steps = steps_of(service_on(engine, settings_outlast_commits=True))
    steps.run(work)
    assert steps.commit() == ["a"]


@pytest.mark.parametrize(
    ("query", "is_same"),
    [
        ("SELECT notes FROM prices WHERE notes <> %s", True),
        ("SELECT name FROM notes WHERE name <> %s", True),
        ("SELECT name FROM notes WHERE name = %s", False),
        ("SELECT name FROM names WHERE name = %s", False),
    ],
)
def test_the_asynchronous_orm_may_read_what_the_flow_has_not_changed(
    url, site_with, query, is_same
):
    def read():
        with suppress(psycopg.Error):
            found.extend(connections["east"].cursor().execute(query, ["new"]))
        connections.close_all()

    sql(url, "CREATE TABLE prices AS SELECT 'old' AS notes; CREATE VIEW names AS TABLE notes")
    sql(url, NOTE("old"))
    site = site_with()
    found = []
    answer = site.attempt(lambda _: block(NOTE("new")) or asyncio.run(sync_to_async(read)()))
    assert (answer.code, found) == (("", [("old",)]) if is_same else ("E_SERVICE_DEFINITION", []))


class Tasks(AsyncOrm):
    async def transact_work(self, db: AsyncSession, request: int) -> None:
        self.found = await self.work(AsyncEngine(self.engine))


@pytest.fixture
def tasks(url, steps_of):
    return steps_of(type("Shop", (Tasks,), {"engine": new_engine(url, "asyncpg")})())


@pytest.mark.parametrize("is_detached", [False, True])
def test_a_task_that_only_delays_its_step_is_named(tasks, monkeypatch, is_detached):
    async def notify():
        await (asyncio.Event().wait() if is_detached else asyncio.sleep(0.3))

    async def work(_):
        return asyncio.create_task(notify(), context=Context() if is_detached else None)

    monkeypatch.setattr(mutex, "STRAGGLER_S_MAX", 600)
    task = tasks.run(work)
    task.get_loop().call_soon_threadsafe(task.cancel)
    assert ["notify" in one for one in tasks.shared.warnings] == ([] if is_detached else [True])


@pytest.mark.parametrize(
    ("first", "then", "rows", "runs"),
    [
        (NOTE("{}"), "", "1234", 1),
        (NOTE("{}"), "UPDATE notes SET parent = name WHERE name = '{}'", "1234", 1),
        ("UPDATE counts SET n = n + 1", "", "", 1),
        (NOTE("{}"), "rollback", "134", 2),
        ("UPDATE counts SET n = n + 1", "INSERT INTO notes TABLE counts", "1234", 2),
    ],
)
def test_many_idle_writers_overlap_unless_that_would_change_their_result(
    url, tasks, monkeypatch, *, first, then, rows, runs
):
    async def write(engine, name, meet):
        async with engine.connect() as db:
            await db.exec_driver_sql(first.format(name))
            await meet()
            if then not in ("", "rollback"):
                await db.exec_driver_sql(then.format(name))
            await (db.rollback() if (then, name) == ("rollback", "2") else db.commit())

    async def work(engine):
        meetings.append((lambda: asyncio.sleep(0.1)) if meetings else asyncio.Barrier(4).wait)
        writers = (write(engine, name, meetings[-1]) for name in "1234")
        await asyncio.gather(*writers, return_exceptions=True)

    sql(url, "CREATE TABLE counts AS SELECT 0 AS n")
    for limit, seconds in (("IDLE_S_MAX", 600), ("QUEUE_S_MAX", 0)):
        monkeypatch.setattr(mutex, limit, seconds)
    meetings = []
    tasks.run(work)
    assert (tasks.commit(), len(meetings)) == (list(rows), runs)


@pytest.mark.parametrize(
    ("raised", "refusals", "code"),
    [
        (Abort, {}, "E_SERVICE_DEFINITION"),
        (Refused, {}, "E_SERVICE_DEFINITION"),
        (Abort, {Abort: "LISTED"}, "LISTED"),
        (Refused, {TypeError: "LISTED"}, "LISTED"),
    ],
)
def test_a_incurable_mistake_is_a_mistake_unless_it_is_listed(site_with, raised, refusals, code):
    def work(_):
        raise raised("NO")

    assert site_with(refusals=refusals).attempt(work).code == code
