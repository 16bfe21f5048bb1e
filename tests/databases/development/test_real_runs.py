"""`raytx test` and `given` run an app's SQL in the simulator, and check its amounts."""

import asyncio
import shlex
import socket
import sys
import threading
from datetime import timedelta
from types import ModuleType

import psycopg
import pytest
import sqlalchemy as sa
from django.db import connection as django_connection
from pydantic import BaseModel
from sqlalchemy.orm import Session

from databases.banks import sql
from django_setup import set_up_django
from needs import on_postgres
from raytx import (
    Abort,
    App,
    Call,
    DatabaseService,
    DefiniteError,
    DjangoService,
    Event,
    Flow,
    Refused,
    Service,
    ServiceAudit,
    SqlService,
    Tx,
)
from raytx.actors import shop
from raytx.cli.testing import _heading
from raytx.lending.silence import watcher
from raytx.lending.watched_threads import WATCHED
from raytx.storage.postgres.url import find_url
from raytx.testing import FinalState, given, load_project, provider_books, run_all
from raytx.testing.contract import flows
from raytx.testing.run_all import CheckPlan
from raytx.testing.run_report import last_line, to_json
from raytx.testing.simulation.databases import lane_threads
from raytx.testing.simulation.databases.kept_databases import kept
from raytx.testing.simulation.sweeps.fault_order import CONNECTIONS, PROVIDERS

SCHEMA = """
CREATE TABLE boats (id int PRIMARY KEY, free int NOT NULL);
CREATE TABLE hires (id serial PRIMARY KEY, boat int, cents int,
    FOREIGN KEY (boat) REFERENCES boats (id));
CREATE TABLE names (name varchar(9) PRIMARY KEY);
INSERT INTO boats VALUES (0, 3);"""
FREE = sa.text("SELECT free FROM boats")
returned = Event("returned", bool)


class Hire(BaseModel):
    cents: int


class Deposits(Service):
    name = "deposits"
    call_ms_max = 1_000

    async def prepare_take(self, call: Call, cents: int) -> None:
        await asyncio.sleep(0)
        provider_books().hold(call.reference, call.idempotency_key, amount=cents)

    async def commit_take(self, call: Call, cents: int, result: None) -> None:
        provider_books().capture(call.reference, call.idempotency_key)

    async def rollback_take(self, call: Call, cents: int, result: None) -> None:
        provider_books().release(call.reference, call.idempotency_key)


class Harbour(DatabaseService):
    name = "harbour"
    transaction_isolation = "READ COMMITTED"
    commits_last = False

    def prepare_reserve(self, db: Session, hire: Hire) -> Refused | None:
        taken = db.execute(sa.text("UPDATE boats SET free = free - 1 WHERE free > 0"))
        return None if taken.rowcount else Refused("NO_BOAT")

    def rollback_reserve(self, db: Session, hire: Hire, result: None) -> None:
        db.execute(sa.text("UPDATE boats SET free = free + 1"))

    def transact_book(self, db: Session, hire: Hire) -> None:
        db.execute(sa.text("INSERT INTO hires (boat, cents) VALUES (0, :cents)"), hire.model_dump())

    def audit(self, db: Session, rows, *, purged=False) -> ServiceAudit:
        free = db.scalar(FREE)
        hired = db.scalar(sa.text("SELECT count(*) FROM hires"))
        is_right = free >= 0 and free + hired == 3
        return ServiceAudit({"free": free}, [] if is_right else [f"{free} + {hired} boats"])


def deposits_are_booked(ended: FinalState) -> None:
    booked = ended.database("harbour").scalar(sa.text("SELECT coalesce(sum(cents), 0) FROM hires"))
    assert ended.captured("deposits") == booked


def app_of(harbour=Harbour, deposits=Deposits, invariants=(deposits_are_booked,)):
    services = [harbour(pytest.fail), deposits()]

    @Flow.define(services=services, events=[returned], example=lambda n: Hire(cents=10 + n))
    async def hire(tx: Tx, order: Hire) -> None:
        await tx.step("harbour.reserve", order)
        await tx.step("deposits.take", order.cents)
        if not await tx.wait(returned, timeout=timedelta(days=1)):
            raise Abort("LOST_AT_SEA")
        await tx.step("harbour.book", order)

    return App(flows=[hire], invariants=invariants)


