"""A scratch database has the roles of a real one, and nothing leaks from one run into the next."""

import re
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest

from databases.errands import Errand, errands_app
from polling import until
from raytx import App
from raytx.storage.postgres.url import find_url
from raytx.testing import Project, given, load_project
from raytx.testing.databases.app_database import AppDatabase, app_database
from raytx.testing.databases.schema_scripts import read_script
from raytx.testing.postgres_server import PostgresServer
from raytx.testing.simulation.databases.kept_databases import kept

APP = errands_app(errand=[])
SCHEMA = """
CREATE TABLE shelves (id int GENERATED ALWAYS AS IDENTITY (START 7) PRIMARY KEY,
    count int, top int);
CREATE TABLE boxes (id int PRIMARY KEY, shelf int REFERENCES shelves ON DELETE CASCADE);
CREATE TABLE labels (box int REFERENCES boxes ON DELETE SET NULL, weight float8);
CREATE SCHEMA "Back 100%";
CREATE TABLE "Back 100%"."it's?" (note text);
CREATE TABLE old_labels () INHERITS (labels);
CREATE TABLE sales (month int, shelf int REFERENCES shelves) PARTITION BY LIST (month);
CREATE TABLE sales_1 PARTITION OF sales FOR VALUES IN (1);
CREATE MATERIALIZED VIEW totals AS SELECT count(*) AS shelves FROM shelves;
CREATE UNIQUE INDEX ON totals (shelves);
CREATE SEQUENCE tickets START 50 CACHE 10;
CREATE DOMAIN grade AS int;
CREATE TABLE marks (mark grade, box int);
CREATE TABLE untouched (box int, id int);
INSERT INTO shelves (count) VALUES (-1), (5);
INSERT INTO boxes VALUES (1, 7), (2, 8);
INSERT INTO labels VALUES (1, 0.1 + 1e-15), (2, 2);
INSERT INTO old_labels VALUES (NULL, -1);
INSERT INTO sales VALUES (1, 8);
INSERT INTO marks VALUES (9, 404), (1, 1);
INSERT INTO untouched VALUES (2, 1);
SELECT lo_from_bytea(77, 'seed');
REVOKE INSERT, DELETE ON sales_1 FROM CURRENT_USER;
ALTER TABLE untouched ADD FOREIGN KEY (box) REFERENCES boxes;
ALTER TABLE shelves ADD FOREIGN KEY (top) REFERENCES boxes;
UPDATE shelves SET top = 2 WHERE id = 8;
ALTER TABLE shelves ADD CHECK (count >= 0) NOT VALID;
ALTER TABLE labels ADD CHECK (weight > 0) NOT VALID;
ALTER TABLE marks ADD FOREIGN KEY (box) REFERENCES boxes NOT VALID;
ALTER DOMAIN grade ADD CHECK (VALUE < 7) NOT VALID;
CREATE RULE noted AS ON INSERT TO boxes DO ALSO INSERT INTO "Back 100%"."it's?" VALUES ('rule');
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN INSERT INTO "Back 100%"."it's?" VALUES (TG_OP); RETURN NULL; END $$;
CREATE TRIGGER noted AFTER INSERT OR DELETE ON labels FOR EACH ROW EXECUTE FUNCTION note();
ALTER TABLE labels ENABLE ALWAYS TRIGGER noted;
DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET timezone = ''Asia/Tokyo''', current_database());
END $$;
"""
EVERYTHING = """SELECT concat_ws(' ', nextval('tickets'), nextval('shelves_id_seq'),
    current_setting('timezone'), lo_get(77),
    ARRAY(SELECT concat(relname, relacl, relnatts, query_to_xml(
        format('SELECT t::text FROM %s t ORDER BY 1', oid::regclass), false, true, ''))
        FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'm') AND relname !~ '^raytx'
        ORDER BY relname),
    ARRAY(SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE oid >= 16384 ORDER BY 1),
    ARRAY(SELECT tgenabled FROM pg_trigger WHERE tgname = 'noted'),
    ARRAY(SELECT prosrc FROM pg_proc WHERE proname = 'note'),
    ARRAY(SELECT polname FROM pg_policy), ARRAY(SELECT defaclacl::text FROM pg_default_acl),
    ARRAY(SELECT count(*) FROM pg_largeobject_metadata))"""
