"""What the middleware answers to envelopes, good and bad."""

import base64
import json
from contextlib import suppress
from unittest.mock import MagicMock

import fastapi
import flask
import httpx2
import psycopg
import pytest
import sqlalchemy as sa
from fastapi.testclient import TestClient

from databases.stacks import new_engine
from raytx_web import Join
from web_middleware.coordinator import KEY, SECRET, request, signed, statuses
from web_middleware.sites import STACKS, assert_refused, note

BOTH = ("flask psycopg", "fastapi asyncpg")


@pytest.mark.parametrize("stack", STACKS)
def test_a_write_is_prepared_under_raytxs_role_together_with_its_receipt(site_of, stack):
    site = site_of(stack)
    raytx = site.raytx
    seen = []

    def work(_):
        site.execute(note("a"))
        names = "SELECT application_name FROM pg_stat_activity WHERE usename = 'shop'"
        seen.extend(raytx.other.execute(names))

    answer = site.attempt(work)
    assert statuses(answer) == [200]
    assert (answer["outcome"], raytx.prepared(), raytx.notes()) == ("prepared", [raytx.name], [])
    assert ("raytx:it's",) in seen
    assert site.commit() == ["a"]
    receipt = raytx.own.execute("SELECT store FROM own.raytx_receipts WHERE txn = %s", [raytx.name])
    assert receipt.fetchall() == [("st'ore",)]


@pytest.mark.parametrize("stack", BOTH)
def test_late_and_repeated_copies_change_nothing(site_of, stack):
    site = site_of(stack)
    names = iter("abcd")
    site.works = [lambda _: site.execute(note(next(names)))]
    raytx = site.raytx
    envelope = raytx.envelope(request("/jobs/0"), lock_timeout_ms=50)
    assert raytx.post(envelope)["outcome"] == "unclaimed"
    assert [raytx.claimed(envelope)["outcome"] for _ in range(2)] == ["prepared", "conflict"]
    raytx.finish("COMMIT")
    assert raytx.claimed(envelope)["outcome"] == "conflict"
    assert raytx.prepared() == []
    assert raytx.notes() == ["a"]


@pytest.mark.parametrize("stack", BOTH)
def test_a_message_that_is_no_signed_envelope_runs_nothing(site_of, stack):
    site = site_of(stack, bytes_max=1_000)
    site.works = [lambda _: site.execute(note("a"))]
    good = json.dumps(site.raytx.envelope(request("/jobs/0"))).encode()
    for method, body, headers, status in (
        ("POST", good, {}, 401),
        ("POST", good, signed(good, KEY + b"!"), 401),
        ("POST", good.replace(b"/0", b"/00"), signed(good), 401),
        ("PUT", good, signed(good), 405),
        ("POST", good + b" " * 1_000, signed(good + b" " * 1_000), 413),
        ("POST", b"{}", signed(b"{}"), 400),
    ):
        response = site.http.request(method, "/_raytx/v1", content=body, headers=headers)
        assert response.status_code == status
        assert response.headers["raytx-version"] == "1"
        assert "raytx-claim" not in response.headers
    assert site.http.post("/_raytx/v2", content=good, headers=signed(good)).status_code == 404
    assert site.raytx.prepared() == []
    assert site.take_notes() == []


def test_either_secret_works_during_a_rotation(url):
    new = b"another secret of 24 bytes"
    secrets = [f"whsec_{base64.b64encode(new).decode()}", SECRET]
    join = Join(flask.Flask("shop"), engine=new_engine(url, "psycopg"), secret=secrets)
    http = httpx2.Client(transport=httpx2.WSGITransport(join), base_url="http://shop")
    found = [http.post("/_raytx/v1", headers=signed(b"", key)) for key in (KEY, new, b"other")]
    assert [response.status_code for response in found] == [400, 400, 401]


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"secret": ""}, "`secret` must be"),
        ({"secret": None}, "`secret` must be"),
        ({"engine": None}, "either `engine`"),
        ({"alias": "east"}, "either `engine`"),
        ({"engine": None, "alias": "north"}, "not in Django's DATABASES"),
        ({"engine": "postgresql://"}, "must be a SQLAlchemy Engine"),
        (
            {"engine": sa.create_engine("mysql+pymysql://", module=MagicMock(paramstyle="format"))},
            "only PostgreSQL",
        ),
        ({"engine": []}, "either `engine`"),
        ({"engine": new_engine("postgresql://", "asyncpg")}, "needs an ASGI app"),
        ({"bytes_max": 0}, "`bytes_max` must be"),
        ({"whole_app": "false"}, "`whole_app` must be True or False, not 'false'"),
        ({"whole_app": 1}, "`whole_app` must be"),
        ({"app": "shop:app"}, "`app` must be"),
    ],
)
@pytest.mark.usefixtures("site_of")
def test_join_does_not_start_with_a_bad_argument(options, words):
    given = {"app": flask.Flask("shop"), "engine": new_engine("postgresql://", "psycopg")}
    with pytest.raises((TypeError, ValueError), match=words):
        Join(**{**given, "secret": SECRET, **options})