@pytest.fixture(scope="module")
def plain_role(server):
    server.sql("CREATE ROLE boatman LOGIN CREATEDB")
    return server.url.replace("postgres@", "boatman@")


@pytest.fixture(
    params=[on_postgres("plain_role"), pytest.param("mysql", marks=pytest.mark.needs_mysql)]
)
def servers(request, tmp_path):
    """The arguments of `given`."""
    (tmp_path / "harbour.sql").write_text(SCHEMA)
    found = request.getfixturevalue(request.param)
    url = {"mysql": found.url} if request.param == "mysql" else {"postgres": found}
    yield {"schema": tmp_path, **url}
    kept().close()


only_on_postgres = pytest.mark.parametrize("servers", [on_postgres("plain_role")], indirect=True)


@pytest.fixture
def raytx_test(servers, monkeypatch):
    monkeypatch.setattr(flows, "HASH_SEEDS", ())
    monkeypatch.setattr("tempfile.tempdir", str(servers["schema"]))
    chunks = run_all._chunks

    def first_round(plan, results):
        """End the test after a fixed amount of work, however busy the machine is."""
        for chunk in chunks(plan, results):
            yield chunk
            if not any(sampled.first_round for sampled in results.sampled.values()):
                return

    monkeypatch.setattr(run_all, "_chunks", first_round)

    def run(app, **options):
        monkeypatch.setitem(sys.modules, "boats_app", module := ModuleType("boats_app"))
        module.app = app
        postgres = find_url(servers["postgres"]) if "postgres" in servers else None
        options = {"parts": ("sweep",), **servers, "postgres": postgres, **options}
        plan = CheckPlan("boats_app:app", **options)
        results = run_all.run_all(plan)
        return to_json(plan, results) | {"last_line": last_line(plan, results)}

    return run


def test_a_correct_app_passes_every_kind_of_fault(raytx_test):
    told = raytx_test(app_of(), seconds=3_600)
    assert (told["violations"], told["notes"], told["amounts_checked"]) == ([], [], True)
    assert told["last_line"] == "passed, with every kind of fault at every service"
    assert told["tracebacks"] == []
    kinds = {"single crashes", "messages", CONNECTIONS, PROVIDERS, "several orders", "redrives"}
    assert kinds <= told["sweeps"]["hire"]["trials"].keys()


class Deciding(Harbour):
    commits_last = True


def test_a_decider_passes_without_prepared_transactions(raytx_test, servers, postgres):
    server = {} if "mysql" in servers else {"postgres": find_url(postgres.url)}
    told = raytx_test(app_of(Deciding), seconds=3_600, **server)
    assert told["last_line"] == "passed, with every kind of fault at every service"


@only_on_postgres
def test_the_contract_check_of_direct_steps_uses_no_prepared_transaction(raytx_test, postgres):
    class Direct(DatabaseService):
        name = "harbour"
        prepare_reserve = Harbour.prepare_reserve
        rollback_reserve = Harbour.rollback_reserve

    @Flow.define(services=[Direct()], example=lambda n: Hire(cents=n))
    async def hire(tx: Tx, order: Hire) -> None:
        await tx.step("harbour.reserve", order)

    log = postgres.directory / "log"
    known = log.stat().st_size
    told = raytx_test(App(flows=[hire]), parts=("contract",), postgres=find_url(postgres.url))
    assert told["ok"]
    assert b"PREPARE" not in log.read_bytes()[known:]


def test_only_flows_that_get_schedules_have_them_announced(monkeypatch, tmp_path):
    def heading(app):
        monkeypatch.setitem(sys.modules, "boats_app", module := ModuleType("boats_app"))
        module.app = app
        return _heading(CheckPlan("boats_app:app", schema=tmp_path))

    assert "schedules" not in heading(app_of())
    assert "2,000 schedules" in heading(shop.app)


