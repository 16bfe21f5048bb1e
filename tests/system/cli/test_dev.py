"""A developer's day with `raytx dev`."""

import os
import re
import signal
import socket
import termios
from concurrent.futures import ThreadPoolExecutor

import psutil
import psycopg
import pytest
from typer.testing import CliRunner

from dev_terminal import RUNNING, STOPPED, are_gone, dev_terminal
from integration.user_programs import run
from polling import WAIT_S, until
from raytx import connect
from raytx.cli.dev.private_server import stop_server
from raytx.cli.dev.reloader import is_source
from raytx.cli.main import cli
from raytx.testing import temporary_databases
from signals import send_signal

RAYTX = ("-m", "raytx.cli.main")
ORDER = {"customer": "ada", "card": "visa", "item": {"sku": "lamp", "count": 1}}
APP = "shop/app.py"
SERVICES = "shop/services.py"
RETURN = '    return f"paid'
SLEEP = f'    await tx.sleep(__import__("datetime").timedelta(days=1))\n{RETURN}'
WEB = """
from raytx import Web, WebService

class Depot(WebService):
    name, base_url = "depot", "http://127.0.0.1:{port}"

    def transact_ship(self, web: Web, sku: str) -> None:
        web.post("/ship")

app = App(extra_services=[Depot()], """


@pytest.fixture
def project(tmp_path):
    def create(*options):
        assert CliRunner().invoke(cli, ["new", str(tmp_path / "shop"), *options]).exit_code == 0
        return tmp_path / "shop"

    yield create
    stop_server(tmp_path / "shop/raytx-data", deletes=True)


def value_in(url, query="SELECT count FROM stock"):
    with psycopg.connect(url) as database:
        return database.execute(query).fetchone()[0]


def test_each_mistake_is_shown_once_and_the_next_save_recovers(project):
    folder = project()
    with dev_terminal(folder) as dev:
        dev.expect(RUNNING)
        assert [dev.http("GET", path).status_code for path in ("/", "/docs")] == [200, 200]
        assert dev.http("GET", "/", headers={"Host": "other.example"}).status_code == 421
        for path, status in ("/transactions", 303), ("/v1/changes", 401):
            assert dev.http("GET", path, is_stranger=True).status_code == status

        dev.edit(SERVICES, "if left <", "if lfet <")
        # The login from before the restart is still valid.
        assert dev.http("GET", "/transactions").status_code == 200
        dev.submit("buy", "typo", **ORDER)
        shown = dev.expect("aborted    buy  typo")
        assert "NameError: name 'lfet'" in shown
        assert len(shown.splitlines()) <= 25
        dev.submit("buy", "queued", "starts", **ORDER)
        dev.expect("parked     buy  queued")

        assert "SyntaxError" in dev.edit(SERVICES, "lfet <", "left <(", STOPPED)
        assert dev.http("GET", "/").status_code == 503
        dev.edit(SERVICES, "left <(", "left <", "committed  buy  queued")
        assert dev.text.count("Traceback") == 2
        assert dev.text.count("opening-0") == 1

        assert not list(folder.rglob("*.ballast"))
        family = psutil.Process(dev.process.pid).children(recursive=True)
        send_signal(dev.process.pid, signal.SIGINT, to_group=True)
        assert dev.process.wait(WAIT_S) == 0
        assert are_gone(family)


def test_a_breakpoint_has_the_terminal_and_a_save_ends_it(project):
    with dev_terminal(project()) as dev:
        dev.expect(RUNNING)
        settings = termios.tcgetattr(dev._terminal)
        dev.edit(SERVICES, "if left <", "breakpoint()\n        if left <")
        dev.submit("buy", "first", **ORDER)
        dev.expect("(Pdb)")
        dev.type("p left * 1000")
        dev.expect("99000")
        dev.type("continue")
        dev.expect("committed  buy  first")
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(dev.run_example, " --key second")
            dev.expect("(Pdb)")
            dev.edit(SERVICES, "breakpoint()", "", "committed  buy  second")
            waiting.result()
        assert termios.tcgetattr(dev._terminal) == settings


def test_an_edit_that_does_not_fit_names_the_sleepers_until_a_fresh_start(project):
    folder = project()
    with dev_terminal(folder) as dev:
        dev.expect(RUNNING)
        dev.run_example()
        assert "already running" in run(folder, *RAYTX, "dev", "--port", "0", fails=True)[0]
        dev.edit(APP, RETURN, SLEEP)
        dev.submit("buy", "sleeper", **ORDER)
        dev.expect("waiting    buy  sleeper")
        shown = dev.edit(APP, "2_500", "2_600", STOPPED)
        assert "buy  sleeper  waiting" in shown
        assert "raytx dev --port 0 --fresh" in shown
        refusal = run(folder, "-c", "import raytx; raytx.connect()", fails=True)[-1]
        assert "terminal of `raytx dev`" in refusal
        dev.edit(APP, "2_600", "2_500")
        crash = '__import__("os")._exit(7)'
        assert "exit status 7" in dev.edit(APP, "2_500", crash, "Save a file to start")
    with dev_terminal(folder, "--fresh") as dev:
        dev.expect(STOPPED)
        assert "Holds at providers" in dev.edit(APP, crash, "2_600")
        assert dev.http("GET", "/v1/transactions?key=sleeper").status_code == 404
        assert "Starting from nothing" not in dev.edit(APP, "2_600", "2_700")
        assert "warning: no flow lists" in dev.edit(APP, "[payments, loyalty,", "[payments,")


