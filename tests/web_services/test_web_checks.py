"""`raytx doctor` and `raytx test` accept a correct web service, and name each kind of mistake."""

import base64
import json
import os
import re
import smtplib
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, closing
from pathlib import Path
from types import ModuleType
from uuid import uuid4

import pytest
from flask import Flask, request
from psycopg.conninfo import conninfo_to_dict
from pydantic import BaseModel
from sqlalchemy import create_engine, text
from typer.testing import CliRunner
from werkzeug.serving import make_server

from databases.banks import new_database, sql
from manual import EXAMPLES, block_with
from providers.loyalty import BUNDLED_NODE
from raytx import Abort, App, Flow, Tx, Web, WebService, connect
from raytx.actors.runtime.databases.lanes.lane import Shared
from raytx.actors.runtime.databases.postgres.connection import RECEIPTS_TABLE
from raytx.actors.runtime.databases.web.envelope import WebRequest
from raytx.actors.runtime.databases.web.probe import Probe
from raytx.cli.main import cli
from raytx.testing import Rule, check_app
from raytx.testing.contract.databases import web_conformance
from raytx.testing.contract.databases.web_harness import web_harnesses
from raytx.testing.postgres_server import PostgresServer
from raytx_web import Join, participant, receipts
from raytx_web.envelope import Secrets

SECRET, OTHER = (f"whsec_{base64.b64encode(byte * 32).decode()}" for byte in (b"s", b"o"))
NOTES = "CREATE TABLE notes (id serial, text text)"
INSERT = "INSERT INTO notes (text) VALUES ('escaped')"


class Note(BaseModel):
    text: str


class Notes(WebService):
    name = "notes"

    def transact_add(self, web: Web, note: Note) -> int:
        add = web.build_request("POST", "/notes", json=dict(note))
        number = web.earlier(0, "id")
        reply = web.build_request("POST", ["notes", number, "replies"], json={"note": number})
        return web.send_all([add, reply])[0].json()["id"]


async def add(tx: Tx, note: Note) -> int:
    number = await tx.step("notes.add", note)
    if note.text == "abort":
        raise Abort("ABORTED")
    return number


def flask_app(engine, *, escapes=False):
    def insert(note):
        with engine.begin() as db:
            add = text("INSERT INTO notes (text) VALUES (:note) RETURNING id")
            return {"id": db.scalar(add, {"note": note})}

    def add_note():
        if escapes:
            # The middleware cannot see a connection that comes straight from the driver.
            sql(engine.url.render_as_string().replace("+psycopg", ""), INSERT)
        return insert(request.json["text"])

    app = Flask(__name__)
    app.post("/notes")(add_note)
    app.post("/notes/<int:note>/replies", endpoint="reply")(lambda note: insert(f"to {note}"))
    app.post("/items/<sku>/take", endpoint="take")(lambda sku: insert(f"took {sku}"))
    return app