@only_on_postgres
def test_the_first_faults_need_no_time_limit(raytx_test):
    told = raytx_test(app_of())
    kinds = told["sweeps"]["hire"]["trials"].keys()
    assert {"several orders", "redrives", CONNECTIONS, PROVIDERS} < kinds
    assert "crashes at stages and wakes" in kinds
    assert "gets no schedules from the simulator" in told["notes"][0]
    assert "add --seconds 60" in told["notes"][0]
    assert told["last_line"].startswith("passed, but not with every kind of fault")
    assert not told["tried_every_fault"]


class Unaudited(Harbour):
    audit = DatabaseService.audit


@only_on_postgres
def test_a_strict_pipeline_without_checks_gets_the_first_round(raytx_test):
    told = raytx_test(app_of(Unaudited, invariants=()), parts=("contract", "sweep"), strict=True)
    assert (told["ok"], told["tried_every_fault"], told["amounts_checked"]) == (True, True, False)


class WithoutUndo(Harbour):
    rollback_reserve = None


class Unlocked(Harbour):
    def prepare_reserve(self, db: Session, hire: Hire) -> Refused | None:
        if db.scalar(FREE) <= 0:
            return Refused("NO_BOAT")
        db.execute(sa.text("UPDATE boats SET free = free - 1"))
        return None


class Rounding(Harbour):
    def transact_book(self, db: Session, hire: Hire) -> None:
        super().transact_book(db, Hire(cents=min(hire.cents, 21)))


class WithoutVoid(Deposits):
    async def rollback_take(self, call: Call, cents: int, result: None) -> None: ...


@pytest.mark.parametrize(
    ("services", "cause", "run"),
    [
        ([WithoutUndo], "audit: the audit of harbour finds: 2 + 0 boats", "cancelled at step"),
        ([Unlocked], "the audit of harbour finds: -1 + 4 boats", "examples 0 to 3 at once"),
        ([Rounding], "the invariant deposits_are_booked fails", "example 12"),
        ([Harbour, WithoutVoid], "rollback_take: the provider's books", "cancelled at step"),
    ],
)
def test_a_mistake_is_named_with_its_line_and_shortest_run(raytx_test, services, cause, run):
    (found,) = raytx_test(app_of(*services))["violations"]
    first, how, *_, replay = found.splitlines()
    assert "test_real_runs.py, line " in first
    assert cause in first
    assert run in how
    words = shlex.split(replay)
    flow, number = words[words.index("--sweep-run") + 1].split(":")
    (again,) = raytx_test(app_of(*services), sweep_run=(flow, int(number)))["violations"]
    assert again.splitlines()[:2] == [first, how]


@only_on_postgres
@pytest.mark.parametrize("query", ["SELECT 0", "SELECT 1 / 0"])
def test_an_audit_that_rejects_the_initial_rows_gives_only_a_note(raytx_test, query):
    class Strict(Harbour):
        def audit(self, db: Session, rows, *, purged=False) -> ServiceAudit:
            return ServiceAudit({}, [] if db.scalar(sa.text(query)) else ["no harbour master"])

    told = raytx_test(app_of(Strict, invariants=()), strict=True)
    assert (told["ok"], told["amounts_checked"]) == (True, False)
    assert "this audit is not used" in told["notes"][0]


def test_an_audit_reaches_nothing_but_its_scratch_database(raytx_test):
    with socket.create_server(("127.0.0.1", 0)) as provider:

        class Reconciling(Harbour):
            def audit(self, db: Session, rows, *, purged=False) -> ServiceAudit:
                socket.create_connection(provider.getsockname()).close()
                return ServiceAudit({}, [])

        told = raytx_test(app_of(Reconciling, invariants=()), sweep_run=("hire", 1), strict=True)
        provider.setblocking(False)
        with pytest.raises(BlockingIOError):
            provider.accept()
    assert (told["ok"], told["amounts_checked"]) == (True, False)
    assert "this audit is not used" in told["notes"][0]


