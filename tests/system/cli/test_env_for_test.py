"""Which variables of `.env` a run of `raytx test` gets."""

import json
import os
import signal
import sys
from pathlib import Path
from unittest.mock import patch

import pytest
from typer.testing import CliRunner

from databases.banks import new_database, sql
from forked_commands import run_command
from raytx.cli import env_for_test, project_testing
from raytx.cli.env_for_test import EnvForTest, Loading, NeedsOtherVariables, command_line
from raytx.cli.main import cli
from raytx.project.env_file import NOWHERE
from raytx.project.settings import Project, read_project

ENV = "CARD_KEY=s3cret\nport=1\nDATABASE_URL=postgresql://ann:s3cret@real/shop\nPGHOST=real\n"
QUICK = ("--only", "contract", "--seconds", "10")
APP = """
import os
from pydantic import BaseModel
from raytx import App, Call, Flow, Service, Tx

class Order(BaseModel):
    id: str

class Cards(Service):
    name = "cards"
    async def prepare_charge(self, call: Call, order: Order) -> None:
        {handler}
    async def commit_charge(self, call: Call, order: Order, result: None) -> None: ...
    async def rollback_charge(self, call: Call, order: Order, result: None) -> None: ...

cards = Cards()

@Flow.define(services=[cards], example=lambda n: Order(id=str(n)))
async def buy(tx: Tx, order: Order) -> None:
    await tx.step(cards.prepare_charge, order)

app = App(flows=[buy], allow=["unstable_key"])
{on_import}
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path(".env").write_text(ENV)
    with patch.dict(os.environ):
        yield


def loaded(table):
    Path("pyproject.toml").write_text(f"[tool.raytx]\n{table}")
    env = EnvForTest(read_project())
    env.load()
    return env


@pytest.mark.parametrize(
    "table", ["env_file = '.env'", "migrate = 'make'", "database_variable = 'OTHER_URL'"]
)
def test_a_project_that_asks_for_the_file_gets_it_and_is_told_only_the_names(table, capsys):
    loaded(table)
    assert os.environ["CARD_KEY"] == "s3cret"
    assert NOWHERE in os.environ["DATABASE_URL"]
    said = capsys.readouterr().err
    assert "loaded: CARD_KEY, port; loaded without its server: DATABASE_URL; left out: PGH" in said
    assert "env_file" in said
    assert "s3cret" not in said


def test_any_other_project_is_told_what_is_left_out(capsys):
    loaded("")
    assert not {"CARD_KEY", "DATABASE_URL"} & os.environ.keys()
    said = capsys.readouterr().err
    assert "left out: CARD_KEY, port, DATABASE_URL, PGHOST" in said
    assert 'env_file = ".env"' in said


def test_the_project_may_name_another_file():
    Path("sandbox.env").write_text("CARD_KEY=sandbox")
    loaded("env_file = 'sandbox.env'")
    assert os.environ["CARD_KEY"] == "sandbox"


def traceback_of(outer, inner, message):
    frames = (f'  File "app.py", line 1, in f\n    {line}\n' for line in (outer, inner))
    return "".join(frames) + message


@pytest.mark.parametrize(
    ("failure", "is_named"),
    [
        ("KeyError: 'CARD_KEY'", True),
        ("RuntimeError: set CARD_KEY first", True),
        ("KeyError: 'port'", True),
        ("ValidationError: key: Field required", False),
        ("ValidationError: card_key: Field required", True),
        (traceback_of("Decimal(os.getenv('CARD_KEY'))", "raise TypeError", "TypeError"), True),
        (traceback_of("send()", "assert CARD_KEY", "AssertionError"), True),
        (traceback_of("fake() if CARD_KEY is None else real()", "1 / 0", "Error"), False),
        ("the port is closed", False),
        ("KeyError: 'OLD_CARD_KEY'", False),
        ("KeyError: 'PGHOST'", False),
    ],
)
def test_only_a_failure_that_names_a_variable_loads_the_file(failure, is_named):
    env = loaded("")
    if not is_named:
        env.check_failures([failure])
        return
    with pytest.raises(NeedsOtherVariables) as raised:
        env.check_failures([failure])
    assert raised.value.loading is Loading.HIDING_DATABASES


def test_a_variable_that_the_app_has_loaded_itself_is_not_the_cause():
    env = EnvForTest(Project())
    env.load()
    os.environ["CARD_KEY"] = "s3cret"
    assert env.check_failures(["ValueError: CARD_KEY is too short"]) is None


def test_the_new_process_gets_the_same_options(monkeypatch):
    calls = []
    monkeypatch.setattr(project_testing, "prove", lambda *_, **options: calls.append(options))
    words = ["a:b", "--seconds=0", "--strict", "--ignore-key=-x", "--ignore-key=a b", "--json"]
    assert CliRunner().invoke(cli, ["test", *words]).exit_code == 0
    again = command_line("a:b", calls[0]["effort"], calls[0]["setup"], as_json=True)
    assert CliRunner().invoke(cli, ["test", *again]).exit_code == 0
    first, second = ({**options, "before_report": None} for options in calls)
    assert first == second


def test_the_new_process_keeps_the_terminal_and_so_its_time_limit(monkeypatch):
    command = [sys.executable, "-c", "import sys; sys.exit(not sys.stdout.isatty())"]
    reader, writer = os.openpty()
    with os.fdopen(reader, "rb"), os.fdopen(writer, "w") as terminal:
        monkeypatch.setattr(env_for_test, "result_stream", lambda: terminal)
        assert env_for_test._run_in_place_of_this(command, {}) == 0


def test_a_signal_that_ends_the_new_process_gives_the_usual_exit_code():
    command = [sys.executable, "-c", "import signal; signal.raise_signal(signal.SIGTERM)"]
    assert env_for_test._run_in_place_of_this(command, {}) == 128 + signal.SIGTERM


def result_of(*words, handler="pass", on_import=""):
    Path("till.py").write_text(APP.format(handler=handler, on_import=on_import))
    return run_command("test", "till:app", *QUICK, *words)


def test_an_app_that_chooses_its_fake_by_an_unset_variable_keeps_it():
    ended = result_of(on_import="if os.getenv('CARD_KEY'): raise SystemExit('real provider')")
    assert ended.returncode == 0, ended.stderr
    assert "starts again" not in ended.stderr


@pytest.mark.parametrize(
    ("place", "code"),
    [
        ("handler", "os.environ['CARD_KEY']"),
        ("on_import", "key = os.getenv('CARD_KEY')\nlen(key)"),
        ("on_import", "if not os.getenv('CARD_KEY'):\n    raise SystemExit(3)"),
        ("on_import", "if not os.getenv('CARD_KEY'):\n    App(flows=[buy], allow=1)"),
    ],
)
def test_an_app_that_needs_a_variable_is_tested_again_and_gets_one_report(place, code):
    ended = result_of("--json", **{place: code})
    assert ended.returncode == 0, ended.stderr
    assert ended.stderr.count("so the test starts again") == 1
    assert json.loads(ended.stdout)["tracebacks"] == []


def test_an_import_that_fails_with_the_file_too_is_reported_once():
    ended = result_of(on_import="1 / 0")
    assert ended.returncode == 2
    assert ended.stderr.count("fails when it is imported: ZeroDivisionError") == 1


def test_an_import_error_is_final_if_the_file_has_nothing_to_add():
    Path(".env").write_text("PGHOST=real\n")
    assert loaded("").check_import_error("TypeError") is None


SCHEMA = "CREATE TABLE orders (id text)"
REFLECTING = """
import os
from dotenv import load_dotenv
from pydantic import BaseModel
from raytx import App, Call, DatabaseService, Flow, Service, Tx
from sqlalchemy import MetaData, Table, create_engine
from sqlalchemy.orm import Session

