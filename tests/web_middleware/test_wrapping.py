"""However Join is added, the app behaves as before, and no write of a flow is lost."""

import gc
import weakref
from contextlib import nullcontext, suppress
from unittest.mock import patch

import fastapi
import flask
import httpx2
import pytest
import sqlalchemy as sa
from django.db import connections
from fastapi.middleware.gzip import GZipMiddleware
from fastapi.testclient import TestClient
from sqlalchemy.orm import Session

from databases.banks import sql
from databases.stacks import Note, new_engine
from hazard_modes import check_refusal
from raytx_web import Join
from web_middleware.coordinator import SECRET, request, statuses
from web_middleware.outer_code import join_inside, pass_on, session_middleware, with_outer_commit
from web_middleware.sites import assert_joins, assert_refused, assert_work_joins, note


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

    site = site_of("fastapi psycopg")
    app = fastapi.FastAPI()
    seen = []
    layers = [lambda: add_sessions(app, site.engine), lambda: app.middleware("http")(authenticate)]
    layers.insert(
        position,
        lambda: app.add_middleware(Join, engine=site.engine, secret=SECRET, whole_app=True),
    )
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


def assert_commit_is_noticed(site, target):
    answer = site.raytx.send(request(target))
    assert answer["outcome"] == "refused", answer
    check_refusal("dropped_write", answer["message"])
    assert site.take_notes() == []


def test_skipped_middlewares_see_only_envelopes(site_of):
    async def guard(sent, call_next):
        is_allowed = sent.url.path in allowed
        return await call_next(sent) if is_allowed else fastapi.Response(status_code=403)

    site = site_of("fastapi psycopg")
    allowed = ["/_raytx/v1"]
    join_inside(site, guard)
    site.run(lambda _: site.execute(note("a")))
    assert site.commit() == ["a"]
    assert statuses(site.attempt(lambda _: 1 / 0)) == [500]
    allowed.clear()
    assert site.http.post("/_raytx/v1").status_code == 403


@pytest.mark.parametrize("whole_app", [None, False, True])
@pytest.mark.parametrize("is_outermost", [False, True])
def test_a_refusal_names_the_skipped_middlewares(site_of, whole_app, is_outermost):
    site = site_of("fastapi psycopg")
    add_sessions(site.app, site.engine)
    site.app.add_middleware(Join, engine=site.engine, secret=SECRET, whole_app=whole_app)
    if not is_outermost:
        site.app.middleware("http")(pass_on)
        site.app.add_middleware(GZipMiddleware)
    with TestClient(site.app) as site.raytx.http:
        answer = site.raytx.send(prepare=None)
    if whole_app is None and not is_outermost:
        assert_refused(site, answer, "(GZipMiddleware, pass_on): pass `whole_app=True`")
    else:
        assert answer["outcome"] == "rolled_back"
    assert not answer.get("warnings")


@pytest.mark.parametrize("whole_app", [False, True])
@pytest.mark.parametrize("flushes", [False, True])
@pytest.mark.parametrize("place", ["state", "begun", "lazy", "variable", "scoped"])
@pytest.mark.parametrize("stack", ["fastapi psycopg", "fastapi asyncpg"])
def test_a_write_that_an_outer_middleware_commits_is_never_lost(
    site_of, stack, place, flushes, whole_app
):
    site = site_of(stack)
    with_outer_commit(site, place, flushes=flushes, whole_app=whole_app)
    if whole_app:
        assert_joins(site, "/add", ["a"])
    else:
        assert_commit_is_noticed(site, "/add")


@pytest.mark.parametrize("write", [note("a"), "SELECT add_a()"])
def test_a_commit_after_the_response_is_noticed_even_if_it_hides_errors(url, site_of, write):
    sql(url, f"CREATE FUNCTION add_a() RETURNS void LANGUAGE sql AS $${note('a')}$$")
    site = site_of("fastapi psycopg")
    join_inside(site, session_middleware(site, Session.commit))
    site.works = [lambda _: site.db.execute(sa.text(write))]
    assert site.http.post("/jobs/0").is_success
    assert site.take_notes() == ["a"]
    assert_commit_is_noticed(site, "/jobs/0")