@only_on_postgres
def test_a_redrive_that_would_park_gives_a_note(raytx_test):
    class Naming(Harbour):
        def prepare_reserve(self, db: Session, hire: Hire) -> Refused | None:
            db.execute(sa.text("INSERT INTO names VALUES (:cents)"), hire.model_dump())
            return super().prepare_reserve(db, hire)

    told = raytx_test(app_of(Naming), strict=True)
    assert told["ok"]
    assert told["tracebacks"] == []
    assert any("a redrive" in note and "names_pkey" in note for note in told["notes"])


@only_on_postgres
def test_a_handler_may_wait_for_a_lock_in_python(raytx_test, monkeypatch):
    monkeypatch.setattr(lane_threads, "_STALL_S", lane_threads._KNOWN_STALL_S)
    lock = threading.Lock()

    class Locking(Harbour):
        def prepare_reserve(self, db: Session, hire: Hire) -> Refused | None:
            with lock:
                return super().prepare_reserve(db, hire)

    assert raytx_test(app_of(Locking), sweep_run=("hire", 1))["ok"]


def test_no_inquiry_is_made_about_a_lane(servers):
    watched = []

    class Watched(Harbour):
        def transact_book(self, db: Session, hire: Hire) -> None:
            activity = WATCHED.get().link.activity
            watched.append(any(one.is_of(activity) for one in watcher._watcher._watches.copy()))
            super().transact_book(db, hire)

    scenario(servers, app_of(Watched)).signalled(returned, True).expect("COMMITTED")
    assert watched == [False]


def scenario(servers, app):
    return given(app, **servers).submitted("hire", Hire(cents=7), key="ann")


def test_scenarios_begin_with_the_same_rows_and_stay_readable(servers):
    hire = scenario(servers, app_of())
    paid = hire.signalled(returned, True).crash("harbour", "on receiving", what="commands", nth=2)
    first = paid.expect("COMMITTED", reserve="COMMITTED", book="COMMITTED")
    late = hire.expect("ABORTED", "E_WAIT_TIMEOUT", reserve="ROLLED_BACK", book="")
    assert late.totals("harbour") == {"free": 3}
    assert late.captured("deposits") == 0
    again = paid.run()
    for ended in (first, again):
        rows = ended.database("harbour", sa.Connection).execute(sa.text("SELECT * FROM hires"))
        assert rows.all() == [(1, 0, 7)]
    assert late.database("harbour").scalar(FREE) == 3
    hire.refused_at("reserve", "STORM").expect("ABORTED", "STORM", reserve="REFUSED")


@only_on_postgres
def test_a_scenario_checks_the_audits_and_invariants(servers):
    with pytest.raises(AssertionError, match="the audit of harbour finds"):
        scenario(servers, app_of(WithoutUndo)).run()
    hire = given(app_of(Rounding), **servers).submitted("hire", Hire(cents=30))
    with pytest.raises(AssertionError, match=r"captured\('deposits'\) = 30; booked = 21"):
        hire.signalled(returned, True).run()


_WITH_TRIGGERS = {
    "postgres": """
ALTER TABLE hires ADD twice int GENERATED ALWAYS AS (cents * 2) STORED, ADD note bytea, ADD t jsonb;
INSERT INTO hires (boat, cents, note, t) VALUES (0, 0, '\\xff27', '{"it''s": "100%"}');
ALTER TABLE boats ADD last int REFERENCES hires DEFERRABLE INITIALLY DEFERRED;
UPDATE boats SET free = 2, last = 1;
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO names VALUES (NEW.id); RETURN NEW; END';
CREATE TRIGGER noted AFTER INSERT ON hires FOR EACH ROW EXECUTE FUNCTION note();
ALTER TABLE names ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY adding ON names FOR INSERT WITH CHECK (true);
CREATE POLICY reading ON names FOR SELECT USING (true);""",
    "mysql": """
ALTER TABLE hires ADD twice int AS (cents * 2) STORED, ADD note blob, ADD t json;
INSERT INTO hires (boat, cents, note, t) VALUES (0, 0, X'ff27', '{"it''s": "100%"}');
UPDATE boats SET free = 2;
CREATE TRIGGER noted AFTER INSERT ON hires FOR EACH ROW INSERT INTO names VALUES (NEW.id);""",
}


