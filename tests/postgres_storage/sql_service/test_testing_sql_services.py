"""`raytx test --postgres URL --schema FILE` passes a correct `SqlService` and fails faulty ones."""

from __future__ import annotations

import json
import re
import signal
import sys
import time
from pathlib import Path
from types import ModuleType

import psycopg
import pytest
from typer.testing import CliRunner

from raytx import DefiniteError
from raytx.cli.main import cli
from raytx.storage.postgres.url import find_url
from raytx.testing import Options, Rule, Simulator, Workload, check_app
from raytx.testing.databases.scratch_database import PREFIX, scratch_database
from raytx.testing.simulation.stores.postgres_storage import scratch_schema

PAGE = (Path(__file__).parents[3] / "docs/reference/other-styles.md").read_text()
SCHEMA, SOURCE = (
    re.search(rf"{first_line}\n(.*?)```", PAGE, re.DOTALL)[1]
    for first_line in ("-- stock.sql", "# warehouse.py")
)
PREPARE = "        row = db.execute(\n"
ROLLBACK = "def rollback_take(self, db: Connection, request: Line, result: Level) -> None:\n"
COMMIT = ROLLBACK.replace("rollback", "commit")
QUERY = "def query_level(self, db: Connection, request: Article) -> Level:\n"
NO_RELEASE = ("available + %(quantity)s, held = held - %(quantity)s", "available + %(quantity)s")


def before_prepare(code: str) -> tuple[str, str]:
    return PREPARE, f"        {code}\n{PREPARE}"


def first_in(handler: str, code: str) -> tuple[str, str]:
    return handler, f"{handler}        {code}\n"


class Warehouse:
    """The manual's example, with some of its source replaced."""

    def __init__(self, url: str, directory: Path, monkeypatch) -> None:
        self.url = url
        self.schema = directory / "stock.sql"
        self._monkeypatch = monkeypatch
        self.name = f"warehouse_{time.monotonic_ns()}"
        self.edit()

    def edit(self, *edits: tuple[str, str], sql: str = "") -> None:
        source = SOURCE
        for old, new in edits:
            assert source.count(old) == 1, old
            source = source.replace(old, new)
        module = ModuleType(self.name)
        self._monkeypatch.setitem(sys.modules, self.name, module)
        exec(compile(source, "warehouse.py", "exec", dont_inherit=True), vars(module))
        self.app = module.app
        self.schema.write_text(SCHEMA + sql)

    def run(self, *options: str):
        database = ["--postgres", self.url, "--schema", str(self.schema)]
        return CliRunner().invoke(cli, ["test", f"{self.name}:sale", *database, *options])

    def check(self, **options):
        with scratch_database(find_url(self.url), self.schema) as database:
            report, _ = check_app(self.app, examples=2, cases=2, database=database, **options)
        return report


@pytest.fixture
def admin(postgres):
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def warehouse(postgres_url, admin, tmp_path, monkeypatch):
    yield Warehouse(postgres_url, tmp_path, monkeypatch)
    assert scratch_databases(admin) == []


def scratch_databases(admin) -> list[str]:
    query = "SELECT datname FROM pg_database WHERE starts_with(datname, %s)"
    return [name for (name,) in admin.execute(query, [PREFIX])]


def test_a_bound_session_that_is_closed_with_writes_is_found(warehouse) -> None:
    closes = "with Session(db.connection()) as own: own.execute(text('DELETE FROM stock'))"
    warehouse.edit(
        (
            "from psycopg import",
            "from sqlalchemy import text\nfrom sqlalchemy.orm import Session\nfrom psycopg import",
        ),
        (COMMIT, f"{COMMIT.replace('Connection', 'Session')}        {closes}\n        return\n"),
    )
    assert Rule.ENDS_SESSIONS in {finding.rule for finding in warehouse.check().findings}


def test_the_manuals_example_passes_every_check(warehouse) -> None:
    result = warehouse.run("--seeds", "20", "--pairs", "4", "--json")
    assert result.exit_code == 0, result.output
    found = json.loads(result.stdout)
    assert found["contracts"][0]["checks"] > 1_000
    assert found["sweeps"]["sale"]["outcomes"]["COMMITTED"] > 10
    assert found["simulator"]["sale"]["committed"] > 0
    assert found["simulator"]["sale"]["aborted"] > 0


