"""`raytx test` runs SQL steps on scratch databases, and finds what would fail in production."""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import ModuleType

import pytest
from sqlalchemy import QueuePool, text
from sqlalchemy.orm import Session

from databases.banks import SCHEMA, Bank, Cards, Points, Script, new_database, sql, transfer
from databases.stacks import DRIVERS, new_engine
from raytx import App, DatabaseService, DefiniteError, Flow, Refused, StepError
from raytx.storage.postgres.url import find_url
from raytx.testing.contract import flows
from raytx.testing.contract.check import check_app
from raytx.testing.contract.databases.database_harness import database_harnesses
from raytx.testing.contract.report import Rule
from raytx.testing.databases.scratch_database import filled_database
from raytx.testing.run_all import CheckPlan, run_all
from raytx.wire.reasons import CURES

NEW_ID = "INSERT INTO entries DEFAULT VALUES RETURNING id"


@pytest.fixture
def check(server, tmp_path, monkeypatch):
    monkeypatch.setattr(flows, "HASH_SEEDS", ())
    for name in ("east", "west"):
        (tmp_path / f"{name}.sql").write_text(SCHEMA)

    def run(statement, **options):
        async def order(tx, _):
            await transfer(tx, 1)
            result = await tx.step("east.run", [statement])
            await tx.step("cards.charge", result)

        async def earn(tx, script):
            await tx.step("points.earn", 1)
            tx.start("order", script, key=tx.transaction)

        def flow(function, services):
            name = function.__name__
            return Flow(
                name=name,
                input=Script,
                run=function,
                services=services,
                example=lambda _: {"name": ""},
            )

        services = [Bank("east", pytest.fail), Bank("west", pytest.fail), Cards(), Points()]
        monkeypatch.setitem(sys.modules, "banks_app", module := ModuleType("banks_app"))
        both = [flow(order, services), flow(earn, services[3:])]
        module.app = App(services, both, allow=["cards.unstable_key"])
        options = {"postgres": find_url(server.url), "schema": tmp_path, "seeds": 3, **options}
        return run_all(CheckPlan("banks_app:app", ignore_attributes=["calls"], **options))

    yield run
    assert server.sql("SELECT count(*) FROM pg_database WHERE datname ~ '^raytx_test'") == 0


def test_a_sound_flow_passes_and_the_other_flows_are_simulated(check):
    results = check(NEW_ID, parts=("contract", "simulator"))
    assert results.ok, [str(one) for one in results.contracts]
    assert results.unsimulated == ["order"]
    assert results.warnings == []
    assert list(results.explored) == ["earn"]


@pytest.mark.parametrize(
    ("level", "statement", "is_noted"),
    [
        ("SERIALIZABLE", NEW_ID, True),
        ("SERIALIZABLE", "SELECT 1", False),
        ("READ COMMITTED", NEW_ID, False),
    ],
)
def test_a_call_that_conflicts_would_replace_is_noted(
    check, monkeypatch, level, statement, is_noted
):
    monkeypatch.setattr(Bank, "transaction_isolation", level)
    notes = [note for one in check(statement, parts=("contract",)).contracts for note in one.notes]
    assert any("cards.charge" in note and CURES in note for note in notes) == is_noted


@pytest.mark.parametrize(
    ("statement", "rule"),
    [
        ("NOTIFY jobs", Rule.PREPARES),
        ("SELECT 1 / 0", Rule.ANSWERS),
        ("SELECT missing", Rule.ANSWERS),
    ],
)
def test_a_mistake_is_found(check, statement, rule):
    results = check(statement, parts=("contract",))
    assert rule in {found.rule for report in results.contracts for found in report.findings}


def report_on(server, folder, east):
    """Check a flow that falls back after a refusal, on one example."""

    async def order(tx, _):
        with suppress(StepError):
            await tx.step("east.add", (0, 1))
        await tx.step("east.run", [NEW_ID])

    flow = Flow(
        name="order", input=Script, run=order, services=[east], example=lambda _: {"name": ""}
    )
    with database_harnesses([east], find_url(server.url), folder) as databases:
        return check_app(App([east], [flow]), examples=1, databases=databases, flows=())[0]


class Teller(DatabaseService):
    name = "east"
    transaction_isolation = "READ COMMITTED"
    commits_last = False

    def transact_add(self, db: Session, request: tuple[int, int]) -> int | Refused:
        return Refused("NO_FUNDS")

    def transact_run(self, db: Session, statements: list[str]) -> None:
        self.write(statements[0])

    def write(self, statement: str) -> None:
        with self.engine.begin() as own:
            own.execute(text(statement))