def test_the_rows_are_put_back_without_firing_triggers(servers):
    dialect = "mysql" if "mysql" in servers else "postgres"
    (servers["schema"] / "harbour.sql").write_text(SCHEMA + _WITH_TRIGGERS[dialect])
    paid = scenario(servers, app_of()).signalled(returned, True)
    for _ in range(2):
        db = paid.expect("COMMITTED").database("harbour")
        assert db.scalars(sa.text("SELECT name FROM names")).all() == ["2"]
        note, text = db.execute(sa.text("SELECT note, t FROM hires WHERE id = 1")).one()
        assert note == b"\xff'"
        assert "100%" in str(text)


@only_on_postgres
def test_an_invariant_reads_the_scratch_database_through_django_but_no_other(servers, server):
    class DjangoHarbour(DjangoService):
        name = "harbour"
        transaction_isolation = "READ COMMITTED"
        commits_last = False

        def transact_book(self, db: psycopg.Connection, hire: Hire) -> None:
            db.execute("UPDATE boats SET free = 0")

    def has_boats(_ended: FinalState) -> None:
        with django_connection.cursor() as cursor:
            cursor.execute("SELECT free FROM boats")
            (free,) = cursor.fetchone()
        assert free > 0

    @Flow.define(services=[DjangoHarbour()])
    async def hire(tx: Tx, order: Hire) -> None:
        await tx.step("harbour.book", order)

    set_up_django()
    with pytest.raises(AssertionError, match=r"has_boats fails.*free = 0"):
        scenario(servers, App(flows=[hire], invariants=[has_boats])).run()
    elsewhere = App(flows=[hire], invariants=[lambda _: sql(server.url, "SELECT 1")])
    with pytest.raises(AssertionError, match="opens a connection of its own"):
        scenario(servers, elsewhere).run()


@only_on_postgres
def test_a_flow_may_also_have_a_sql_service(servers, raytx_test):
    class Logbook(SqlService):
        name = "logbook"

        def perform_write(self, db: psycopg.Connection, hire: Hire) -> None:
            db.execute("INSERT INTO pages VALUES (1)")

    @Flow.define(services=[Unlocked(), Logbook()], example=lambda n: Hire(cents=n))
    async def hire(tx: Tx, order: Hire) -> None:
        await tx.step("harbour.reserve", order)
        await tx.step("harbour.book", order)
        tx.after_commit("logbook.write", order)

    (servers["schema"] / "raytx.sql").write_text("CREATE TABLE pages (number int)")
    told = raytx_test(App(flows=[hire]), parts=("contract", "sweep"))
    assert "this read takes no lock" in told["warnings"][0]
    allowing = App(flows=[hire], allow=["harbour.unlocked_read"])
    told = raytx_test(allowing, parts=("contract", "sweep"))
    assert "-1 + 4 boats" in told["violations"][0]


@pytest.mark.usefixtures("postgres_installed")
@pytest.mark.parametrize(
    "setting", ['schema = "schema.sql"', 'migrate = "python migrate.py"'], ids=["schema", "migrate"]
)
def test_a_scenario_takes_its_tables_from_the_project(tmp_path, monkeypatch, request, setting):
    monkeypatch.setattr(sys, "path", [*sys.path])
    request.addfinalizer(kept().close)
    (tmp_path / "pyproject.toml").write_text(f'[tool.raytx]\napp = "boats:app"\n{setting}')
    (tmp_path / "schema.sql").write_text(SCHEMA)
    (tmp_path / "migrate.py").write_text(
        "import os, psycopg\n"
        "with psycopg.connect(os.environ['RAYTX_HARBOUR_URL']) as db:\n"
        "    db.execute(open('schema.sql').read())"
    )
    app = app_of(lambda _url: Harbour())
    paid = scenario({"schema": load_project(tmp_path)}, app).signalled(returned, True)
    assert paid.expect("COMMITTED").totals("harbour") == {"free": 2}


def test_a_server_needs_a_schema():
    with pytest.raises(DefiniteError, match="schema: name the SQL"):
        given(app_of(), postgres="postgresql:///postgres")