@pytest.mark.parametrize(
    ("edit", "rule", "text"),
    [
        (NO_RELEASE, Rule.RESTORES, "stock[sku='screw'].held: expected 0, found 1"),
        (
            ('held = held - %(quantity)s "\n', 'held = 0 "\n'),
            Rule.OWN_SHARE,
            "stock[sku='screw'].held: expected 2, found 0",
        ),
        (
            first_in(COMMIT, "db.execute('INSERT INTO notes VALUES (random())')"),
            Rule.REPLAYS,
            "the same commit wrote something else",
        ),
        (
            first_in(COMMIT, "db.execute('INSERT INTO notes VALUES (now())')"),
            Rule.REPLAYS,
            "the same commit wrote something else",
        ),
        (before_prepare("import time; time.time()"), Rule.REPLAYS, "used the time (time)"),
        (
            before_prepare("db.execute('INSERT INTO notes VALUES (1)')"),
            Rule.RESTORES,
            "notes[note='1']: expected nothing, found {'rows': 1}",
        ),
        (before_prepare("self.last = request.quantity"), Rule.KEEPS_NOTHING, "self.last"),
        (first_in(COMMIT, "db.execute('TABLE missing')"), Rule.FINISHES, '"missing" does not'),
        (first_in(COMMIT, "db.commit()"), Rule.FINISHES, "must not end the transaction"),
        (first_in(QUERY, "db.execute('DELETE FROM stock')"), Rule.QUERIES, "read-only"),
    ],
)
def test_the_contract_check_detects_a_faulty_service(warehouse, edit, rule, text) -> None:
    warehouse.edit(edit, sql="CREATE TABLE notes (note text);")
    report = warehouse.check()
    assert any(text in str(found) for found in report.findings if found.rule is rule), report


def test_the_name_of_a_table_may_contain_a_question_mark(warehouse) -> None:
    warehouse.schema.write_text(
        'CREATE TABLE "sold?" (id serial, count int); INSERT INTO "sold?" (count) VALUES (3)'
    )
    with scratch_database(find_url(warehouse.url), warehouse.schema) as database:
        assert list(database.cells(ignored=())) == ["sold?[id=1, count=3]"]


def test_generated_values_and_the_scale_of_numbers_may_differ(warehouse) -> None:
    warehouse.edit(
        before_prepare(
            "db.execute('WITH h AS (INSERT INTO holds (n) VALUES (%s) RETURNING id) "
            "INSERT INTO parts SELECT id FROM h', [request.quantity]); "
            "db.execute('UPDATE till SET sum = sum + 1.50')"
        ),
        first_in(
            ROLLBACK,
            "db.execute('DELETE FROM holds WHERE id = (SELECT min(id) FROM holds WHERE n = %s)', "
            "[request.quantity]); db.execute('UPDATE till SET sum = sum - 1.50')",
        ),
        sql="""
            CREATE TABLE holds (
                id serial PRIMARY KEY, n int, at timestamptz DEFAULT now(),
                token uuid DEFAULT gen_random_uuid());
            CREATE TABLE parts (hold int REFERENCES holds ON DELETE CASCADE);
            CREATE TABLE till AS SELECT 10::numeric AS sum;""",
    )
    report = warehouse.check()
    assert report.ok, report
    assert report.checks[Rule.OWN_SHARE]


def test_tables_and_columns_can_be_ignored(warehouse) -> None:
    warehouse.edit(
        before_prepare("db.execute('UPDATE stock SET seen = now(); INSERT INTO notes VALUES (1)')"),
        sql="ALTER TABLE stock ADD seen timestamptz; CREATE TABLE notes (note int);",
    )
    assert "stock[sku='lamp'].seen: expected None" in str(warehouse.check(ignore_keys=["notes"]))
    assert warehouse.check(ignore_keys=["notes", "stock.seen"]).ok


@pytest.mark.parametrize("part", ["sweep", "simulator"])
def test_sweep_and_schedules_run_the_audit_on_the_tables(warehouse, part) -> None:
    warehouse.edit(("SET held = held - %(quantity)s WHERE", "SET held = held WHERE"))
    result = warehouse.run("--only", part, "--seeds", "5")
    assert result.exit_code == 1, result.output
    assert "are held, 0 are prepared" in result.stdout
    assert f"--schema {warehouse.schema}" in result.stdout