def test_join_as_a_middleware_of_fastapi_with_an_engine_that_is_made_later(site_of):
    site = site_of("fastapi psycopg")
    app = fastapi.FastAPI()
    state = {}
    app.add_middleware(Join, engine=lambda: state["engine"], secret=SECRET)
    app.post("/add")(lambda: site.execute(note("a")))
    with TestClient(app, root_path="/shop") as site.raytx.http:
        state["engine"] = site.engine
        site.raytx.prepare(request("/add"))
    assert site.raytx.notes() == []
    assert site.commit() == ["a"]


def test_later_requests_see_earlier_rows_and_responses(site_of):
    site = site_of("fastapi psycopg")

    @site.app.post("/notes/{name}")
    def add(name: str, parent: str | None = fastapi.Body(None, embed=True)) -> dict:
        site.execute(note(name, f"'{parent}'" if parent else "NULL"))
        return {"name": name, "next": f"{name} 2"}

    references = [
        {"response": 0, "field": ["next"], "segment": 1},
        {"response": 0, "field": ["name"], "json": ["parent"]},
    ]
    second = request("/notes/-", body=b'{"parent": null}', references=references)
    second["headers"] = [["content-type", "application/json"]]
    site.raytx.prepare(request("/notes/a"), second)
    assert site.commit() == ["a", "a 2"]
    answer = site.raytx.send(request("/notes/a"), request("/nowhere"), request("/notes/b"))
    assert answer["outcome"] == "rolled_back"
    assert statuses(answer) == [200, 404]
    references[0]["field"] = ["missing"]
    assert_refused(site, site.raytx.send(request("/notes/a"), second), "no such field")


@pytest.mark.parametrize("stack", STACKS)
def test_a_read_keeps_nothing_and_a_write_must_use_the_database(site_of, stack):
    site = site_of(stack)
    assert site.attempt(lambda _: site.execute(note("a")), prepare=None)["outcome"] == "rolled_back"
    assert_refused(site, site.attempt(lambda _: None), "POST /jobs/0 has succeeded without using")


@pytest.mark.parametrize("stack", STACKS)
def test_a_lock_timeout_is_a_conflict_even_if_the_app_hides_it(site_of, stack):
    def work(_):
        with suppress(Exception):
            site.execute(note("a"))

    site = site_of(stack)
    assert site.attempt(work)["outcome"] == "prepared"
    answer = site.attempt(work, lock_timeout_ms=20)
    assert answer["outcome"] == "conflict"
    assert answer["sqlstate"] == "55P03"
    assert site.plainly(lambda _: site.execute(note("b"))) == ["b"]


@pytest.mark.parametrize("stack", BOTH)
@pytest.mark.parametrize(
    ("field", "value", "sqlstate"),
    [("role", "postgres", "42501"), ("role", 'no"; body', "22023"), ("schema", "public", "42")],
)
def test_a_mistake_in_the_set_up_has_its_sqlstate(site_of, stack, field, value, sqlstate):
    raytx = site_of(stack).raytx
    (envelope := raytx.envelope())["prepare"][field] = value
    answer = raytx.claimed(envelope)
    assert answer["outcome"] == "error"
    assert answer["sqlstate"].startswith(sqlstate)
    raytx.prepare()


def test_a_lack_of_prepared_transactions_is_a_conflict(site_of):
    raytx = site_of("flask psycopg2").raytx
    assert [raytx.send()["outcome"] for _ in range(5)] == ["prepared"] * 4 + ["conflict"]


@pytest.mark.parametrize("stack", STACKS)
def test_a_stale_connection_is_replaced(site_of, stack):
    raytx = site_of(stack).raytx
    raytx.prepare()
    end = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = 'shop'"
    assert raytx.other.execute(end).fetchall()
    raytx.prepare()


@pytest.mark.parametrize("stack", BOTH)
def test_an_unreachable_database_is_an_error(site_of, stack):
    site = site_of(stack)
    with psycopg.connect(site.raytx.other.info.dsn, autocommit=True) as admin:
        admin.execute("ALTER ROLE shop NOLOGIN")
        answer = site.raytx.send()
        admin.execute("ALTER ROLE shop LOGIN")
    assert answer["outcome"] == "error"
    site.raytx.prepare()


@pytest.mark.parametrize("stack", STACKS)
@pytest.mark.usefixtures("closes_bodies")
def test_nothing_is_prepared_after_the_time_limit(site_of, stack):
    def work(_):
        site.execute(note("a"))
        with suppress(Exception):
            site.execute("SELECT pg_sleep(10)")

    site = site_of(stack, duration_ms_max=200)
    answer = site.attempt(work)
    assert answer["outcome"] == "error"
    assert site.raytx.prepared() == []
    assert "longer than 200 ms" in answer["message"]
    assert site.plainly(lambda _: site.execute(note("a"))) == ["a"]


@pytest.mark.parametrize("stack", STACKS)
def test_the_servers_log_stays_quiet(site_of, stack, server):
    site = site_of(stack)
    log = server.directory / "log"
    before = len(log.read_text())
    for end in (site.commit, site.abort):
        site.run(lambda _: site.execute(note("a")))
        end()
    site.attempt(lambda _: site.execute(note("a")), prepare=None)
    assert "WARNING" not in log.read_text()[before:]
    site.raytx.other.execute("ROLLBACK")
    assert "WARNING" in log.read_text()[before:]
