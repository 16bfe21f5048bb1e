"""The middleware refuses its hazards unless an envelope allows them, and others on request."""

import flask
import pytest
import sqlalchemy as sa
from django.db import transaction
from sqlalchemy.orm import Session

from databases.banks import sql
from databases.stacks import Note
from hazard_modes import check_no_warning, check_refusal
from polling import until
from raytx_web import after_commit
from web_middleware.coordinator import request, statuses
from web_middleware.outer_code import join_inside, pass_on, session_middleware, with_outer_commit
from web_middleware.sites import ENGINE_STACKS, STACKS, assert_refused, note

HERE = "test_hazards.py, line"
SUMS = """SET ROLE shop; CREATE TABLE totals AS SELECT 0 n; CREATE TABLE others ();
CREATE VIEW shown AS TABLE totals;
CREATE FUNCTION add_up() RETURNS void LANGUAGE sql AS 'UPDATE totals SET n = n + 1';
CREATE FUNCTION on_note() RETURNS trigger LANGUAGE plpgsql
AS 'BEGIN PERFORM add_up(); RETURN NULL; END'"""
TRIGGER = """CREATE CONSTRAINT TRIGGER sums AFTER INSERT ON notes {}
FOR EACH ROW EXECUTE FUNCTION on_note()"""


def warnings_of(answer, hazard):
    return [text for text in answer["warnings"] if f"[{hazard}" in text]


def send_two(site, first, second, **fields):
    site.works = [lambda _: first(), lambda _: site.execute(second)]
    return site.raytx.prepare(request("/jobs/0"), request("/jobs/1", "GET"), **fields)


@pytest.mark.parametrize("flushes", [False, True])
@pytest.mark.parametrize("stack", ENGINE_STACKS)
def test_a_writing_request_cannot_leave_a_session_open(site_of, stack, flushes):
    def work(_):
        site.execute(note("kept"))
        db = Session(site.engine)
        left.append(db)
        db.add(Note(name="a"))
        if flushes:
            db.flush()

    site = site_of(stack)
    left = []
    answer = site.attempt(work, service="east")
    assert_refused(site, answer, "POST /jobs/0")
    check_refusal("east.dropped_write", answer["message"], *[HERE] * flushes)
    assert statuses(site.raytx.send(request("/jobs/0", "GET"), prepare=None)) == [200]
    check_no_warning("dropped_write", site.attempt(work, allows=["dropped_write"])["warnings"])
    assert site.commit() == ["kept"]


@pytest.mark.parametrize("flushes", [False, True])
@pytest.mark.parametrize("place", ["state", "begun", "lazy", "variable", "scoped", "begun scoped"])
@pytest.mark.parametrize("stack", ["fastapi psycopg", "fastapi asyncpg"])
def test_a_write_for_an_outer_middleware_is_refused_at_once(site_of, stack, place, flushes):
    site = site_of(stack)
    with_outer_commit(site, place, flushes=flushes, whole_app=False)
    answer = site.raytx.send(request("/add"), service="east")
    assert_refused(site, answer, "middleware")
    check_refusal("east.dropped_write", answer["message"])


def test_an_app_may_allow_a_write_for_an_outer_middleware_to_be_dropped(site_of):
    site = site_of("fastapi psycopg")
    join_inside(site, session_middleware(site, Session.commit))

    def work(_):
        return (site.execute(note("a")), site.db.execute(sa.text(note("draft"))))

    assert site.attempt(work, allows=["dropped_write"])["outcome"] == "prepared"
    assert site.commit() == ["a"]


@pytest.mark.parametrize("whole_app", [None, False, True])
def test_skipping_a_middleware_must_be_chosen(site_of, whole_app):
    site = site_of("fastapi psycopg")
    join_inside(site, pass_on, whole_app=whole_app)
    answer = site.attempt(lambda _: site.execute(note("a")), service="east")
    if whole_app is None:
        assert_refused(site, answer, "(pass_on)")
        check_refusal("east.skipped_middleware", answer["message"], "whole_app")
    else:
        assert site.commit() == ["a"]


@pytest.mark.parametrize("fields", [{}, {"refuses": []}, {"checks_keys": True}])
def test_an_envelope_need_not_ask_for_a_refusal(site_of, fields):
    site = site_of("fastapi psycopg")
    join_inside(site, pass_on, whole_app=None)
    answer = site.attempt(lambda _: site.execute(note("a")), **fields)
    assert_refused(site, answer, "(pass_on)")
    check_refusal("skipped_middleware", answer["message"])
    answer = site.attempt(lambda _: site.execute(note("a")), allows=["skipped_middleware"])
    check_no_warning("skipped_middleware", answer["warnings"])
    assert site.commit() == ["a"]


def test_a_write_to_another_database_in_autocommit_mode_is_refused(site_of, tmp_path):
    def work(_):
        with other.connect() as db:
            db.exec_driver_sql("INSERT INTO log VALUES (1)")

    other = sa.create_engine(
        f"sqlite:///{tmp_path}/log", isolation_level="AUTOCOMMIT", poolclass=sa.NullPool
    )
    with other.connect() as db:
        db.exec_driver_sql("CREATE TABLE log (n int)")
    site = site_of("flask psycopg")
    answer = site.attempt(work, service="east")
    assert_refused(site, answer, HERE)
    check_refusal("east.outside_write", answer["message"])
    with other.connect() as db:
        assert db.exec_driver_sql("SELECT count(*) FROM log").scalar() == 0


