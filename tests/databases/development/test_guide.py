"""The example in the guide prints what the guide shows, and passes `raytx test`."""

import sys
from runpy import run_path
from types import ModuleType
from unittest.mock import Mock

import pytest

from databases.banks import BanksRig, new_database, sql
from integration.user_programs import run
from manual import ROOT, blocks, write_examples
from raytx.testing.postgres_server import PostgresServer

PAGE = (ROOT / "docs/how-to/own-databases.md").read_text()
SEVERAL = (ROOT / "docs/how-to/several-databases.md").read_text()


SITE_SETTINGS = """
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "site"}}
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes"]
"""
# This module sets Django up itself, as it had to before `django_settings`.
DJANGO_STAFF = """
import os
import django
from django.contrib.auth import get_user_model
from psycopg import Connection
from raytx import DjangoService, Refused

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "site_settings")
django.setup()

class Staff(DjangoService):
    name = "staff"
    transaction_isolation = "READ COMMITTED"
    commits_last = True

    def transact_promote(self, db: Connection, username: str) -> int | Refused:
        user, _ = get_user_model().objects.select_for_update().get_or_create(username=username)
        if user.is_staff:
            return Refused("ALREADY_STAFF")
        user.is_staff = True
        user.save()
        return int(user.pk)
"""
PROMOTE_TWICE = """
from django.core.management import call_command
from django_staff import Staff
from pydantic import RootModel
from raytx import App, Flow, connect

async def promote(tx, name):
    return await tx.step("staff.promote", name.root)

call_command("migrate", verbosity=0)
flow = Flow(name="promote", input=RootModel[str], run=promote, services=[Staff()])
with connect("data", app=App(flow.services, [flow]), in_process=True) as client:
    for _ in range(2):
        outcome = client.submit(flow, flow.input("ann")).outcome()
        print(outcome.code or outcome.value)
"""


@pytest.fixture(scope="module")
def default_server(postgres_installed):
    with PostgresServer(fsync="off") as started:
        yield started


def test_django_staff_with_the_site_settings(default_server, tmp_path, monkeypatch):
    (tmp_path / "site_settings.py").write_text(SITE_SETTINGS)
    (tmp_path / "django_staff.py").write_text(DJANGO_STAFF)
    default_server.sql("CREATE DATABASE site")
    monkeypatch.setenv("PGHOST", str(default_server.directory))
    monkeypatch.setenv("PGUSER", "postgres")
    assert run(tmp_path, "-c", PROMOTE_TWICE) == ["1", "ALREADY_STAFF"]


@pytest.fixture
def with_members(rig, tmp_path, monkeypatch):
    """Return a function that runs an example which imports the guide's `members` module."""
    write_examples(tmp_path)
    sql(rig.urls[0], "CREATE TABLE members (name text PRIMARY KEY)")
    monkeypatch.setenv("DATABASE_URL", rig.urls[0])
    monkeypatch.setitem(sys.modules, "members", module := ModuleType("members"))
    vars(module).update(run_path(str(tmp_path / "members.py")))
    return lambda name: run_path(str(tmp_path / name))


def test_members_service_with_the_engine_of_members(rig, with_members):
    async def join(tx, pays):
        await tx.step("members.sign_up", "ann")
        await tx.step("cards.charge", "visa" if pays else "bad")

    rig.east = with_members("members_service.py")["Members"]()
    assert [rig.run(join, pays).code for pays in (0, 1, 1)] == ["DECLINED", "", "NAME_TAKEN"]


def test_one_database_needs_no_setting(default_server, tmp_path, monkeypatch):
    follow(PAGE, "sales.py", default_server, tmp_path, monkeypatch)


def test_two_databases_commit_together(server, tmp_path, monkeypatch):
    follow(SEVERAL, "two_databases.py", server, tmp_path, monkeypatch)


def follow(page, script, server, tmp_path, monkeypatch):
    """Create a page's databases, run its script, and run its `raytx test`."""
    write_examples(tmp_path)
    for schema in blocks("sql", page):
        name = schema.split()[1].removesuffix(".sql")
        monkeypatch.setenv(f"RAYTX_{name.upper()}_URL", new_database(server, schema))
    shown, *_, test = blocks("console", page)
    assert run(tmp_path, script) == shown.partition(f"{script}\n")[2].splitlines()
    words = test.split()[2:]
    words[words.index("--seconds") + 1] = "10"
    assert "runs of the flow" in "".join(run(tmp_path, "-m", "raytx.cli.main", *words, "--strict"))


def test_the_wallet_on_mysql_needs_only_the_listed_privileges(mysql, tmp_path, monkeypatch):
    async def pay(tx):
        await tx.step("wallet.debit", "ann", 60)

    write_examples(tmp_path)
    (grants,) = blocks("sql", (ROOT / "docs/how-to/mysql.md").read_text())
    purses = "purses (owner char(3), balance int); INSERT INTO purses VALUES ('ann', 100)"
    sql(mysql.url, f"CREATE DATABASE wallet; USE wallet; CREATE TABLE {purses}")
    sql(mysql.url, f"CREATE USER shop; GRANT SELECT, UPDATE ON wallet.purses TO shop; {grants}")
    monkeypatch.setenv("RAYTX_WALLET_URL", f"mysql://shop@/wallet?unix_socket={mysql.socket}")
    with BanksRig(mysql, tmp_path / "data") as rig:
        rig.east = run_path(str(tmp_path / "wallet.py"))["Wallet"]()
        assert [rig.run(pay).code for _ in range(2)] == ["", "NO_FUNDS"]


def test_the_lines_for_alembic_exclude_only_the_tables_of_raytx():
    (diff,) = blocks("diff", PAGE)
    added = "\n".join(line[1:] for line in diff.splitlines() if line.startswith("+"))
    context = Mock()
    exec(added, {"context": context, "connection": None, "target_metadata": None})
    includes = context.configure.call_args.kwargs["include_name"]
    names = ("raytx_receipts", "raytx_marks", "orders")
    assert [name for name in names if includes(name, "table", {})] == ["orders"]
    assert includes(None, "schema", {})
