"""What a request leaves for later happens after the flow's commit, or not at all."""

import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Event, Thread
from types import ModuleType, SimpleNamespace

import pytest
from django.db import connections
from sqlalchemy import QueuePool, inspect
from sqlalchemy.orm import Session, relationship
from sqlalchemy.util import greenlet_spawn

from databases.stacks import Note, Plain, Steps, service_on
from polling import until
from raytx import DjangoService
from raytx_web import after_commit
from raytx_web.inner_requests import Budget, OverdueError
from web_middleware.coordinator import request
from web_middleware.sites import DJANGO_STACKS, ENGINE_STACKS, note


class Reply(Note):
    answered = relationship(
        Note, primaryjoin="foreign(Note.parent) == remote(Note.name)", viewonly=True
    )


@pytest.mark.parametrize("closes", [False, True])
@pytest.mark.parametrize("stack", ENGINE_STACKS)
def test_a_callback_reads_the_requests_objects(url, site_of, stack, closes):
    def work(_):
        def read():
            found.append((reply.name, reply.answered.name))

        db = Session(site.engine)
        db.add_all([Note(name="a"), reply := Reply(name="b", parent="a")])
        db.commit()
        after_commit((lambda: greenlet_spawn(read)) if site.engine.dialect.is_async else read)
        db.commit()
        if closes:
            db.close()
        return reply

    site = site_of(stack)
    found = []
    reply = site.run(work)
    site.raytx.finish("COMMIT")
    site.join.close()
    assert (found, inspect(reply).detached, site.take_notes()) == ([("b", "a")], True, ["a", "b"])
    with Steps(service_on(site.engine), url) as steps:
        steps.run(work)
        steps.commit()
    assert found == [("b", "a")] * 2


@pytest.mark.parametrize("stores", ["", "new", "same", "added", "refreshed"])
def test_a_callback_stores_a_change_through_any_session(site_of, stores):
    def rename(own, row):
        if stores == "refreshed":
            own.refresh(row)
        row.name += "b"
        with Session(site.engine) if stores in ("", "new") else own as db:
            if stores in ("new", "added"):
                db.add(row)
            db.commit()

    def work(_):
        with Session(site.engine) as db:
            row = Note(name="a")
            db.add(row)
            db.commit()
            after_commit(lambda: rename(db, row))

    site = site_of("flask psycopg", {"poolclass": QueuePool})
    site.callback(site.engine.dispose)
    site.run(work)
    site.raytx.finish("COMMIT")
    site.join.close()
    assert site.take_notes() == ["ab" if stores else "a"]
    assert site.engine.pool.checkedout() == 0
    assert ("add the object to a session" in str(site.raytx.send())) != bool(stores)


@pytest.mark.parametrize("way", ["pool", "thread", "nested", "daemon", "scheduler"])
@pytest.mark.parametrize("stack", ["flask psycopg2", "fastapi psycopg", *DJANGO_STACKS])
def test_the_thread_of_an_overdue_request_commits_nothing(site_of, monkeypatch, stack, way):
    def write():
        may_write.wait()
        with suppress(RuntimeError):
            site.execute(note("own"))
        with suppress(RuntimeError):
            after_commit(lambda: site.raytx.other.execute(note("next job")))
        connections.close_all()
        has_ended.set()

    def work(_):
        if way == "pool":
            site.enter_context(ThreadPoolExecutor()).submit(write)
        elif way in ("nested", "scheduler"):
            job = Thread(target=write, daemon=False)
            Thread(target=lambda: may_write.wait() and job.start(), daemon=way != "nested").start()
        else:
            Thread(target=write, daemon=way == "daemon").start()
        monkeypatch.setattr(Budget, "spend", run_out)

    def run_out(_budget, count):
        # Django would leak the request's file if sending the body failed.
        if not count:
            raise OverdueError("it took longer")

    site = site_of(stack)
    may_write = Event()
    has_ended = Event()
    answer = site.attempt(work)
    may_write.set()
    until(has_ended.is_set)
    assert "took longer" in answer["message"]
    # A daemon may be the worker of a queue, which this request has merely started.
    of_others = {"daemon": ["next job"], "scheduler": ["next job", "own"]}
    assert site.take_notes() == of_others.get(way, [])


def test_litestars_background_tasks_wait_for_the_commit(site_of, monkeypatch):
    async def run(task):
        calls.append(type(task).__name__)

    module = ModuleType("litestar.background_tasks")
    names = ["BackgroundTask", "BackgroundTasks"]
    vars(module).update({name: type(name, (), {"__call__": run}) for name in names})
    monkeypatch.setitem(sys.modules, module.__name__, module)
    site = site_of("fastapi psycopg")
    calls = []

    @site.app.get("/add")
    async def add() -> None:
        for name in names:
            await getattr(module, name)()()

    for end, expected in ((site.abort, []), (site.commit, names)):
        site.raytx.prepare(request("/add", "GET"))
        end()
        site.join.close()
        assert calls == expected


class CacheLevels(list):
    """Stands for the open transactions of one alias in django-cacheops."""

    def begin(self):
        self.append(defaultdict(list))

    def mark_dirty(self):
        self[-1]["dirty"] = True


def test_cacheops_is_bypassed_and_then_invalidated_before_other_callbacks(
    url, site_of, monkeypatch
):
    def work(_):
        after_commit(lambda: calls.append("callback"))
        levels[-1]["cbs"].append((calls.append, ["invalidation"], {}))
        return levels[-1]["dirty"] and (way is steps or bool(module.transaction_states["west"]))

    site = site_of("django wsgi")
    levels = CacheLevels()
    module = SimpleNamespace(transaction_states=defaultdict(CacheLevels, east=levels))
    monkeypatch.setitem(sys.modules, "cacheops.transaction", module)
    with Steps(type("Site", (Plain, DjangoService), {"alias": "east"})(), url) as steps:
        for way in (site, steps):
            for end, expected in ((way.abort, []), (way.commit, ["invalidation", "callback"])):
                calls = []
                assert (way.run(work), levels, calls) == (True, [], [])
                end()
                site.join.close()
                assert calls == expected
