"""A provider's handler gets Django's connections as a request does, however it reaches a thread."""

import asyncio
import threading

import psycopg
import pytest
from asgiref.sync import sync_to_async
from django.db import OperationalError, connections
from psycopg.conninfo import conninfo_to_dict

from django_setup import set_up_django
from polling import async_until
from raytx.actors.runtime.handlers import handler_threads
from raytx.actors.runtime.handlers.handler_threads import on_thread
from raytx.actors.runtime.providers.thread_jobs import JOBS, ThreadJobs, track_jobs
from raytx.lending.concurrency.daemon_pool import DaemonPool
from raytx.storage.engines import place_at
from raytx.wire.messages import Command, Kind

OPEN = "SELECT pid FROM pg_stat_activity WHERE pid = ANY(%s)"


@pytest.fixture
def admin(postgres_url, monkeypatch):
    set_up_django()
    url = place_at(postgres_url).url.conninfo
    options = conninfo_to_dict(url)
    settings = connections.settings["west"]
    monkeypatch.setitem(settings, "NAME", options.pop("dbname"))
    monkeypatch.setitem(settings, "OPTIONS", options)
    with psycopg.connect(url, autocommit=True) as connection:
        # The garbage collector must not be what closes Django's connections.
        kept = []
        connect = psycopg.connect
        monkeypatch.setattr(psycopg, "connect", lambda **o: kept.append(connect(**o)) or kept[-1])
        yield connection
    for one in kept:
        one.close()


def read(together=None):
    with connections["west"].cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        if together:
            together.wait()
        return cursor.fetchone()[0]


def begin_call():
    track_jobs(asyncio.get_running_loop())
    JOBS.set(ThreadJobs("mail", Command("order", "send", Kind.PERFORM, 1, 1, "send", b"")))


WAYS = {
    "plain": on_thread(read),
    "to_thread": lambda *arguments: asyncio.to_thread(read, *arguments),
    "asynchronous ORM": sync_to_async(read),
}


@pytest.mark.parametrize(("way", "age_s"), [("plain", 0), ("plain", None), ("to_thread", 0)])
async def test_no_connection_outlives_the_calls(admin, monkeypatch, way, age_s):
    monkeypatch.setitem(connections.settings["west"], "CONN_MAX_AGE", age_s)
    idle_s = 0.1 if age_s is None else 5
    threads = DaemonPool(
        "raytx-calls-plain", idle_s=idle_s, on_exit=handler_threads.close_django_connections
    )
    monkeypatch.setattr(handler_threads, "HANDLER_THREADS", threads)
    begin_call()
    together = threading.Barrier(4)
    pids = await asyncio.gather(*(WAYS[way](together) for _ in range(4)))
    await async_until(lambda: admin.execute(OPEN, [pids]).fetchall(), [])


@pytest.mark.parametrize("way", WAYS)
async def test_a_dropped_connection_fails_only_one_call(admin, monkeypatch, way):
    monkeypatch.setitem(connections.settings["west"], "CONN_MAX_AGE", None)
    begin_call()
    dropped = await WAYS[way]()
    admin.execute("SELECT pg_terminate_backend(%s, 5000)", [dropped])
    try:
        pid = await WAYS[way]()
    except OperationalError:
        pid = await WAYS[way]()
    assert pid != dropped
    await sync_to_async(connections.close_all)()
