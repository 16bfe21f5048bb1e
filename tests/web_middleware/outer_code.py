"""Middlewares that a FastAPI app has around Join."""

from contextlib import suppress
from contextvars import ContextVar

import fastapi
import httpx2
from sqlalchemy.ext.asyncio import AsyncEngine, async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlalchemy.util import greenlet_spawn

from databases.stacks import Note
from raytx_web import Join
from web_middleware.coordinator import SECRET
from web_middleware.sites import OnLoop


async def pass_on(sent, call_next):
    return await call_next(sent)


def join_inside(site, outer, *, whole_app=False):
    site.app.add_middleware(Join, engine=site.engine, secret=SECRET, whole_app=whole_app)
    if isinstance(outer, type):
        site.app.add_middleware(outer)
    else:
        site.app.middleware("http")(outer)
    layer = site.app.middleware_stack = site.app.build_middleware_stack()
    while not isinstance(layer, Join):
        layer = layer.app
    site.callback(layer.close)
    transport = OnLoop(site.app, site.loop)
    site.http = site.raytx.http = httpx2.Client(transport=transport, base_url="http://shop")


def session_middleware(site, end):
    """Return a middleware that calls `end` with its session after the response has been sent."""

    class WithSession:
        def __init__(self, app):
            self.app = app

        async def __call__(self, scope, receive, send):
            with Session(site.engine) as site.db:
                await self.app({**scope, "state": {"db": site.db}}, receive, send)
                with suppress(Exception):
                    end(site.db)

    return WithSession


def with_outer_commit(site, place, *, flushes, whole_app):
    """Add the route /add, whose session an outer middleware finds in this place, and commits."""
    variable = ContextVar("db")
    if site.engine.dialect.is_async:
        new = async_sessionmaker(AsyncEngine(site.engine))
        scoped = async_scoped_session(new, variable.get)
    else:
        new = sessionmaker(site.engine)
        scoped = scoped_session(new, variable.get)

    def session_of(sent):
        if place in ("variable", "scoped", "begun scoped"):
            db = scoped() if "scoped" in place else variable.get()
        else:
            db = sent.state.db = getattr(sent.state, "db", None) or new()
        return getattr(db, "sync_session", db)

    async def commit(sent, call_next):
        variable.set(new() if place == "variable" else object())
        if place == "state":
            session_of(sent)
        elif "begun" in place:
            session_of(sent).begin()
        response = await call_next(sent)
        await greenlet_spawn(session_of(sent).commit)
        return response

    @site.app.post("/add")
    async def add(sent: fastapi.Request) -> None:
        session_of(sent).add(Note(name="a"))
        if flushes:
            await greenlet_spawn(session_of(sent).flush)

    join_inside(site, commit, whole_app=whole_app)
