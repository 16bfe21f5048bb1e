"""A project with its own engine and a migration command, under every command."""

import re

import psycopg
import pytest

from dev_terminal import RUNNING, STOPPED, dev_terminal
from integration.user_programs import run
from manual import block_with, blocks
from raytx.cli.dev.private_server import stop_server

pytestmark = pytest.mark.usefixtures("postgres_installed")
RAYTX = ("-m", "raytx.cli.main")
ELSEWHERE = "postgresql://shop@/real?host=/nonexistent"
MIGRATE = """
import os, psycopg
with psycopg.connect(os.environ["DATABASE_URL"]) as db:
    db.execute("CREATE TABLE IF NOT EXISTS notes (name text)")
"""
ORDERS = """
import os
import sqlalchemy as sa
from pydantic import BaseModel
from sqlalchemy.orm import Session
from raytx import App, DatabaseService, Flow, Tx

GREETING = os.environ["GREETING"]
engine = sa.create_engine(os.environ["DATABASE_URL"].replace("://", "+psycopg://"))
notes = sa.Table("notes", sa.MetaData(), autoload_with=engine) if GREETING == "reflect" else None

class Note(BaseModel):
    name: str

class Notes(DatabaseService):
    name, engine = "notes", engine
    transaction_isolation = "READ COMMITTED"

    def transact_add(self, db: Session, note: Note) -> None:
        db.execute(sa.text("INSERT INTO notes (name) VALUES (:name)"), {"name": note.name})

service = Notes()

@Flow.define(services=[service], example=lambda number: Note(name=f"n{number}"))
async def add(tx: Tx, note: Note) -> None:
    await tx.step(service.transact_add, note)

app = App(flows=[add])
"""
TESTS = """
import pytest
from shop.orders import engine

@pytest.mark.parametrize("name", "ab")
def test_each_test_has_a_new_database(client, name):
    assert client.submit("add", {"name": name}).applied().answer().committed
    with engine.connect() as db:
        assert db.exec_driver_sql("SELECT name FROM notes").all() == [(name,)]
"""


@pytest.fixture
def project(tmp_path):
    settings = block_with("database_variable =")
    files = {
        "pyproject.toml": settings.replace("alembic upgrade head", "python migrate.py"),
        "migrate.py": MIGRATE,
        "shop/orders.py": ORDERS,
        "tests/conftest.py": next(block for block in blocks("py") if "load_project(" in block),
        "tests/test_orders.py": TESTS,
        ".env": f"GREETING=hello\nDATABASE_URL={ELSEWHERE}\nRAYTX_NOTES_URL={ELSEWHERE}\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    yield tmp_path
    stop_server(tmp_path / "raytx-data", deletes=True)


def test_the_tests_get_the_variables_but_private_databases(project):
    assert "2 passed" in run(project, "-m", "pytest")[-1]
    run(project, *RAYTX, "test", "shop.orders:add", "--only", "contract")


def test_a_service_that_would_use_a_real_database_is_refused(project):
    (project / "shop/orders.py").write_text(
        ORDERS.replace('os.environ["DATABASE_URL"]', repr(ELSEWHERE))
    )
    lines = run(project, *RAYTX, "test", fails=True)
    assert "would use real on /nonexistent instead of a private database" in " ".join(lines)


def test_a_migration_cannot_reach_another_server(project, postgres):
    hard_coded = MIGRATE.replace('os.environ["DATABASE_URL"]', repr(postgres.url))
    (project / "migrate.py").write_text(hard_coded)
    lines = run(project, *RAYTX, "test", fails=True)
    assert postgres.sql("SELECT to_regclass('notes')") is None
    assert "must read its URL from DATABASE_URL" in " ".join(lines)


def test_dev_migrates_its_own_database_after_each_save_but_no_other(project):
    (project / ".env").write_text("GREETING=reflect\nPGSSLMODE=require\nRAYTX_DATA=other\n")
    with dev_terminal(project) as dev:
        shown = dev.expect(RUNNING)
        assert ".env sets RAYTX_DATA" in shown
        url = re.search("DATABASE_URL='(.*)'", shown)[1]
        dev.submit("add", "first", name="a")
        dev.expect("committed  add  first")
        assert "audit ok" in run(project, *RAYTX, "audit")
        change = '(name text); ALTER TABLE notes ADD IF NOT EXISTS size innt DEFAULT 3")'
        failure = dev.edit("migrate.py", '(name text)")', change, STOPPED)
        assert 'type "innt" does not exist' in failure
        dev.edit("migrate.py", "innt", "int")
        with psycopg.connect(url) as database:
            assert database.execute("SELECT * FROM notes").fetchall() == [("a", 3)]
    (project / ".env").write_text(f"GREETING=reflect\nDATABASE_URL={url}\n")
    with dev_terminal(project, "--fresh") as dev:
        assert f"DATABASE_URL='{url}'" in dev.expect(RUNNING)
        with psycopg.connect(url) as database:
            assert database.execute("SELECT * FROM notes").fetchall() == []
        supplied = f"hello\nDATABASE_URL={ELSEWHERE}"
        dev.edit(".env", f"reflect\nDATABASE_URL={url}", supplied, "runs no migration")
