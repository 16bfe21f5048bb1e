"""However Join is added, the app behaves as before, and a flow's requests pass through it all."""

from contextlib import nullcontext
from unittest.mock import patch

import fastapi
import flask
import pytest
import sqlalchemy as sa
from django.db import connections
from fastapi.testclient import TestClient
from sqlalchemy.orm import Session

from databases.stacks import Note, new_engine
from raytx_web import Join
from web_middleware.coordinator import SECRET, request, statuses
from web_middleware.sites import assert_joins, assert_refused, note


def add_note(sent: fastapi.Request) -> None:
    sent.state.db.add(Note(name="a"))


def add_sessions(app, engine):
    @app.middleware("http")
    async def with_session(sent, call_next):
        with Session(engine) as sent.state.db:
            response = await call_next(sent)
            sent.state.db.commit()
        return response


@pytest.mark.parametrize("has_lifespan", [False, True])
@pytest.mark.parametrize("position", range(3))
def test_a_request_passes_every_middleware_once(site_of, position, has_lifespan):
    async def authenticate(sent, call_next):
        seen.append(sent.url.path)
        return fastapi.Response(status_code=401) if sent.url.query else await call_next(sent)

    site, app, seen = site_of("fastapi psycopg"), fastapi.FastAPI(), []
    layers = [lambda: add_sessions(app, site.engine), lambda: app.middleware("http")(authenticate)]
    layers.insert(position, lambda: app.add_middleware(Join, engine=site.engine, secret=SECRET))
    for add in layers:
        add()
    app.post("/add")(add_note)
    site.http = site.raytx.http = TestClient(app)
    with site.http if has_lifespan else nullcontext():
        site.raytx.prepare(request("/add"))
        assert site.commit() == ["a"]
        assert_joins(site, "/add", ["a"])
        assert statuses(site.raytx.send(request("/add?stranger"))) == [401]
    # Join cannot move to the front before it has been called.
    assert seen == ["/_raytx/v1"] * (position < 2 and not has_lifespan) + ["/add"] * 5
    with site.http:
        pass


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_mounted_app_joins_but_not_with_a_session_of_its_parent(site_of, is_wrapped):
    site, parent = site_of("fastapi psycopg"), fastapi.FastAPI()
    add_sessions(parent, site.engine)
    site.app.post("/add")(add_note)
    if not is_wrapped:
        site.app.add_middleware(Join, engine=site.engine, secret=SECRET)
    parent.mount("/shop", site.join if is_wrapped else site.app)
    with TestClient(site.app), TestClient(parent, base_url="http://any/shop") as site.raytx.http:
        site.run(lambda _: site.execute(note("a")))
        assert site.commit() == ["a"]
        assert_refused(site, site.raytx.send(request("/add")), "a middleware around Join")


@pytest.mark.parametrize("app", [fastapi.FastAPI(), flask.Flask("shop")])
def test_assignments_reach_the_app(app):
    join = Join(app, engine=sa.create_engine("sqlite://"), secret=SECRET)
    join.overrides = {}
    with patch.object(join, "overrides", {1: 2}):
        assert app.overrides == {1: 2}
    assert app.overrides == {}
    del join.overrides
    assert not hasattr(app, "overrides")


def test_join_keeps_an_attribute_that_the_app_cannot_take():
    join = Join(flask.Flask("shop").wsgi_app, engine=lambda: None, secret=SECRET)
    join.label = "shop"
    assert join.label == "shop"


@pytest.mark.parametrize("stack", ["flask psycopg", "fastapi psycopg", "django wsgi"])
def test_an_app_on_sqlite_serves_everything_but_flows(site_of, monkeypatch, stack):
    # This thread would otherwise keep a wrapper for SQLite.
    connections.all()
    monkeypatch.setitem(connections.settings["east"], "ENGINE", "django.db.backends.sqlite3")
    given = {} if "django" in stack else {"engine": sa.create_engine("sqlite://")}
    site = site_of(stack, **given)
    site.plainly(lambda _: None)
    assert_refused(site, site.attempt(pytest.fail), "only PostgreSQL")


@pytest.mark.parametrize("stack", ["flask psycopg", "fastapi asyncpg"])
def test_the_engines_may_come_from_an_asynchronous_function(site_of, stack):
    async def engines():
        return found

    site, found = site_of(stack, engine=engines), None
    assert_refused(site, site.attempt(pytest.fail), "must be a SQLAlchemy Engine")
    found = [site.engine, new_engine("postgresql://", "psycopg2")]
    assert_refused(site, site.attempt(pytest.fail), "the same driver")
    found = [site.engine, site.replica]
    site.attempt(lambda _: site.execute(note("a")))
    assert site.commit() == ["a"]


def test_an_old_sqlalchemy_is_named(monkeypatch):
    monkeypatch.setattr(sa, "__version__", "1.4.54")
    with pytest.raises(ImportError, match=r"needs SQLAlchemy 2, but 1\.4\.54"):
        Join(flask.Flask("shop"), engine=lambda: None, secret=SECRET)
