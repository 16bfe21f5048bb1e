"""Callbacks wait for the commit, and writes outside the lent connection are refused."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from threading import Event, Thread
from typing import Annotated

import fastapi
import flask
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import connections, transaction
from sqlalchemy import QueuePool
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.orm import Session

from databases.stacks import Note, Plain, Steps, new_engine, service_on
from polling import until
from raytx import DjangoService
from raytx_web import after_commit, decisions
from raytx_web.lending.concurrency import mutex
from raytx_web.reports import warn_once
from web_middleware.coordinator import request
from web_middleware.sites import DJANGO_STACKS, STACKS, assert_refused, note


def in_thread(work):
    thread = Thread(target=work)
    thread.start()
    thread.join()


def in_pool(work):
    with ThreadPoolExecutor() as pool:
        pool.submit(work)


def quietly(site, statement):
    with suppress(Exception):
        site.execute(statement)
    connections.close_all()


@pytest.mark.parametrize("stack", ["flask psycopg2", "fastapi psycopg", *DJANGO_STACKS])
@pytest.mark.parametrize("elsewhere", [in_thread, in_pool])
def test_a_write_in_a_thread_is_refused(site_of, stack, elsewhere):
    site = site_of(stack)
    answer = site.attempt(lambda _: elsewhere(partial(quietly, site, note("a"))))
    assert_refused(site, answer, "outside")
    assert "sites.py, line" in answer["message"]


@pytest.mark.parametrize("stack", ["flask psycopg", "django wsgi"])
def test_a_thread_that_outlives_its_request_causes_a_warning(site_of, stack, caplog):
    def work(_):
        site.execute(note("a"))
        thread.start()

    site = site_of(stack)
    has_ended = Event()
    thread = Thread(target=lambda: has_ended.wait() and quietly(site, note("late")))
    warn_once.cache_clear()
    site.run(work)
    has_ended.set()
    thread.join()
    assert site.abort() == ["late"]
    assert "an abort would not undo" in caplog.text


def test_a_task_that_is_not_awaited_joins_or_cannot_write(site_of, monkeypatch):
    monkeypatch.setattr(mutex, "STRAGGLER_S_MAX", 0.5)
    site = site_of("fastapi asyncpg")
    tasks = []
    may_write = asyncio.Event()

    async def write():
        await may_write.wait()
        async with AsyncEngine(site.engine).begin() as db:
            await db.exec_driver_sql(note("a"))

    @site.app.get("/add")
    async def add() -> None:
        tasks.append(asyncio.create_task(write()))

    site.raytx.prepare(request("/add", "GET"))
    site.loop.call_soon_threadsafe(may_write.set)
    until(tasks[0].done)
    assert "has returned" in str(tasks[0].exception())
    assert site.commit() == []
    monkeypatch.setattr(mutex, "STRAGGLER_S_MAX", 60)
    site.raytx.prepare(request("/add", "GET"))
    assert site.raytx.notes() == []
    assert site.commit() == ["a"]


@pytest.mark.parametrize("stack", DJANGO_STACKS)
def test_another_alias_may_only_read(site_of, stack):
    def work(statement, _):
        site.execute(note("a"))
        with suppress(Exception), connections["west"].cursor() as cursor:
            cursor.execute(statement)
        connections["west"].close()

    site = site_of(stack)
    assert_refused(site, site.attempt(partial(work, note("b"))), "alias 'west'")
    assert site.attempt(partial(work, "TABLE notes"))["outcome"] == "prepared"


@pytest.mark.parametrize("stack", DJANGO_STACKS)
def test_djangos_asynchronous_code_joins_only_in_the_requests_thread(site_of, stack):
    def work(is_sensitive, _):
        async_to_sync(sync_to_async(quietly, thread_sensitive=is_sensitive))(site, note("a"))

    site = site_of(stack)
    assert_refused(site, site.attempt(partial(work, False)), "outside the flow")
    site.attempt(partial(work, True))
    assert site.raytx.notes() == []
    assert site.commit() == ["a"]


def test_a_second_engine_cannot_write(url, site_of):
    def work(_):
        site.execute(note("a"))
        with suppress(Exception), new_engine(url, "psycopg").begin() as db:
            db.exec_driver_sql(note("b"))

    site = site_of("flask psycopg")
    assert_refused(site, site.attempt(work), "use the engine that Join has received")


def decided(site, verb: str) -> list[str]:
    """Finish the transaction, and return the notes once its callbacks have run."""
    site.raytx.finish(verb)
    site.join.close()
    site.works = []
    return site.take_notes()


@pytest.mark.parametrize("stack", STACKS)
def test_after_commit_runs_once_after_a_commit_and_at_once_outside_a_flow(site_of, stack, caplog):
    async def call_async():
        calls.append("async")

    def work(_):
        site.execute(note("a"))
        for function in (lambda: 1 / 0, lambda: calls.append(site.raytx.notes()), call_async):
            after_commit(function)

    site = site_of(stack)
    calls = []
    site.run(work)
    assert decided(site, "ROLLBACK") == []
    assert calls == []
    site.run(work)
    assert calls == []
    assert decided(site, "COMMIT") == ["a"]
    assert calls == [["a"], "async"]
    assert "ZeroDivisionError" in caplog.text

    def add_callbacks(_):
        after_commit(calls.clear)
        after_commit(call_async)

    site.plainly(add_callbacks)
    until(lambda: calls == ["async"])


def test_a_callback_does_not_run_when_another_transaction_commits_its_receipt(site_of):
    site = site_of("flask psycopg")
    calls = []
    site.works = [lambda _: after_commit(lambda: calls.append("undone"))]
    envelope = site.raytx.envelope(request("/jobs/0", "GET"))
    site.raytx.claimed(envelope)
    with site.join._participant._decisions._asking:
        site.raytx.finish("ROLLBACK")
        assert site.raytx.claimed({**envelope, "requests": []})["outcome"] == "prepared"
        site.raytx.finish("COMMIT")
    site.join.close()
    assert calls == []


def test_a_shutdown_does_not_wait_for_ever(site_of, monkeypatch, caplog):
    monkeypatch.setattr(decisions, "SHUTDOWN_S_MAX", 0.01)
    site = site_of("flask psycopg")
    site.run(lambda _: after_commit(int))
    site.join.close()
    assert "are lost" in caplog.text


@pytest.mark.parametrize("stack", DJANGO_STACKS)
def test_on_commit(site_of, stack):
    def later(name, **options):
        transaction.on_commit(lambda: site.execute(note(name)), "east", **options)

    def work(_):
        later("a")
        with transaction.atomic("east"):
            later("b")
            with suppress(KeyError), transaction.atomic("east"):
                later("undone")
                raise KeyError
        with suppress(ZeroDivisionError), transaction.atomic("east"):
            transaction.on_commit(lambda: 1 / 0, "east")
            later("stopped")
        later("c", robust=True)

    site = site_of(stack)
    assert site.plainly(work) == ["a", "b", "c"]
    for verb, rows in (("ROLLBACK", []), ("COMMIT", ["a", "b", "c"])):
        site.run(work)
        assert site.raytx.notes() == []
        assert decided(site, verb) == rows


def test_background_tasks(site_of, caplog):
    site = site_of("fastapi psycopg")

    def session():
        with Session(site.engine) as opened:
            yield opened
            opened.commit()

    @site.app.post("/add")
    def add(db: Annotated[Session, fastapi.Depends(session)], tasks: fastapi.BackgroundTasks):
        db.add(Note(name="a"))

        def add_child():
            db.add(Note(name="b", parent="a"))
            db.commit()

        tasks.add_task(add_child)
        tasks.add_task(db.add, Note(name="uncommitted"))

    assert site.http.post("/add").is_success
    assert site.take_notes() == ["a", "b", "uncommitted"]
    for verb, rows in (("ROLLBACK", []), ("COMMIT", ["a", "b"])):
        site.raytx.prepare(request("/add"))
        assert decided(site, verb) == rows
    assert "must call commit() itself" in caplog.text


def test_a_callback_has_flasks_context_and_gives_its_connection_back(site_of):
    def callback():
        calls.append((flask.current_app.name, db.get(Note, "a")))

    site = site_of("flask psycopg", {"poolclass": QueuePool})
    calls = []
    site.callback(site.engine.dispose)
    db = Session(site.engine)
    site.run(lambda _: after_commit(callback))
    decided(site, "COMMIT")
    assert calls == [("shop", None)]
    assert site.engine.pool.checkedout() == 0


@pytest.mark.parametrize("stack", ["flask psycopg2", "django wsgi"])
def test_the_same_code_serves_a_request_and_a_database_service(url, site_of, stack):
    def work(_):
        site.execute(note("a"))
        after_commit(lambda: calls.append("called"))

    site = site_of(stack)
    calls = []
    django = type("Site", (Plain, DjangoService), {"alias": "east"})
    with Steps(django() if site.framework == "django" else service_on(site.engine), url) as steps:
        for way in (steps, site, steps):
            for end, rows in ((way.abort, []), (way.commit, ["a"])):
                way.run(work)
                assert calls == []
                assert end() == rows
                site.join.close()
            assert calls.pop() == "called"


@pytest.mark.parametrize("stack", ["flask psycopg", "fastapi psycopg"])
def test_the_log_record_of_an_exception_has_no_credentials(site_of, stack, caplog):
    """Error trackers and JSON formatters send a record's arguments too."""
    site = site_of(stack)
    site.works = [lambda _: 1 / 0]
    site.app.testing = True
    site.raytx.send(request("/jobs/0?key=t0ps3cret", headers=[["authorization", "t0ps3cret"]]))
    (record,) = (one for one in caplog.records if one.name == "raytx_web")
    assert "POST /jobs/0 raised" in record.getMessage()
    assert "t0ps3cret" not in repr(vars(record))