load_dotenv()
if ".invalid" in os.environ["DATABASE_URL"]:  # as the driver would say, but without a lookup
    raise OSError(f"cannot resolve {{os.environ['DATABASE_URL']}}")
engine = create_engine(os.environ["DATABASE_URL"])
orders = Table("orders", MetaData(), autoload_with=engine)

def write_directly():
    with engine.begin() as own:
        own.execute(orders.insert().values(id="escaped"))

class Order(BaseModel):
    id: str

class Books(DatabaseService):
    name = "books"
    engine = engine
    transaction_isolation = "READ COMMITTED"
    def transact_book(self, db: Session, order: Order) -> None:
        db.execute(orders.insert().values(id=order.id))

class Mail(Service):
    name = "mail"
    async def perform_send(self, call: Call, order: Order) -> None:
        {in_provider}

books, mail = Books(), Mail()

@Flow.define(services=[books, mail], example=lambda n: Order(id=str(n)))
async def buy(tx: Tx, order: Order) -> None:
    await tx.step(books.transact_book, order)
    tx.after_commit(mail.perform_send, order)

app = App(flows=[buy])
"""


@pytest.mark.parametrize(
    ("table", "driver", "in_provider"),
    [
        ("", "psycopg", "pass"),
        ("env_file = '.env'", "psycopg", "pass"),
        ("", "psycopg", "write_directly()"),
        ("", "psycopg2", "write_directly()"),
    ],
)
def test_an_app_may_read_its_database_on_import_but_no_handler_writes_there(
    postgres, table, driver, in_provider
):
    postgres_url = new_database(postgres, SCHEMA)
    Path("schema.sql").write_text(SCHEMA)
    Path("till.py").write_text(REFLECTING.format(in_provider=in_provider))
    Path("pyproject.toml").write_text(f"[tool.raytx]\n{table}")
    url = postgres_url.replace("postgresql:", f"postgresql+{driver}:")
    Path(".env").write_text(f"DATABASE_URL='{url}'")
    scratch = ("--postgres", postgres.url, "--schema", "schema.sql")
    ended = run_command("test", "till:app", *QUICK, *scratch)
    assert sql(postgres_url, "SELECT count(*) FROM orders") == 0
    said = ended.stdout + ended.stderr
    assert (ended.returncode == 0) == (in_provider == "pass"), said
    assert ("external calls are blocked" in said) == (in_provider != "pass"), said


OPEN_CONNECTION = """
import dotenv, psycopg2
dotenv.load_dotenv()
connection = psycopg2.connect(os.environ["DATABASE_URL"])
connection.autocommit = {autocommit}
cursor = connection.cursor()
cursor.execute("SELECT * FROM orders")
"""


@pytest.mark.parametrize(
    ("autocommit", "part"),
    [(True, ("--only", "contract")), (False, ("--only", "simulator", "--workers", "2"))],
)
def test_no_handler_writes_through_a_connection_that_the_import_has_left_open(
    postgres, autocommit, part
):
    url = new_database(postgres, SCHEMA)
    Path(".env").write_text(f"DATABASE_URL='{url}'")
    write = "cursor.execute('INSERT INTO orders VALUES (1)'); connection.commit()"
    ended = result_of(*part, handler=write, on_import=OPEN_CONNECTION.format(autocommit=autocommit))
    assert sql(url, "SELECT count(*) FROM orders") == 0
    assert "read-only transaction" in ended.stdout + ended.stderr