@pytest.mark.parametrize("driver", DRIVERS)
def test_an_engine_is_led_to_the_scratch_database(check, server, tmp_path, driver):
    (east := Teller()).engine = new_engine("postgresql:///shop?host=/missing", driver)
    is_strict = driver == "psycopg"
    east.transaction_isolation = "SERIALIZABLE" if is_strict else "READ COMMITTED"
    report = report_on(server, tmp_path, east)
    assert not report.findings
    assert any("SERIALIZABLE" in note for note in report.notes) != is_strict


@pytest.mark.parametrize("way", ["thread", "raw"])
def test_an_escaped_write_is_found_and_misses_the_real_database(check, server, tmp_path, way):
    class Leaky(Teller):
        def write(self, statement: str) -> None:
            if way == "raw":
                sql(real, statement)
                return
            with ThreadPoolExecutor() as threads:
                threads.submit(super().write, statement).result()

    real = new_database(server)
    Leaky.engine = new_engine(real, "psycopg2", poolclass=QueuePool)
    Leaky.engine.connect().close()
    findings = report_on(server, tmp_path, Leaky()).findings
    # The step itself refuses a write through the engine, but cannot see one through the driver.
    assert {found.rule for found in findings} == {Rule.CONFINED if way == "raw" else Rule.ANSWERS}
    assert way == "raw" or "outside_write" in findings[0].told
    assert sql(real, "SELECT count(*) FROM entries") == 0


def test_a_bound_session_that_is_closed_with_writes_is_found(check, server, tmp_path):
    class Forgetful(Teller):
        def transact_run(self, db: Session, statements: list[str]) -> None:
            with Session(bind=db.connection()) as session:
                session.execute(text(statements[0]))

    (finding,) = report_on(server, tmp_path, Forgetful("postgresql:///unused")).findings
    assert finding.rule is Rule.ENDS_SESSIONS
    assert "test_raytx_test.py, line" in finding.told


@pytest.mark.parametrize(
    ("first", "words"),
    [("LOCK entries", "LOCK TABLE cannot"), ("SET LOCAL my.tenant = 1", "outlast_commits")],
)
def test_a_hazard_of_a_handler_is_a_finding(check, server, tmp_path, first, words):
    class Doubtful(Teller):
        transaction_isolation = "SERIALIZABLE"

        def transact_run(self, db: Session, statements: list[str]) -> None:
            for statement in (first, *statements):
                db.execute(text(statement))
                db.commit()

    (finding,) = report_on(server, tmp_path, Doubtful("postgresql:///unused")).findings
    assert words in finding.told
    assert "test_raytx_test.py, line" in finding.told


def test_the_search_path_of_the_address_applies(server, tmp_path):
    (tmp_path / "east.sql").write_text(f"CREATE SCHEMA shop; SET search_path = shop; {SCHEMA}")
    east = Bank("east", "postgresql:///unused?options=-csearch_path%3Dshop")
    assert not report_on(server, tmp_path, east).findings


def test_the_error_names_what_is_missing(check, postgres):
    with pytest.raises(DefiniteError, match="add --schema FILE"):
        check(NEW_ID, schema=None)
    with pytest.raises(DefiniteError, match="max_prepared_transactions"):
        check(NEW_ID, postgres=find_url(postgres.url))


def test_a_dump_may_name_roles_that_the_server_lacks(server, tmp_path):
    dump = tmp_path / "dump.sql"
    dump.write_text("""CREATE TABLE sales (clerk text);
ALTER TABLE public.sales OWNER TO shop_owner;
INSERT INTO sales VALUES ('TO shop_owner');
CREATE POLICY own ON public.sales TO postgres, "Night Shift" USING (true);
GRANT SELECT ON TABLE public.sales TO "Night Shift" WITH GRANT OPTION;
REVOKE ALL ON TABLE public.sales FROM sales;
ALTER DEFAULT PRIVILEGES FOR ROLE migrator GRANT SELECT ON TABLES TO postgres;
GRANT SELECT ON TABLE public.sales TO PUBLIC;
""")
    with filled_database(find_url(server.url), dump) as name:
        granted = "SELECT clerk FROM sales WHERE has_table_privilege('public', 'sales', 'SELECT')"
        assert sql(f"{server.url}&dbname={name}", granted) == "TO shop_owner"
