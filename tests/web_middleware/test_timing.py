"""Writes that an app makes after its endpoint has returned join the flow too."""

import asyncio
import json
from itertools import repeat
from typing import Annotated

import fastapi
import flask
import pytest
from fastapi.responses import StreamingResponse
from sqlalchemy.orm import Session

from databases.stacks import Note
from polling import until
from web_middleware.coordinator import request, signed, statuses
from web_middleware.sites import assert_joins, assert_refused, note


def test_a_dependency_commits_after_the_response(site_of):
    site = site_of("fastapi psycopg")

    def session():
        with Session(site.engine) as opened, opened.begin():
            yield opened

    @site.app.post("/add")
    def add(db: Annotated[Session, fastapi.Depends(session)], parent: str | None = None) -> None:
        db.add(Note(name="a", parent=parent))

    assert_joins(site, "/add", ["a"])
    answer = site.raytx.send(request("/add?parent=nobody"))
    assert answer["outcome"] == "rolled_back"
    assert statuses(answer) == [500]


@pytest.mark.parametrize(("end", "rows"), [(Session.commit, ["a"]), (Session.close, [])])
def test_flask_ends_its_session_in_a_teardown_function(site_of, end, rows):
    site = site_of("flask psycopg2")
    site.app.teardown_appcontext(lambda _: end(flask.g.db))

    @site.app.post("/add")
    def add():
        flask.g.db = db = Session(site.engine)
        db.add(Note(name="a"))
        db.flush()
        return ""

    assert_joins(site, "/add", rows)


def test_a_session_that_is_left_open_is_rolled_back(site_of):
    def work(_):
        site.execute(note("a"))
        db.add(Note(name="b"))
        db.flush()

    site = site_of("flask psycopg")
    db = Session(site.engine)
    site.run(work)
    assert site.commit() == ["a"]

    def add_and_commit(_):
        db.add(Note(name="c"))
        db.commit()

    assert site.plainly(add_and_commit) == ["c"]


@pytest.mark.parametrize("stack", ["flask psycopg", "fastapi psycopg"])
def test_a_streamed_body_writes_or_fails_or_never_ends(site_of, stack):
    site = site_of(stack, bytes_max=10_000)

    def parts(how):
        yield "first"
        site.execute(note("a"))
        rests = {"writes": ["last"], "fails": map(str, map(int, "x")), "endless": repeat("x" * 999)}
        yield from rests[how]

    is_flask = site.framework == "flask"

    @site.app.post("/<how>" if is_flask else "/{how}")
    def stream(how: str):
        return (flask.Response if is_flask else StreamingResponse)(parts(how))

    assert_joins(site, "/writes", ["a"])
    assert statuses(site.raytx.send(request("/fails"))) == [500]
    assert_refused(site, site.raytx.send(request("/endless")), "larger than 10,000 bytes")


def test_a_commit_before_an_error_response_is_discarded(site_of):
    site = site_of("flask psycopg")

    def write_and_refuse(_):
        site.execute(note("failed login"))
        flask.abort(401)

    answer = site.attempt(write_and_refuse)
    assert answer["outcome"] == "rolled_back"
    assert statuses(answer) == [401]
    assert site.take_notes() == []


@pytest.mark.parametrize("stack", ["fastapi asyncpg", "django asgi"])
@pytest.mark.usefixtures("closes_bodies")
def test_an_envelope_whose_task_is_cancelled_still_ends_its_transaction(site_of, stack):
    def work(_):
        site.execute(note("a"))
        site.loop.call_soon_threadsafe(task.cancel)

    async def receive():
        return {"type": "http.request", "body": body}

    async def serve():
        nonlocal task
        headers = [(name.encode(), value.encode()) for name, value in signed(body).items()]
        scope = {"type": "http", "method": "POST", "path": "/_raytx/v1", "headers": headers}
        task = asyncio.create_task(site.join(scope, receive, None))
        await asyncio.wait([task])

    site = site_of(stack)
    task = None
    envelope = site.raytx.envelope(request("/jobs/0"))
    site.works = [work]
    body = json.dumps(envelope).encode()
    site.raytx.own.execute("SELECT pg_advisory_lock(%s)", [envelope["claim"]])
    asyncio.run_coroutine_threadsafe(serve(), site.loop).result()
    assert task.cancelled()
    busy = "SELECT 1 FROM pg_stat_activity WHERE usename = 'shop' AND state <> 'idle'"
    until(lambda: not site.raytx.other.execute(busy).fetchall())
    assert site.raytx.notes() == []