def test_crashes_and_zombies_apply_each_step_once_and_a_seed_gives_one_trace(warehouse) -> None:
    # The vote contains a value from a sequence, which a rollback does not reset.
    warehouse.edit(
        ("RETURNING available", "RETURNING nextval('numbers')"), sql="CREATE SEQUENCE numbers;"
    )
    with scratch_schema(warehouse.app, find_url(warehouse.url), warehouse.schema) as empty:
        simulator = Simulator(Workload(warehouse.app, "sale"), empty=empty)
        options = Options(zombies=3, disk_error=0.2, crash=0.02)
        runs = []
        positions = []
        for seed in (1, 2, 3, 4, 1):
            runs.append(simulator.run(seed, options))
            positions.append(empty.stores.connection.value("SELECT last_value FROM public.numbers"))
    assert [run.violation for run in runs] == [None] * 5
    assert sum(run.committed for run in runs)
    assert runs[0].digest == runs[-1].digest
    assert positions[0] == positions[-1]


def test_the_users_own_tables_are_not_touched(warehouse, admin) -> None:
    warehouse.edit(first_in(COMMIT, "db.execute('DELETE FROM public.precious')"))
    warehouse.schema.write_text(
        f"\\restrict abc\n{SCHEMA}DROP TABLE IF EXISTS public.precious;\n"
        "CREATE TABLE public.precious (n int);\n\\unrestrict abc\n"
    )
    admin.execute("CREATE TABLE public.precious AS SELECT 7 AS n")
    try:
        assert warehouse.run("--only", "simulator", "--seeds", "2").exit_code == 0
        assert admin.execute("TABLE public.precious").fetchall() == [(7,)]
    finally:
        admin.execute("DROP TABLE public.precious")


@pytest.mark.parametrize("statement", ["COMMIT", "ROLLBACK"])
@pytest.mark.parametrize(
    ("part", "culprit"), [("contract", "service 'stock': commit_take"), ("sweep", "a handler")]
)
def test_the_error_names_a_handler_that_ends_the_database_transaction(
    warehouse, statement, part, culprit
) -> None:
    warehouse.edit(first_in(COMMIT, f"db.execute('{statement}')"))
    result = warehouse.run("--only", part)
    assert f"{culprit} ended the database transaction" in " ".join(result.stderr.split())


@pytest.mark.parametrize("part", ["contract", "sweep", "simulator"])
def test_sigterm_during_a_handler_leaves_no_scratch_database_behind(warehouse, part) -> None:
    warehouse.edit(first_in(COMMIT, f"import signal; signal.raise_signal({signal.SIGTERM:d})"))
    assert warehouse.run("--only", part).exit_code == 130


def test_scratch_databases_are_dropped_for_killed_runs_and_kept_for_live_runs(warehouse, admin):
    with scratch_database(find_url(warehouse.url), warehouse.schema) as live:
        admin.execute(f"CREATE DATABASE {PREFIX}{'0' * 16}")
        live.close()
        with scratch_database(find_url(warehouse.url), warehouse.schema) as new:
            assert set(scratch_databases(admin)) == {live.url.schema, new.url.schema}


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (None, "the file cannot be read: No such file"),
        (b"PGDMP\xff", "the file is not UTF-8 text"),
        (b"-- nothing", "it creates no table"),
        (b"CREATE TABLE a ();\n\nCREATE TABEL b ();", 'line 3: syntax error at or near "TABEL"'),
        (b"\\connect shop\nCREATE TABLE a ();", "psql commands and COPY data are not supported"),
    ],
)
def test_a_wrong_schema_file_is_explained(warehouse, content, text) -> None:
    warehouse.schema.unlink()
    if content is not None:
        warehouse.schema.write_bytes(content)
    assert text in " ".join(warehouse.run().stderr.split())


def test_missing_and_unnecessary_options_are_named(warehouse, admin) -> None:
    def error(*arguments: str) -> str:
        return " ".join(CliRunner().invoke(cli, ["test", *arguments]).stderr.split())

    target = f"{warehouse.name}:sale"
    schema = ["--schema", str(warehouse.schema)]
    assert "add --schema FILE:" in error(target)
    assert "add --schema FILE:" in error(target, "--postgres", warehouse.url)
    assert "the app has no SqlService" in error("raytx.actors.shop:app", *schema)
    admin.execute("CREATE ROLE no_createdb LOGIN")
    try:
        url = warehouse.url.replace("postgres@", "no_createdb@")
        assert "give the role CREATEDB" in error(target, *schema, "--postgres", url)
    finally:
        admin.execute("DROP ROLE no_createdb")


def test_an_in_memory_simulator_names_the_options_that_it_needs(warehouse) -> None:
    with pytest.raises(DefiniteError, match="--postgres URL --schema FILE"):
        Simulator(Workload(warehouse.app, "sale"))
