"""A transaction stays open on every stack, at every isolation level."""

import asyncio
import socket
import threading
from contextlib import contextmanager, suppress
from wsgiref.simple_server import make_server

import httpx2
import pytest
import uvicorn

from databases.banks import BanksRig
from polling import until
from raytx.actors.runtime.databases.web import open_transaction
from raytx_web import mailbox
from web_middleware.coordinator import SECRET
from web_middleware.sites import STACKS, note
from web_services.web_banks import WebBank, WebBanksRig


@contextmanager
def served(site):
    if site.loop is None:
        with make_server("127.0.0.1", 0, site.join) as http:
            threading.Thread(target=http.serve_forever, args=[0.01]).start()
            site.callback(http.shutdown)
            yield http.server_port
            http.shutdown()
        return
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = uvicorn.Server(
            uvicorn.Config(site.join, lifespan="off", ws="none", log_config=None)
        )
        serving = asyncio.run_coroutine_threadsafe(server.serve([listener]), site.loop)
        try:
            yield listener.getsockname()[1]
        finally:
            server.should_exit = True
            serving.result()


@pytest.fixture
def call(server, url, tmp_path):
    def run(site, script):
        with served(site) as port, BanksRig(server, tmp_path / "data") as rig:
            login = url.replace("postgres@", "raytx_shop@") + "&options=-csearch_path%3Down"
            rig.east = WebBank("east", login, f"http://127.0.0.1:{port}")
            rig.east.stays_open = True
            rig.east.secret = SECRET
            rig.app_options = {"allow": ["east.write_in_get"]}
            return WebBanksRig.call(rig, script)

    return run


@pytest.mark.parametrize(
    ("stack", "level"),
    [
        *((one, "READ COMMITTED") for one in STACKS),
        ("flask psycopg2", "REPEATABLE READ"),
        ("fastapi asyncpg", "SERIALIZABLE"),
    ],
)
def test_writes_reads_and_a_failure_share_a_transaction(site_of, call, stack, level):
    def script(web):
        web.post("/jobs/0")
        web.get("/jobs/1")
        with suppress(httpx2.HTTPStatusError):
            web.post("/jobs/0")
        web.post("/jobs/2")

    site = site_of(stack, {"isolation_level": level})
    statements = note("a"), note("read", "'a'"), note("b", "'a'")
    site.works = [lambda _, one=one: site.execute(one) for one in statements]
    assert call(site, script).message == ""
    assert site.take_notes() == ["a", "b"]


@pytest.mark.parametrize("stack", ["flask psycopg2", "fastapi asyncpg", "django asgi"])
def test_heartbeats_leave_the_transaction_whole(site_of, call, monkeypatch, stack):
    def after(self, last, beat, own=mailbox.Mailbox.after):

        def counted_beat():
            beat()
            beats.append(1)

        return own(self, last, counted_beat)

    def script(web):
        web.post("/jobs/0")
        until(lambda: len(beats) > 1)
        web.post("/jobs/1")

    monkeypatch.setattr(open_transaction, "HEARTBEAT_MS", 20)
    monkeypatch.setattr(mailbox.Mailbox, "after", after)
    site = site_of(stack)
    beats = []
    site.works = [lambda _, one=one: site.execute(one) for one in (note("a"), note("b", "'a'"))]
    assert call(site, script).message == ""
    assert site.take_notes() == ["a", "b"]


def test_a_synchronous_driver_on_the_event_loop_is_refused(site_of, call):
    site = site_of("fastapi psycopg")

    @site.app.post("/blocking")
    async def blocking():
        site.execute(note("a"))

    outcome = call(site, lambda web: web.post("/blocking"))
    assert "with `def`" in outcome.message
    assert site.take_notes() == []