OF_ROWS = [
    "INSERT INTO shelves (count) VALUES (1); DELETE FROM shelves WHERE id = 9",
    "UPDATE shelves SET count = 4 WHERE id = 8",
    "DELETE FROM marks WHERE mark = 1; DELETE FROM shelves WHERE id = 7",
    "INSERT INTO boxes VALUES (3, 8); INSERT INTO labels VALUES (3, 3)",
    "UPDATE sales SET shelf = 7; DELETE FROM old_labels",
]
OF_LAYOUT = [
    "CREATE TABLE sales_2 PARTITION OF sales FOR VALUES IN (2); INSERT INTO sales VALUES (2, 7)",
    "DROP TABLE sales_1, marks; TRUNCATE labels",
    "REFRESH MATERIALIZED VIEW CONCURRENTLY totals",
    "REFRESH MATERIALIZED VIEW totals WITH NO DATA",
    "ALTER TABLE labels ADD colour text",
    "GRANT SELECT ON boxes TO PUBLIC",
    "ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO PUBLIC",
    "CREATE POLICY own ON boxes USING (true)",
    "CREATE OR REPLACE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN END'",
    "SELECT lo_create(0)",
    "SELECT lo_put(77, 0, 'w')",
]
TENANTS = """
CREATE TABLE stock (tenant text, count int);
ALTER TABLE stock ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
INSERT INTO stock VALUES ('north', 1), ('south', 2);
"""
POLICY = "CREATE POLICY own ON public.stock {}USING (tenant = 'north');\n"
KILLED_RUN = """
import os, sys
from pathlib import Path
from raytx.storage.postgres.url import find_url
from raytx.testing.databases.app_database import app_database

with app_database(find_url(sys.argv[1]), Path(sys.argv[2]), ordinary_role=True) as database:
    database.copy()
    print(database.name, flush=True)
    os._exit(0)
"""


@pytest.fixture(autouse=True)
def _nothing_is_left(server):
    yield
    kept().close()
    assert server.sql("SELECT count(*) FROM pg_database WHERE datname ~ '^raytx_test'") == 0
    assert server.sql("SELECT count(*) FROM pg_roles WHERE rolname ~ '^raytx_test'") == 0


@pytest.fixture(scope="module")
def plain_url(server):
    server.sql("CREATE ROLE storekeeper LOGIN CREATEDB")
    return server.url.replace("postgres@", "storekeeper@")


def runner(folder, url, script, **settings):
    """Return a function that commits a statement in a new scenario."""
    (folder / "schema.sql").write_text(script)
    return runner_of(Project(schema=folder / "schema.sql", **settings), url)


def runner_of(project, url):
    begun = given(APP, schema=project, postgres=url)
    return lambda text: begun.submitted("errand", Errand(steps=[("run", text)])).expect("COMMITTED")


@pytest.mark.parametrize("role", ["superuser", "plain"])
def test_only_written_tables_are_put_back(server, plain_url, tmp_path, monkeypatch, role):
    monkeypatch.setattr(AppDatabase, "replace", pytest.fail)
    run = runner(tmp_path, plain_url if role == "plain" else server.url, SCHEMA)
    first = run(EVERYTHING).value()
    version = run("SELECT xmin FROM untouched").value()
    for statement in OF_ROWS:
        run(statement)
        assert run(EVERYTHING).value() == first, statement
    assert run("SELECT xmin FROM untouched").value() == version


def test_no_other_change_reaches_the_next_run(server, tmp_path):
    run = runner(tmp_path, server.url, SCHEMA, test_ordinary_role=True)
    first = run(EVERYTHING).value()
    partitioned = run(OF_LAYOUT[0])
    for statement in OF_LAYOUT[1:]:
        run(statement)
        assert run(EVERYTHING).value() == first, statement
    assert partitioned.database("depot").execute("TABLE sales_2").fetchall() == [(2, 7)]
    assert run(EVERYTHING).value() == first