class Site:
    """A database whose roles are set up as the manual says, and an app that can be served on it."""

    def __init__(self, server, stack, monkeypatch):
        self.server = server
        self._stack = stack
        self._monkeypatch = monkeypatch
        self.role = f"raytx_{uuid4().hex}"
        self.login = f"app_{uuid4().hex}"
        self.url = new_database(server, f"CREATE ROLE {self.login} LOGIN")
        sql(self.url, f"{NOTES}; ALTER TABLE notes OWNER TO {self.login}")
        grants = block_with("GRANT raytx_stock").replace("raytx_stock", self.role)
        sql(self.url, grants.replace("stock_app", self.login))
        self.set(URL=self.url_of(self.role), SECRET=SECRET, BASE_URL="http://127.0.0.1:1")
        example = Note(text="hello")
        flow = Flow(name="add", input=Note, run=add, services=[Notes()], example=lambda _: example)
        self.app = App(flow.services, [flow])
        monkeypatch.setitem(sys.modules, "notes_app", module := ModuleType("notes_app"))
        module.app = self.app

    def url_of(self, role):
        return self.url.replace("postgres@", f"{role}@")

    def set(self, service="NOTES", **variables):
        for name, value in variables.items():
            self._monkeypatch.setenv(f"RAYTX_{service}_{name}", value)

    def serve(self, *, joins=True, secret=SECRET, before=lambda: None, **options):
        engine = create_engine(self.url_of(self.login).replace("://", "+psycopg://"))
        self._stack.callback(engine.dispose)
        app = flask_app(engine, **options)
        app.before_request(before)
        if joins:
            app = self._stack.enter_context(closing(Join(app, engine=engine, secret=secret)))
        http = make_server("127.0.0.1", 0, app, threaded=True)
        threading.Thread(target=http.serve_forever, args=[0.01]).start()
        self._stack.callback(http.shutdown)
        self.set(BASE_URL=f"http://127.0.0.1:{http.port}")

    def serve_express(self):
        login = conninfo_to_dict(self.url_of(self.login))
        own = {"PGHOST": login["host"], "PGUSER": login["user"], "PGDATABASE": login["dbname"]}
        own |= {"RAYTX_SECRET": SECRET}
        command = [BUNDLED_NODE, Path(__file__).with_name("express_app.mjs")]
        node = subprocess.Popen(command, env=os.environ | own, stdout=subprocess.PIPE, text=True)
        self._stack.enter_context(node)
        self._stack.callback(node.kill)
        self.set(BASE_URL=f"http://127.0.0.1:{int(node.stdout.readline())}")

    def report(self):
        """The service's part of `raytx test`."""
        with web_harnesses(self.app.services) as harnesses:
            return check_app(self.app, databases=harnesses, flows=[], examples=1)[0]

    def notes(self):
        assert sql(self.url, "SELECT count(*) FROM pg_prepared_xacts") == 0
        return sql(self.url, "SELECT array_agg(text ORDER BY id) FROM notes") or []


@pytest.fixture(scope="module")
def own_server(postgres_installed):
    """No other test commits here, which would look like a write that has escaped."""
    with PostgresServer(max_prepared_transactions="8", fsync="off", autovacuum="off") as started:
        yield started


@pytest.fixture
def site(own_server, monkeypatch):
    monkeypatch.setattr(web_conformance, "ESCAPE_S_MAX", 0.1)
    with ExitStack() as stack:
        yield Site(own_server, stack, monkeypatch)


def doctor(tmp_path):
    words = ["doctor", "--no-ray", "--json", "--data", str(tmp_path), "--app", "notes_app:app"]
    checks = json.loads(CliRunner().invoke(cli, words).stdout)["checks"]
    return [(one["found"], one["do"]) for one in checks if one["check"] == "web service notes"]


def run_test(target="notes_app:app", *options):
    return CliRunner().invoke(cli, ["test", target, *options])


FINE = [("its middleware is set up", "")]


def test_the_middlewares_warnings_reach_doctor_and_the_test(site, tmp_path, monkeypatch):
    monkeypatch.setattr("raytx_web.database.gevent_warning", lambda _: "it blocks: patch it")
    site.serve()
    assert doctor(tmp_path) == [*FINE, ("it blocks: patch it", "")]
    assert "it blocks: patch it" in site.report().notes


@pytest.mark.parametrize(
    ("options", "found"),
    [
        (None, "cannot connect"),
        ({"joins": False}, "has no middleware, and answers 404"),
        ({"secret": OTHER}, "another secret"),
        ({}, "is set up"),
    ],
)
def test_doctor_names_a_mistake_in_the_app(site, tmp_path, options, found):
    if options is not None:
        site.serve(**options)
    ((said, _),) = doctor(tmp_path)
    assert found in said
    assert sql(site.url, "SELECT to_regclass('raytx_receipts')") is None


def test_doctor_names_every_missing_variable_at_once(site, tmp_path, monkeypatch):
    variables = [f"RAYTX_NOTES_{name}" for name in ("URL", "BASE_URL", "SECRET")]
    for variable in variables:
        monkeypatch.delenv(variable)
    assert [re.search(r"RAYTX_\w+", found)[0] for found, _ in doctor(tmp_path)] == variables


def test_doctor_notices_another_database(site, tmp_path):
    site.serve()
    site.set(URL=new_database(site.server, "SELECT"))
    assert [found for found, _ in doctor(tmp_path)] == ["the app uses another database than raytx"]