def test_the_commit_of_a_wsgi_middleware_is_noticed(site_of):
    def outer(environ, start):
        with Session(site.engine) as environ["db"]:
            body = site.join(environ, lambda *head: heads.append(head))
            try:
                environ["db"].commit()
            except Exception:  # noqa: BLE001 - as a server would
                heads.append(("500 Error", []))
        start(*heads[-1])
        return body

    site = site_of("flask psycopg")
    heads = []
    site.raytx.http = httpx2.Client(transport=httpx2.WSGITransport(outer), base_url="http://shop")
    site.works = [lambda _: flask.request.environ["db"].add(Note(name="a"))]
    assert_commit_is_noticed(site, "/jobs/0")


@pytest.mark.parametrize("write", [lambda db: None, Session.flush])
def test_a_write_in_an_outer_block_is_refused_at_once(site_of, write):
    async def in_block(sent, call_next):
        with Session(site.engine) as site.db, site.db.begin():
            sent.state.db = site.db
            return await call_next(sent)

    site = site_of("fastapi psycopg")
    join_inside(site, in_block)

    def add_and_write(_):
        site.db.add(Note(name="a"))
        write(site.db)

    answer = site.attempt(add_and_write)
    assert_refused(site, answer, "middleware")
    check_refusal("dropped_write", answer["message"])


def copy_a_note(driver):
    with driver.cursor().copy("COPY notes (name) FROM STDIN") as rows:
        rows.write_row(["a"])


def delete_softly(driver):
    driver.execute("DELETE FROM members")


def add_in_pipeline(driver):
    with driver.pipeline():
        driver.execute(note("a"))


@pytest.mark.parametrize("write", [copy_a_note, add_in_pipeline, delete_softly])
def test_a_late_commit_of_rows_that_the_driver_does_not_report_is_noticed(url, site_of, write):
    def work(_):
        driver = site.db.connection().connection
        driver.execute("TABLE members FOR UPDATE")
        write(driver)

    sql(
        url,
        f"""SET ROLE shop; CREATE TABLE members AS SELECT 1 id;
        CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql
        AS $$BEGIN {note("a")}; RETURN NULL; END$$;
        CREATE TRIGGER keep BEFORE DELETE ON members FOR EACH ROW EXECUTE FUNCTION keep()""",
    )
    site = site_of("fastapi psycopg")
    join_inside(site, session_middleware(site, Session.commit))
    site.plainly(lambda _: None)
    site.works = [work]
    assert_commit_is_noticed(site, "/jobs/0")


@pytest.mark.parametrize(
    "reads",
    [
        [],
        [f"SELECT {n}" for n in range(1100)],
        ["SELECT one()"] * 60,
        ["DELETE FROM notes WHERE name = 'b'"],
        ["WITH gone AS (DELETE FROM notes WHERE false) SELECT 1"],
    ],
)
def test_an_outer_middleware_may_commit_a_session_that_has_only_read(url, site_of, reads):
    def work(_):
        site.execute(note("a"))
        for read in ("TABLE notes", *reads):
            site.db.execute(sa.text(read))

    sql(url, "CREATE FUNCTION one() RETURNS int VOLATILE LANGUAGE sql AS 'SELECT 1'")
    site = site_of("fastapi psycopg")
    join_inside(site, session_middleware(site, Session.commit))
    assert_work_joins(site, work, ["a"])


@pytest.mark.parametrize("flushes", [False, True])
def test_a_session_that_the_endpoint_may_drop_is_rolled_back_as_usual(site_of, flushes):
    def work(_):
        site.execute(note("a"))
        db = Session(site.engine)
        db.query(Note).all()
        db.add(Note(name="draft"))
        if flushes:
            db.flush()

    site = site_of("fastapi psycopg")
    join_inside(site, pass_on)
    assert site.attempt(work, allows=["dropped_write"])["outcome"] == "prepared"
    assert site.commit() == ["a"]


def test_a_session_that_the_endpoint_drops_is_freed(site_of):
    def work(_):
        site.execute(note("a"))
        db = Session(site.engine)
        sessions.add(db)
        db.add(Note(name="draft"))

    sessions = weakref.WeakSet()
    site = site_of("fastapi psycopg")
    join_inside(site, pass_on)
    for one in (work, lambda _: site.execute(note("a"))):
        site.attempt(one, allows=["dropped_write"])
        site.commit()
    gc.collect()
    assert not sessions