def test_the_next_run_removes_what_a_killed_run_has_left(server, tmp_path):
    def remains_of(name):
        databases = server.sql(f"SELECT count(*) FROM pg_database WHERE datname ~ '^{name}'")
        roles = server.sql(f"SELECT count(*) FROM pg_roles WHERE rolname = '{name}'")
        return databases, roles

    schema = tmp_path / "schema.sql"
    schema.write_text(TENANTS)
    url = find_url(server.url)
    with app_database(url, schema, ordinary_role=True) as live:
        live.copy()
        command = [sys.executable, "-c", KILLED_RUN, server.url, schema]
        killed = subprocess.check_output(command, text=True).strip()
        sessions = f"SELECT count(*) FROM pg_stat_activity WHERE application_name = '{killed}'"
        until(lambda: server.sql(sessions), 0)
        assert remains_of(killed) == (2, 1)
        with app_database(url, schema, ordinary_role=False):
            assert remains_of(killed) == (0, 0)
            assert remains_of(live.name) == (2, 1)


def test_a_role_that_a_run_creates_is_named(server, tmp_path, caplog):
    run = runner(tmp_path, server.url, "CREATE ROLE of_the_schema")
    run("SELECT 1")
    assert not caplog.text
    run("CREATE ROLE of_a_run")
    assert "cannot reset the role of_a_run" in caplog.text


@pytest.mark.parametrize(
    "rest",
    [
        POLICY.format(""),
        "ALTER TABLE public.stock OWNER TO postgres;\n" + POLICY.format(""),
        "ALTER TABLE public.stock OWNER TO shop;\n" + POLICY.format("TO shop "),
    ],
    ids=["handwritten", "of a superuser", "of production"],
)
def test_an_ordinary_role_is_subject_to_policies(server, tmp_path, caplog, rest):
    run = runner(tmp_path, server.url, TENANTS + rest, test_ordinary_role=True)
    for _ in range(2):
        ended = run("UPDATE stock SET count = count + 10")
        counts = ended.database("depot").execute("SELECT count FROM stock ORDER BY tenant")
        assert counts.fetchall() == [(11,), (2,)]
    assert not caplog.text


@pytest.mark.parametrize(
    ("is_ordinary", "remedy"), [(False, "test_ordinary_role"), (True, "FORCE")]
)
def test_a_bypassed_policy_is_named_once(server, tmp_path, caplog, is_ordinary, remedy):
    script = TENANTS.replace(", FORCE", ", NO FORCE") if is_ordinary else TENANTS
    run = runner(tmp_path, server.url, script, test_ordinary_role=is_ordinary)
    assert [run("SELECT count(*) FROM stock").value() for _ in range(2)] == [["2"], ["2"]]
    (message,) = caplog.messages
    assert "row-level security of stock" in message
    assert remedy in message


def test_a_migration_s_roles_and_privileges_reach_another_server(server, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "pyproject.toml").write_text(
        '[tool.raytx]\napp = "a:app"\nmigrate = "python migrate.py"\ntest_ordinary_role = true'
    )
    (tmp_path / "migrate.py").write_text('''import os, psycopg
with psycopg.connect(os.environ["RAYTX_DEPOT_URL"]) as db:
    db.execute("""CREATE ROLE readers; CREATE ROLE "Night Clerk" LOGIN IN ROLE readers;
        GRANT "Night Clerk" TO session_user; CREATE TABLE ledger (); CREATE TABLE secrets ();
        GRANT SELECT ON ledger TO readers; REVOKE DELETE ON ledger FROM current_user;
        ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO readers""")''')
    run = runner_of(load_project(tmp_path), server.url)
    assert run("SELECT has_table_privilege('ledger', 'DELETE')").value() == ["False"]
    readable = """CREATE TABLE later (); SET LOCAL ROLE "Night Clerk";
        SELECT string_agg(name, ' ') FROM unnest('{ledger, secrets, later}'::text[]) name
        WHERE has_table_privilege(name, 'SELECT')"""
    assert run(readable).value() == ["ledger later"]
    assert not server.sql("SELECT rolcanlogin FROM pg_roles WHERE rolname = 'Night Clerk'")
    kept().close()
    assert server.sql("SELECT count(*) FROM pg_roles WHERE rolname ~ 'Clerk|readers'") == 0