def test_a_stale_read_is_refused_only_if_it_cannot_be_corrected(site_of):
    def work(level):
        site.execute(note("a"))
        with site.replica.connect().execution_options(isolation_level=level) as db:
            return db.scalar(sa.text("SELECT count(*) FROM notes"))

    site = site_of("flask psycopg")
    answer = site.attempt(lambda _: work("REPEATABLE READ"), service="east")
    assert_refused(site, answer, HERE)
    check_refusal("east.stale_read", answer["message"], "table notes")
    site.attempt(lambda _: work("READ COMMITTED"), service="east")
    assert site.found == 1
    assert site.commit() == ["a"]


@pytest.mark.parametrize("write", ["UPDATE totals SET n = 1", "SELECT add_up()"])
@pytest.mark.parametrize("stack", STACKS)
def test_the_write_of_a_get_causes_one_warning_with_its_table(url, site_of, stack, write):
    def get(at, **fields):
        answer = site.raytx.send(
            request(f"/jobs/{at}", "GET"), prepare=None, service="east", **fields
        )
        assert statuses(answer) == [200]
        return warnings_of(answer, "write_in_get")

    sql(url, SUMS)
    site = site_of(stack)
    site.works = [
        lambda _: site.execute("TABLE totals FOR UPDATE"),
        *[lambda _: site.execute(write)] * 2,
    ]
    assert get(0) == get(1, allows=["write_in_get"]) == []
    (warning,) = get(1)
    assert warning.startswith("GET /jobs/1 has written to totals,")
    assert get(2) == [warning]


@pytest.mark.parametrize(
    ("timing", "read", "count"),
    [
        ("INITIALLY DEFERRED", "TABLE totals", 1),
        ("INITIALLY DEFERRED", "TABLE shown", 1),
        ("INITIALLY DEFERRED", "TABLE others", 0),
        ("DEFERRABLE", "TABLE totals", 0),
    ],
)
def test_a_read_that_misses_a_deferred_trigger_causes_a_warning(url, site_of, timing, read, count):
    sql(url, f"{SUMS}; {TRIGGER.format(timing)}")
    site = site_of("flask psycopg")
    found = warnings_of(
        send_two(site, lambda: site.execute(note("a"), "TABLE totals"), read), "missed_work"
    )
    assert [
        "GET /jobs/1 has read the table totals" in one and "trigger sums" in one for one in found
    ] == [True] * count
    assert site.commit() == ["a"]
    assert sql(url, "TABLE totals") == 1


@pytest.mark.parametrize(("read", "count"), [("TABLE shown", 1), ("TABLE others", 0)])
@pytest.mark.parametrize("stack", ["flask psycopg2", "fastapi psycopg", "django wsgi"])
def test_a_read_that_misses_a_callback_causes_a_warning(url, site_of, stack, read, count):
    def register():
        site.execute(note("a"))

        def callback():
            return (site.execute("UPDATE totals SET n = 1"), done.append(True))

        transaction.on_commit(callback, "east") if "django" in stack else after_commit(callback)

    sql(url, SUMS)
    site = site_of(stack)
    done = []
    send_two(site, register, read)
    assert site.commit() == ["a"]
    until(lambda: done, [True])
    found = warnings_of(site.raytx.send(prepare=None), "missed_work")
    assert ["table totals" in one and "callback" in one for one in found] == [True] * count


@pytest.mark.parametrize(
    ("status", "outcome"), [(302, "prepared"), (303, "prepared"), (301, "rolled_back")]
)
def test_only_a_forms_redirect_can_mean_success(site_of, status, outcome):
    site = site_of("flask psycopg")
    site.app.post("/form")(lambda: site.execute(note("a")) or flask.redirect("/saved", status))
    assert site.raytx.send(request("/form"))["outcome"] == "rolled_back"
    assert site.raytx.send(request("/form"), redirects_succeed=True)["outcome"] == outcome
    assert outcome != "prepared" or site.commit() == ["a"]


@pytest.mark.parametrize("stack", STACKS)
def test_the_write_of_a_get_is_refused_on_request(url, site_of, stack):
    sql(url, SUMS)
    site = site_of(stack)
    site.works = [lambda _: site.execute("SELECT add_up()")]
    fields = {"prepare": None, "service": "east", "refuses": ["write_in_get"]}
    answer = site.raytx.send(request("/jobs/0", "GET"), **fields)
    assert_refused(site, answer, "GET /jobs/0 has written to totals")
    check_refusal("east.write_in_get", answer["message"])


def test_a_get_may_roll_its_write_back_or_use_a_temporary_table(site_of):
    def work(_):
        with site.engine.connect() as db:
            db.exec_driver_sql(note("a"))
            db.rollback()
        site.execute("CREATE TEMP TABLE drafts AS SELECT 1 n", "INSERT INTO drafts VALUES (2)")

    site = site_of("flask psycopg")
    site.works = [work]
    answer = site.raytx.send(request("/jobs/0", "GET"), prepare=None, refuses=["write_in_get"])
    assert statuses(answer) == [200]


@pytest.mark.parametrize("does_write", [True, False])
def test_a_read_is_refused_only_if_a_deferred_trigger_does_write(url, site_of, does_write):
    sums = SUMS.replace("n + 1'", f"n + 1 WHERE {does_write}'")
    sql(url, f"{sums}; {TRIGGER.format('INITIALLY DEFERRED')}")
    site = site_of("flask psycopg")
    site.works = [lambda _: site.execute(note("a")), lambda _: site.execute("TABLE totals")]
    requests = [request("/jobs/0"), request("/jobs/1", "GET")]
    answer = site.raytx.send(*requests, refuses=["missed_work"])
    if does_write:
        assert_refused(site, answer, "GET /jobs/1 has read the table totals")
    else:
        assert site.commit() == ["a"]
        assert warnings_of(answer, "missed_work") == []
