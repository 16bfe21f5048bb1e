"""Requests that wait for an envelope's locks may occupy the event loop, or all of the threads."""

import asyncio
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Event
from types import SimpleNamespace

import anyio.to_thread
import psycopg2.extensions
import pytest
from sqlalchemy.exc import DBAPIError

from polling import until
from raytx_web import blocked_loop
from web_middleware.coordinator import request
from web_middleware.sites import note

WAITERS = "SELECT 1 FROM pg_locks WHERE NOT granted"


class Shop:
    """Its endpoints are `async def`. That of the flow pauses after its first write."""

    def __init__(self, site):
        self.site = site
        self.pool = site.enter_context(ThreadPoolExecutor())
        self.fails = False
        self.has_written = Event()
        self._may_go_on = asyncio.Event()
        site.callback(self.go_on)
        for endpoint in (self.add, self.lock, self.notes):
            site.app.post(f"/{endpoint.__name__}")(endpoint)

    async def add(self) -> None:
        self.site.execute(note("a"))
        with self.site.engine.connect() as db:
            with suppress(DBAPIError):
                db.exec_driver_sql(f"SELECT 1 / {not self.fails:d}")
            self._may_go_on.clear()
            self.has_written.set()
            await self._may_go_on.wait()
        self.site.execute(note("b"))

    async def lock(self) -> None:
        self.site.execute("LOCK notes")

    async def notes(self) -> int:
        return len(self.site.raytx.prepared())

    def start_flow(self):
        self.has_written.clear()
        flow = self.pool.submit(self.site.raytx.send, request("/add"))
        until(self.has_written.is_set)
        return flow

    def go_on(self):
        self.site.loop.call_soon_threadsafe(self._may_go_on.set)

    def stall(self):
        flow = self.start_flow()
        assert self.site.http.post("/lock").is_success
        self.go_on()
        return flow.result()


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("stack", ["fastapi psycopg", "fastapi psycopg2"])
def test_an_envelope_gives_way_to_a_request_that_blocks_the_loop(site_of, stack, fails):
    (shop := Shop(site_of(stack))).fails = fails
    answer = shop.stall()
    assert answer["outcome"] == "conflict"
    assert answer["warnings"] == [blocked_loop.BLOCKED]
    assert shop.site.raytx.prepared() == []
    assert shop.site.take_notes() == []


@pytest.mark.parametrize("alone_s", [600, 0])
def test_after_a_stall_envelopes_run_alone_for_a_while(site_of, monkeypatch, alone_s):
    monkeypatch.setattr(blocked_loop, "ALONE_S", alone_s)
    monkeypatch.setattr(blocked_loop, "HOLD_S_MIN", 600)
    (shop := Shop(site := site_of("fastapi psycopg"))).stall()
    flow = shop.start_flow()
    customer = shop.pool.submit(site.http.post, "/notes")
    second = site.raytx.send(lock_timeout_ms=50, prepare=None)
    assert second["outcome"] == ("conflict" if alone_s else "rolled_back")
    if not alone_s:
        customer.result()
    shop.go_on()
    assert flow.result()["outcome"] == "prepared"
    assert customer.result().json() == bool(alone_s)


def test_an_envelope_that_outlasts_the_hold_gets_a_longer_one(site_of, monkeypatch):
    monkeypatch.setattr(blocked_loop, "ALONE_S", 600)
    monkeypatch.setattr(blocked_loop, "HOLD_S_MIN", 0)
    shop = Shop(site_of("fastapi psycopg"))
    for _ in range(2):
        shop.stall()
    began_s = time.monotonic()
    shop.stall()
    assert time.monotonic() - began_s > 3 * blocked_loop.STALL_S_MAX


@pytest.mark.parametrize("is_own", [False, True])
def test_an_envelope_outlasts_a_stall_that_its_locks_have_not_caused(site_of, is_own):
    def stall():
        if is_own:
            shop.pool.submit(site.raytx.other.execute, "BEGIN; LOCK notes; COMMIT")
            until(lambda: site.raytx.own.execute(WAITERS).rowcount)
        time.sleep(3 * blocked_loop.STALL_S_MAX)

    site = site_of("fastapi psycopg")
    shop = Shop(site)

    @site.app.post("/slow")
    async def slow() -> None:
        site.execute(note("a"))
        stall() if is_own else site.loop.call_soon(stall)

    site.raytx.prepare(request("/slow"))
    assert site.commit() == ["a"]


def test_the_loop_runs_nothing_between_the_prepare_and_the_reply(site_of, monkeypatch):
    async def record(scope, receive, send):
        async def sending(message):
            replies.append(message)
            await send(message)

        await site.join(scope, receive, sending)

    def look():
        if not replies:
            seen.extend(site.raytx.prepared())
            site.loop.call_soon(look)

    monkeypatch.setattr(blocked_loop, "PREPARE_S_MAX", 600)
    site = site_of("fastapi psycopg")
    shop = Shop(site)
    replies = []
    seen = []
    site.http._transport._inner.app = record
    flow = shop.start_flow()
    site.loop.call_soon_threadsafe(look)
    shop.go_on()
    assert flow.result()["outcome"] == "prepared"
    assert seen == []


def test_an_envelope_does_not_wait_for_the_apps_threads(site_of):
    site = site_of("fastapi psycopg")
    may_end = Event()
    busy = []
    site.callback(may_end.set)

    def occupy():
        busy.append(1)
        may_end.wait()

    async def fill():
        anyio.to_thread.current_default_thread_limiter().total_tokens = 1
        site.loop.set_default_executor(ThreadPoolExecutor(1))
        await asyncio.gather(anyio.to_thread.run_sync(occupy), asyncio.to_thread(occupy))
        await asyncio.to_thread(int)

    @site.app.post("/add")
    async def add() -> None:

        def note_and_write():
            busy.append(2)
            site.execute(note("b"))

        await asyncio.to_thread(note_and_write)

    filled = asyncio.run_coroutine_threadsafe(fill(), site.loop)
    until(lambda: len(busy) == 2)
    site.works = [lambda _: site.execute(note("a"))]
    site.raytx.prepare(request("/jobs/0"), request("/add"))
    may_end.set()
    filled.result()
    assert site.commit() == ["a", "b"]
    assert busy == [1, 1, 2]


@pytest.mark.parametrize(
    ("driver", "is_green", "callback", "warns"),
    [
        ("psycopg2", True, None, True),
        ("psycopg2", True, print, False),
        ("psycopg2", False, None, False),
        ("psycopg", True, None, False),
    ],
)
def test_gevent_needs_a_patched_psycopg2(
    site_of, monkeypatch, *, driver, is_green, callback, warns
):
    monkey = SimpleNamespace(is_module_patched=lambda _: is_green)
    monkeypatch.setitem(sys.modules, "gevent.monkey", monkey)
    monkeypatch.setattr(psycopg2.extensions, "get_wait_callback", lambda: callback)
    assert ("psycogreen" in str(site_of(f"flask {driver}").raytx.prepare())) == warns