def test_private_databases_outlast_a_kill_but_no_process_does(project, postgres_installed):
    backend = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'"
    folder = project("--postgres")
    for count, kills_all in (99, True), (98, False):
        with dev_terminal(folder) as dev:
            url = re.search("RAYTX_STOCK_URL='(.*)'", dev.expect(RUNNING))[1]
            dev.run_example()
            until(lambda url=url: value_in(url), count)
            server = psutil.Process(value_in(url, backend)).parent()
            family = psutil.Process(dev.process.pid).children(recursive=True)
            for process in [*(family if kills_all else ()), dev.process]:
                send_signal(process, signal.SIGKILL)
    until(lambda: are_gone([server, *family]))
    with dev_terminal(folder) as dev:
        dev.expect(RUNNING)
        assert "audit ok" in run(folder, *RAYTX, "audit")
        assert "--fresh" in dev.edit("schema/stock.sql", "100", "7")
        assert value_in(url) == 98
    with dev_terminal(folder, "--fresh") as dev, socket.socket() as closed:
        dev.expect(RUNNING)
        assert value_in(url) == 7
        closed.bind(("127.0.0.1", 0))
        # With a second database, the first no longer commits last by default.
        dev.edit(SERVICES, 'name = "stock"', 'name, commits_last = "stock", True')
        shown = dev.edit(APP, "app = App(", WEB.format(port=closed.getsockname()[1]))
        assert re.search("start depot with DATABASE_URL='.*' RAYTX_SECRET='whsec_", shown)
        assert "whsec_" not in dev.edit(APP, "2_500", "2_600")


def test_a_fresh_start_frees_the_rows_of_a_supplied_database_and_keeps_them(
    project, postgres_installed
):
    folder = project("--postgres")
    prepared = "SELECT count(*) FROM pg_prepared_xacts"
    # Both databases must vote, so replace the template's direct step.
    level = '    transaction_isolation = "READ COMMITTED"\n'
    for file in folder / APP, folder / SERVICES:
        text = file.read_text().replace('    name = "', f'{level}    name = "')
        text = text.replace("prepare_earn", "transact_earn").replace("rollback_earn", "unused")
        file.write_text(text)
    # This trigger keeps the second database from preparing.
    with (folder / "schema/loyalty.sql").open("a") as schema:
        schema.write(
            "CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS "
            "'BEGIN PERFORM pg_sleep(50); RETURN NULL; END'; CREATE CONSTRAINT TRIGGER stall "
            "AFTER INSERT ON members INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION stall()"
        )
    with temporary_databases(stock=(folder / "schema/stock.sql").read_text()):
        url = os.environ.pop("RAYTX_STOCK_URL")
        (folder / ".env").write_text(f"RAYTX_STOCK_URL={url}")
        with dev_terminal(folder) as dev:
            assert "RAYTX_STOCK_URL" not in dev.expect(RUNNING)
            dev.submit("buy", "stalled", **ORDER)
            until(lambda: value_in(url, prepared))
            send_signal(dev.process.pid, signal.SIGKILL, to_group=True)
        (folder / ".env").write_text(f"RAYTX_STOCK_URL={url}/gone")
        with dev_terminal(folder, "--fresh") as dev:
            assert "has deleted nothing" in dev.expect(STOPPED)
            assert value_in(url, prepared) == 1
            assert "keep their rows: stock" in dev.edit(".env", "/gone", "")
            assert value_in(url, prepared) == 0
            assert value_in(url) == 100


def test_other_data_and_a_taken_port_are_refused(project, monkeypatch):
    folder = project()
    monkeypatch.chdir(folder)
    connect("real", app="raytx.actors.shop:app", in_process=True).close()
    assert (folder / "real/.gitignore").read_text() == "*\n"
    before = sorted(folder.rglob("*"))
    for data in "real", "tests", ".", "..", "README.md", "", "postgresql:///shop":
        result = CliRunner().invoke(cli, ["dev", "--fresh", "--data", data])
        assert result.exit_code == 2, result.output
    assert sorted(folder.rglob("*")) == before
    with socket.create_server(("127.0.0.1", 0)) as taken:
        result = CliRunner().invoke(cli, ["dev", "--port", str(taken.getsockname()[1])])
    assert "choose another port" in result.output


def test_only_the_projects_own_source_restarts_the_app(tmp_path):
    root = tmp_path / ".hidden"
    root.joinpath("env").mkdir(parents=True)
    (root / "env/pyvenv.cfg").touch()
    source = ["app.py", "a/b.py", "schema/a.sql", ".env", "pyproject.toml"]
    others = ["out.log", "a.sqlite", ".#app.py", "app.py~", "env/lib/a.py", ".tox/a.py"]
    assert [name for name in source + others if is_source(root / name, root)] == source


def test_a_save_in_an_editable_package_or_a_linked_env_file_restarts_the_app(
    project, tmp_path, monkeypatch
):
    folder = project()
    (tmp_path / "prices.py").write_text("CENTS = (")
    (tmp_path / "shared.env").write_text("A=1")
    (folder / ".env").symlink_to(tmp_path / "shared.env")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with (folder / APP).open("a") as app:
        app.write("import os, prices\nprint('sees', prices.CENTS, os.environ['A'])")
    with dev_terminal(folder) as dev:
        dev.expect(STOPPED)
        dev.edit("../prices.py", "(", "5", "sees 5 1")
        dev.edit("../shared.env", "1", "22", "sees 5 22")


def test_a_schema_file_does_not_run_on_a_database_that_has_tables(project, postgres_installed):
    file = project("--postgres") / "schema/stock.sql"
    schema = file.read_text()
    file.unlink()
    with dev_terminal(file.parents[1]) as dev:
        url = re.search("RAYTX_STOCK_URL='(.*)'", dev.expect(RUNNING))[1]
        with psycopg.connect(url) as database:
            database.execute(schema)
        file.write_text(schema)
        assert "--fresh" in dev.expect(RUNNING)