@pytest.mark.parametrize("has_started", [False, True])
def test_the_sql_that_doctor_prints_repairs_missing_grants(site, tmp_path, has_started):
    site.serve()
    if has_started:
        sql(site.url_of(site.role), RECEIPTS_TABLE)
        sql(site.url, f"REVOKE ALL ON raytx_receipts FROM {site.role}")
    sql(site.url, f"REVOKE {site.role} FROM {site.login}")
    sql(site.url, f"REVOKE CREATE ON SCHEMA public FROM PUBLIC, {site.role}")
    findings = doctor(tmp_path)
    assert len(findings) == 2
    for _, remedy in findings:
        sql(site.url, remedy.removeprefix("run "))
    assert doctor(tmp_path) == FINE
    assert site.notes() == []


def test_doctor_notices_a_member_that_may_not_assume_the_role(site, tmp_path):
    if int(sql(site.url, "SHOW server_version_num")) < 160_000:
        pytest.skip("needs PostgreSQL 16; see .ci/other-versions")
    site.serve()
    sql(site.url, f"REVOKE SET OPTION FOR {site.role} FROM {site.login}")
    ((_, remedy),) = doctor(tmp_path)
    sql(site.url, remedy.removeprefix("run "))
    assert doctor(tmp_path) == FINE


def test_doctor_notices_a_server_without_prepared_transactions(
    postgres_installed, tmp_path, monkeypatch
):
    with PostgresServer(fsync="off") as server, ExitStack() as stack:
        Site(server, stack, monkeypatch).serve()
        ((_, remedy),) = doctor(tmp_path)
        server.sql(re.search("ALTER.*;", remedy)[0])
        server.stop()
        server.start()
        assert doctor(tmp_path) == FINE


def test_a_correct_service_passes_and_keeps_no_row(site):
    site.serve()
    report = site.report()
    assert (report.ok, report.checks[Rule.CONFORMS]) == (True, 9), report
    assert site.notes() == []
    assert sql(site.url, "SELECT count(*) FROM raytx_receipts") == 0
    assert "write_in_get" not in str(site.report())


def test_the_guides_flow_passes(site, monkeypatch):
    site.serve()
    address = os.environ["RAYTX_NOTES_BASE_URL"]
    site.set("STOCK", URL=site.url_of(site.role), SECRET=SECRET, BASE_URL=address)
    monkeypatch.setitem(sys.modules, "web_stock", module := ModuleType("web_stock"))
    exec(EXAMPLES["web_stock"], vars(module))
    ended = run_test("web_stock:reserve", "--strict")
    assert ended.exit_code == 0, ended.output
    assert "accepted no request" not in ended.output


def test_a_test_without_an_instance_says_what_is_missing(site):
    site.serve(joins=False)
    ended = run_test()
    assert ended.exit_code == 2
    assert "wrap the app in raytx_web.Join" in ended.output


def test_effects_are_printed_before_anything_is_repeated(site, tmp_path):
    def cancel():
        if request.path == "/notes":
            invoice = tmp_path / f"{len(sent)}.pdf"
            invoice.unlink(missing_ok=True)
            with smtplib.SMTP(local_hostname="shop") as mail:
                mail.sock = queue
                mail.send("QUIT")
                mail.sock = None
            queue.sendall(b"job")
            sent.append(invoice)

    def tell(text):
        told.append((len(sent), text))

    sent = []
    told = []
    for number in range(3):
        (tmp_path / f"{number}.pdf").touch()
    with (
        socket.create_server(("127.0.0.1", 0)) as broker,
        socket.create_connection(address := broker.getsockname()) as queue,
    ):
        site.serve(before=cancel)
        with web_harnesses(site.app.services, tell=tell) as harnesses:
            report = check_app(site.app, databases=harnesses, flows=[], examples=2)[0]
        printed = run_test()
    ((count, text),) = told
    assert count == 1
    assert len(sent) > 10
    assert report.ok is True
    assert "cannot see" in text
    for effect in (
        f"deletes the file {tmp_path}/0.pdf, through pathlib.unlink (test_web_checks.py, line",
        "sends an email to {}:{}, through smtplib.send (".format(*address),
        "sends to {}:{} (".format(*address),
    ):
        assert f"\n  POST /notes {effect}" in text
        assert sum(effect in note for note in report.notes) == 1
    assert "POST /notes sends an email" in printed.stderr


def test_a_write_that_survives_the_rollback_is_reported(site):
    site.serve(escapes=True)
    (finding,) = site.report().findings
    assert finding.rule == Rule.CONFINED
    assert finding.operation == "add"
    assert finding.told.startswith("POST /notes or POST /notes/")