def test_a_schema_that_is_fitted_to_a_server_leaves_its_roles_and_databases(server, tmp_path):
    server.sql("CREATE ROLE resident")
    server.sql("CREATE ROLE neighbour")
    script = """CREATE ROLE resident;
ALTER ROLE resident WITH LOGIN PASSWORD 'a;b';
grant neighbour to resident; GRANT CREATE ON DATABASE postgres TO resident;
CREATE TABLE a (); GRANT SELECT ON a TO resident; GRANT resident TO CURRENT_USER;
ALTER TABLE a OWNER TO absent;
ALTER DATABASE postgres OWNER TO absent;
GRANT ALL ON DATABASE postgres TO absent;"""
    shared = """SELECT concat(datdba, datacl, rolcanlogin,
        pg_has_role(r.oid, 'neighbour', 'MEMBER'))
        FROM pg_database, pg_roles r WHERE datname = 'postgres' AND rolname = 'resident'"""
    before = server.sql(shared)
    runner(tmp_path, server.url, script, test_ordinary_role=True)(
        "SET LOCAL ROLE resident; TABLE a"
    )
    assert server.sql(shared) == before


def test_a_schema_may_create_a_role_that_it_has_created_before(server, tmp_path):
    script = "create role porter password 'a;b';\nCREATE TABLE a (); GRANT SELECT ON a TO porter"
    for _ in range(2):
        runner(tmp_path, server.url, script)("SET LOCAL ROLE porter; TABLE a")
        kept().close()


def test_a_scenario_begins_at_the_project_s_date(server, tmp_path):
    run = runner(tmp_path, server.url, "", test_now=datetime(2031, 5, 6, tzinfo=UTC))
    assert run("SELECT left('$now', 10)").value() == ["2031-05-06"]


def test_a_scenario_begins_at_the_time_of_its_run(server, tmp_path, monkeypatch):
    run = runner(tmp_path, server.url, "")
    before = datetime.now(UTC).replace(microsecond=0)
    began = datetime.fromisoformat(*run("SELECT '$now'").value())
    assert before <= began <= datetime.now(UTC) + timedelta(seconds=1)
    monkeypatch.setattr("raytx.testing.simulation.scenario.present", lambda: before + timedelta(1))
    assert datetime.fromisoformat(*run("SELECT '$now'").value()) >= before + timedelta(1)


@pytest.mark.parametrize("test_now", [None, datetime(2031, 5, 6, tzinfo=UTC)])
def test_a_failure_names_the_time_that_repeats_it_with_its_opening(server, tmp_path, test_now):
    def failure(test_now=None, now=None):
        project = Project(schema=tmp_path / "schema.sql", test_now=test_now)
        begun = given(app, schema=project, postgres=server.url, now=now)
        ended = begun.submitted(
            "errand", Errand(steps=[("run", "SELECT at || '$now' FROM a")])
        ).run()
        with pytest.raises(AssertionError) as raised:
            ended.expect("", "ABORTED")
        return ended.value(), str(raised.value)

    (tmp_path / "schema.sql").write_text("CREATE TABLE a (at text)")
    opening = [("errand", Errand(steps=[("run", "INSERT INTO a VALUES ('$now')")]))]
    app = App(flows=APP.flows, opening=opening)
    value, message = failure(test_now)
    kept().close()
    (start,) = re.findall(r'\nreplay: .*now=datetime.fromisoformat\("(.+)"\)\)$', message)
    assert failure(now=datetime.fromisoformat(start)) == (value, message)


def test_a_scenario_takes_an_import_path():
    assert given(f"{__name__}:APP").app is APP


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("is_binary", [False, True])
def test_a_schema_may_have_any_unicode_encoding(tmp_path, encoding, is_binary):
    (file := tmp_path / "schema.sql").write_text("SELECT 'é';\n", encoding)
    assert read_script(file, is_binary=is_binary) == "SELECT 'é';\n"


def test_a_role_without_superuser_rights_drops_a_database_during_autovacuum(tmp_path):
    slowly_vacuumed = """CREATE TABLE a WITH (autovacuum_vacuum_cost_delay = 100,
        autovacuum_vacuum_cost_limit = 1) AS SELECT generate_series(1, 100000)"""
    (schema := tmp_path / "schema.sql").write_text(slowly_vacuumed)
    workers = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'autovacuum:%public.a'"
    with PostgresServer(autovacuum_naptime="1") as own:
        own.sql("CREATE ROLE storekeeper LOGIN CREATEDB")
        url = find_url(own.url.replace("postgres@", "storekeeper@"))
        with app_database(url, schema, ordinary_role=False) as database:
            until(lambda: own.sql(workers), 1)
            database.replace(None)
            until(lambda: own.sql(workers), 1)
        assert own.sql("SELECT count(*) FROM pg_database WHERE datname ~ '^raytx_test'") == 0
