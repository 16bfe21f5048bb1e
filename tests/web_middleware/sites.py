"""An app for each supported stack, whose endpoint runs any function, in the test's process."""

import asyncio
from contextlib import ExitStack
from inspect import iscoroutinefunction
from threading import Thread
from typing import override

import fastapi
import flask
import httpx2
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.db import connections, transaction
from django.http import HttpResponse
from sqlalchemy.util import greenlet_spawn

from databases.stacks import new_engine
from raytx_web import Join
from web_middleware.coordinator import SECRET, Coordinator, request

ENGINE_STACKS = (
    *("flask psycopg", "flask psycopg2"),
    *("fastapi psycopg", "fastapi psycopg_async", "fastapi asyncpg"),
)
DJANGO_STACKS = ("django wsgi", "django asgi")
STACKS = ENGINE_STACKS + DJANGO_STACKS


class OnLoop(httpx2.BaseTransport):
    """Calls an ASGI app on an event loop in another thread."""

    def __init__(self, app, loop) -> None:
        self._inner = httpx2.ASGITransport(app, raise_app_exceptions=False)
        self._loop = loop

    @override
    def handle_request(self, sent):
        async def call():
            got = await self._inner.handle_async_request(sent)
            return httpx2.Response(got.status_code, headers=got.headers, content=await got.aread())

        return asyncio.run_coroutine_threadsafe(call(), self._loop).result()


class Site(ExitStack):
    """Its `run`, `commit` and `abort` work like those of `Steps`. `app` may get more routes."""

    def __init__(
        self,
        stack: str,
        url: str,
        engine_options=(),
        *,
        replica=None,
        lends_replica=False,
        **options,
    ) -> None:
        super().__init__()
        self.framework, self.driver = stack.split()
        self.works = []
        self.found = None
        self.loop: asyncio.AbstractEventLoop | None = None
        if self.framework == "django":
            self.app = self._django()
            options["alias"] = ["east", "west"] if lends_replica else "east"
            self.callback(connections.close_all)
        else:
            address = url.replace("postgres@", "shop@")
            self.engine = new_engine(address, self.driver, **dict(engine_options))
            self.replica = replica or new_engine(address, self.driver)
            options.setdefault(
                "engine", [self.engine, self.replica] if lends_replica else self.engine
            )
            self.app = getattr(self, f"_{self.framework}")()
        self.join = Join(self.app, secret=SECRET, **options)
        transport = httpx2.WSGITransport(self.join, raise_app_exceptions=False)
        if iscoroutinefunction(self.join.__call__):
            transport = OnLoop(self.join, self._start_loop())
        self.callback(self.join.close)
        self.http = httpx2.Client(transport=transport, base_url="http://shop")
        self.raytx = self.enter_context(Coordinator(url, self.http))
        self.take_notes = self.raytx.take_notes

    def attempt(self, work, **fields) -> dict:
        self.works = [work]
        return self.raytx.send(request("/jobs/0"), **fields)

    def plainly(self, work) -> list[str]:
        self.works = [work]
        assert self.http.post("/jobs/0").is_success
        self.works = []
        return self.take_notes()

    def run(self, work):
        """Add a request to the flow, whose envelope is then sent again."""
        if self.works:
            self.raytx.finish("ROLLBACK")
        self.works.append(work)
        self.raytx.prepare(*(request(f"/jobs/{at}", "GET") for at in range(len(self.works))))
        return self.found

    def commit(self) -> list[str]:
        self.works = []
        return self.raytx.commit()

    def abort(self) -> list[str]:
        self.works = []
        return self.raytx.abort()

    def execute(self, *statements: str) -> None:
        """Run statements in a transaction of the app."""
        if self.framework == "django":
            with transaction.atomic("east"), connections["east"].cursor() as cursor:
                list(map(cursor.execute, statements))
        else:
            with self.engine.begin() as connection:
                list(map(connection.exec_driver_sql, statements))

    def _work(self, at: int) -> str:
        self.found = self.works[at](None)
        return "done"

    def _flask(self):
        app = flask.Flask("shop")
        app.add_url_rule("/jobs/<int:at>", "work", self._work, methods=["GET", "POST"])
        return app

    def _fastapi(self):
        async def work(at: int) -> str:
            return await greenlet_spawn(self._work, at)

        app = fastapi.FastAPI()
        endpoint = work if self.engine.dialect.is_async else self._work
        app.add_api_route("/jobs/{at}", endpoint, methods=["GET", "POST"])
        return app

    def _django(self):
        def view(sent):
            try:
                return HttpResponse(self._work(int(sent.path.rpartition("/")[2])))
            except Exception as error:  # noqa: BLE001 - there are no URLs for Django's error page
                return HttpResponse(repr(error), status=500)

        handlers = {"wsgi": WSGIHandler, "asgi": ASGIHandler}
        app = handlers[self.driver]()
        app.resolve_request = lambda _: (view, (), {})
        return app

    def _start_loop(self):
        runner = self.enter_context(asyncio.Runner(loop_factory=asyncio.SelectorEventLoop))
        self.loop = runner.get_loop()
        thread = Thread(target=self.loop.run_forever)
        thread.start()
        self.callback(thread.join)
        self.callback(self.loop.call_soon_threadsafe, self.loop.stop)
        return self.loop


def note(name: str, parent: str = "NULL") -> str:
    return f"INSERT INTO notes VALUES ('{name}', {parent})"


def assert_refused(site: Site, answer: dict, words: str) -> None:
    assert answer["outcome"] == "refused", answer
    assert words in answer["message"]
    assert site.raytx.prepared() == []
    assert site.take_notes() == []


def assert_joins(site: Site, path: str, expected: list[str]) -> None:
    """Send a request by itself, with a commit and with an abort, and compare the rows."""
    assert site.http.post(path).is_success
    assert site.take_notes() == expected
    for end, rows in ((site.commit, expected), (site.abort, [])):
        site.raytx.prepare(request(path))
        assert site.raytx.notes() == []
        assert end() == rows


def assert_work_joins(site: Site, work, expected: list[str]) -> None:
    for end, rows in ((site.take_notes, expected), (site.commit, expected), (site.abort, [])):
        site.works = [work]
        if end == site.take_notes:
            assert site.http.post("/jobs/0").is_success
        else:
            site.raytx.prepare(request("/jobs/0"))
            assert site.raytx.notes() == []
        assert end() == rows
