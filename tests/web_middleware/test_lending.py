"""The random programs that test a step's lending give the same results in a request."""

from contextlib import closing
from functools import partial

import httpx2
import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import text
from sqlalchemy.orm import sessionmaker
from werkzeug.middleware.proxy_fix import ProxyFix

from databases.banks import sql
from databases.session_calls import (
    PURSES,
    SEEDS,
    Program,
    compare,
    compare_sessions,
    units_of,
    use_django,
)
from databases.stacks import new_engine, without_raytx
from raytx_web import Join
from web_middleware.coordinator import SECRET, Coordinator, request
from web_middleware.sites import DJANGO_STACKS, ENGINE_STACKS, note


@pytest.mark.parametrize("stack", ENGINE_STACKS)
def test_a_sessionmaker(site_of, stack):
    site = site_of(stack)
    compare_sessions(site, sessionmaker(site.engine))


@pytest.mark.parametrize("stack", DJANGO_STACKS)
def test_django(site_of, stack):
    compare(site_of(stack), use_django, use_django)


@pytest.mark.parametrize("stack", ENGINE_STACKS)
def test_tasks_row_locks_local_settings_and_the_drivers_own_blocks(url, site_of, stack):
    def run(groups, _db=None):
        return Program(site.engine, groups).balance

    sql(url, f"SET ROLE shop; {PURSES}")
    site = site_of(stack)
    seeds = SEEDS[ENGINE_STACKS.index(stack) :: len(ENGINE_STACKS)]
    compare(site, lambda groups: without_raytx(partial(run, groups)), run, units_of, seeds)


def test_the_comparison_notices_a_session_that_does_not_join(url, site_of):
    with pytest.raises(AssertionError, match="outside its step"):
        compare_sessions(site_of("flask psycopg"), sessionmaker(new_engine(url, "psycopg")))


@pytest.mark.parametrize(
    "wrapped",
    [lambda app: app, lambda app: app.wsgi_app, lambda app: ProxyFix(app.wsgi_app)],
    ids=["app", "wsgi_app", "behind a middleware"],
)
def test_the_engine_function_of_a_flask_app_runs_in_its_context(url, wrapped):
    def add():
        db.session.execute(text(note("a")))
        db.session.commit()
        return "done"

    app = Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = url.replace("://postgres@", "+psycopg://shop@")
    db = SQLAlchemy(app)
    app.post("/notes")(add)
    join = Join(wrapped(app), engine=lambda: db.engine, secret=SECRET)
    http = httpx2.Client(transport=httpx2.WSGITransport(join), base_url="http://shop")
    with closing(join), Coordinator(url, http) as raytx:
        for end, rows in ((raytx.abort, []), (raytx.commit, ["a"])):
            raytx.prepare(request("/notes"))
            assert end() == rows