def undo_a_write(db):
    with suppress(ZeroDivisionError), db.begin_nested():
        db.execute(sa.text(note("draft")))
        raise ZeroDivisionError


def test_a_write_before_an_undone_savepoint_is_noticed(site_of):
    site = site_of("fastapi psycopg")
    join_inside(site, session_middleware(site, Session.commit))
    site.plainly(lambda _: None)

    def write_and_undo_another(_):
        site.db.execute(sa.text(note("b")))
        undo_a_write(site.db)

    site.works = [write_and_undo_another]
    assert_commit_is_noticed(site, "/jobs/0")


@pytest.mark.parametrize("block", [nullcontext, Session.begin])
def test_a_later_request_may_commit_a_session_that_a_flow_has_left(site_of, block):
    def work(_):
        with block(db):
            db.add(Note(name="a"))
        db.commit()

    site = site_of("fastapi psycopg")
    join_inside(site, pass_on)
    with Session(site.engine) as db:
        site.plainly(lambda _: None)

        def write_and_leave_draft(_):
            site.execute(note("b"))
            db.add(Note(name="draft"))

        assert_refused(site, site.attempt(write_and_leave_draft), "dropped_write")
        assert site.plainly(work) == ["a"]


@pytest.mark.parametrize("is_first_call", [False, True])
def test_a_session_that_outlives_its_failed_commit_stays_in_the_flow(site_of, is_first_call):
    async def commit(sent, call_next):
        response = await call_next(sent)
        db.commit()
        return response

    site = site_of("fastapi psycopg")
    join_inside(site, commit)
    with Session(site.engine) as db:
        if not is_first_call:
            site.plainly(lambda _: None)
        site.works = [lambda _: db.add(Note(name="a"))]
        assert_commit_is_noticed(site, "/jobs/0")


def test_the_middleware_stack_keeps_its_attributes(site_of):
    site = site_of("fastapi psycopg")
    join_inside(site, pass_on)
    site.plainly(lambda _: None)
    assert site.app.middleware_stack.debug is False


def test_an_assignment_that_changes_nothing_is_no_lost_write(site_of):
    def work(_):
        site.execute(note("a"))
        found = Session(site.engine).query(Note).one()
        found.name = "a"

    site = site_of("fastapi psycopg")
    join_inside(site, pass_on)
    site.run(work)
    assert site.commit() == ["a"]


def test_an_outer_middleware_may_write_on_its_own_behalf(site_of):
    async def audit(sent, call_next):
        with Session(site.engine) as sent.state.db, sent.state.db.begin():
            sent.state.db.add(Note(name="audit"))
            return await call_next(sent)

    site = site_of("fastapi psycopg")
    join_inside(site, audit)
    site.run(lambda _: site.execute(note("a")))
    assert site.commit() == ["a", "audit"]


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_mounted_app_joins_but_not_with_a_session_of_its_parent(site_of, is_wrapped):
    site = site_of("fastapi psycopg")
    parent = fastapi.FastAPI()
    add_sessions(parent, site.engine)
    site.app.post("/add")(add_note)
    if not is_wrapped:
        site.app.add_middleware(Join, engine=site.engine, secret=SECRET, whole_app=True)
    parent.mount("/shop", site.join if is_wrapped else site.app)
    site.raytx.http = TestClient(parent, base_url="http://any/shop", raise_server_exceptions=False)
    with TestClient(site.app), site.raytx.http:
        site.run(lambda _: site.execute(note("a")))
        assert site.commit() == ["a"]
        assert_commit_is_noticed(site, "/add")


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

    site = site_of(stack, engine=engines)
    found = None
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


def test_an_app_may_have_annotations_that_only_type_checkers_know(site_of):
    def app(environ: WSGIEnvironment, start_response: StartResponse):  # noqa: F821
        start_response("204 No Content", [])
        return []

    joined = Join(app, engine=site_of("flask psycopg2").engine, secret=SECRET)
    with httpx2.Client(transport=httpx2.WSGITransport(joined)) as http:
        assert http.get("http://shop/").status_code == 204