@pytest.mark.parametrize("escapes", [False, True])
def test_the_later_calls_of_an_open_transaction_are_checked_too(site, tmp_path, escapes):
    class OpenNotes(Notes):
        stays_open = True
        connections_max = 2

        def transact_add(self, web: Web, note: Note) -> int:
            web.post("/items/a/take")
            return super().transact_add(web, note)

    site.serve(escapes=escapes)
    flow = Flow(
        name="add", input=Note, run=add, services=[OpenNotes()], example=lambda _: {"text": "a"}
    )
    site.app = sys.modules["notes_app"].app = App(flow.services, [flow])
    assert doctor(tmp_path) == FINE
    assert [finding.rule for finding in site.report().findings] == [Rule.CONFINED] * escapes


@pytest.mark.parametrize("attribute", ["base_url", "url"])
def test_two_addresses_stop_a_test_and_make_a_deployment_warn(site, monkeypatch, attribute):
    others = {"base_url": "http://127.0.0.1:2", "url": "postgresql://127.0.0.1:2/live"}
    other = others[attribute]
    monkeypatch.setattr(Notes, attribute, other)
    words = f"RAYTX_NOTES_{attribute.upper()} is ignored"
    ended = run_test()
    assert ended.exit_code == 2
    assert words in " ".join(ended.output.split())
    (warning,) = Shared(Notes(), "store", {}).warnings
    assert words in warning


@pytest.mark.parametrize(("suffix", "count"), [("/shop", 0), ("0", 1)])
def test_a_class_may_add_a_path_to_its_variable(site, monkeypatch, suffix, count):
    monkeypatch.setattr(Notes, "base_url", os.environ["RAYTX_NOTES_BASE_URL"] + suffix)
    assert len(Shared(Notes(), "store", {}).warnings) == count


def test_a_test_may_pass_its_own_addresses(site):
    service = Notes("postgresql://127.0.0.1:2/test", base_url="http://127.0.0.1:2")
    assert not Shared(service, "store", {}).warnings


def is_always_claimed(envelope, connection, begin=participant._begin):
    return begin(envelope, connection) or True


def without_receipt(prepare, insertion=receipts.insertion):
    return insertion(prepare).replace(prepare.receipt[1].join("''"), f"'{uuid4()}'")


@pytest.mark.parametrize(
    ("case", "fault"),
    [
        ("a wrong signature", (Secrets, "have_signed", lambda *_: True)),
        ("a late copy", (participant, "_begin", is_always_claimed)),
        ("a taken receipt", (receipts, "insertion", without_receipt)),
        ("a failing request", (participant.Response, "is_success", True)),
    ],
)
def test_a_faulty_middleware_is_reported(site, monkeypatch, case, fault):
    monkeypatch.setattr(*fault)
    site.serve()
    assert case in [finding.operation for finding in site.report().findings]
    assert site.notes() == []


def test_the_participant_for_node_conforms_and_takes_part_in_flows(site, tmp_path):
    if "NODE_PATH" not in os.environ:
        pytest.skip("needs npm's packages pg and express on NODE_PATH")
    site.serve_express()
    report = site.report()
    assert (report.ok, report.checks[Rule.CONFORMS]) == (True, 9), report
    with connect(tmp_path, app=site.app, in_process=True) as client:
        _, kept = (client.submit("add", {"text": t}).applied().answer() for t in ("abort", "keep"))
    assert site.notes() == ["keep", f"to {kept.value} and {kept.value}"]


def test_an_app_on_node_cannot_end_the_flows_transaction(site):
    def outcome_of(*statements):
        headers = [("content-type", "application/json")]
        sent = WebRequest("POST", "/statements", headers, json.dumps(statements).encode())
        return probe.send(probe.envelope([sent])).outcome, probe.roll_back(), site.notes()

    if "NODE_PATH" not in os.environ:
        pytest.skip("needs npm's packages pg and express on NODE_PATH")
    site.serve_express()
    sql(site.url_of(site.role), RECEIPTS_TABLE)
    with closing(Probe(Notes())) as probe:
        for ending in ("SELECT 1; COMMIT", "/* done */ COMMIT", "-- undo\nROLLBACK"):
            assert outcome_of(INSERT, ending, INSERT) == ("refused", 0, [])
        assert outcome_of("BEGIN", INSERT) == ("refused", 0, [])
        assert outcome_of("SAVEPOINT a", "ROLLBACK TO a", INSERT) == ("prepared", 1, [])
