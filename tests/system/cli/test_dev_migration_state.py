"""After a save, `raytx dev` runs Alembic or Django only if there is a migration to apply."""

import re
from contextlib import contextmanager

import psycopg
import pytest

from dev_terminal import RUNNING, STOPPED, dev_terminal
from integration.user_programs import run
from raytx.cli.dev.private_server import stop_server

pytestmark = pytest.mark.usefixtures("postgres_installed")
COUNT_RUN = 'print(end=".", file=open("runs", "a"), flush=True)\n'
REVISION = """
from alembic import op

revision, down_revision = "notes", "first_tables"

def upgrade():
    op.execute("CREATE TABLE notes (size innt)")
"""
DJANGO_MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    operations = [migrations.RunSQL("CREATE TABLE notes (size innt)")]
"""
# The file that only the command runs, a new migration, and SQL that reverts its record.
TEMPLATES = {
    "shop": (
        "migrations/env.py",
        ("migrations/versions/notes.py", REVISION),
        "UPDATE alembic_version SET version_num = 'first_tables'",
    ),
    "django": (
        "manage.py",
        ("shop/migrations/0002_notes.py", DJANGO_MIGRATION),
        "DELETE FROM django_migrations WHERE name = '0002_notes'",
    ),
}


@contextmanager
def developing(folder, template):
    """Yield the terminal and a connection. The file `runs` gets a dot for each migration run."""
    run(folder, "-m", "raytx.cli.main", "new", ".", "--template", template)
    command = folder / TEMPLATES[template][0]
    command.write_text(COUNT_RUN + command.read_text())
    try:
        with dev_terminal(folder) as dev:
            url = re.search("DATABASE_URL='(.*)'", dev.expect(RUNNING))[1]
            with psycopg.connect(url.replace("+psycopg", ""), autocommit=True) as database:
                yield dev, database
    finally:
        stop_server(folder / "raytx-data", deletes=True)


def save_app(dev, then=RUNNING):
    return dev.edit("shop/app.py", "\napp = ", "\n\napp = ", then)


def runs(dev):
    return len((dev.folder / "runs").read_text())


def has_table(database, name):
    return database.execute("SELECT to_regclass(%s) IS NOT NULL", [name]).fetchone()[0]


@pytest.mark.parametrize("template", TEMPLATES)
def test_a_save_migrates_whenever_a_migration_is_pending_and_only_then(tmp_path, template):
    _, (name, migration), reverting = TEMPLATES[template]
    with developing(tmp_path, template) as (dev, database):
        save_app(dev)
        assert runs(dev) == 1

        (tmp_path / "saved.tmp").write_text(migration)
        (tmp_path / "saved.tmp").replace(tmp_path / name)
        assert 'type "innt" does not exist' in dev.expect(STOPPED)
        assert 'type "innt" does not exist' in save_app(dev, STOPPED)
        dev.edit(name, "innt", "int")
        assert has_table(database, "notes")
        save_app(dev)
        assert runs(dev) == 4

        database.execute("DROP TABLE notes")
        database.execute(reverting)
        save_app(dev)
        assert has_table(database, "notes")


def test_a_newly_installed_django_app_is_migrated(tmp_path):
    with developing(tmp_path, "django") as (dev, database):
        dev.edit("config/settings.py", '"shop",', '"shop", "django.contrib.sites",')
        assert has_table(database, "django_site")
        assert "SyntaxError" in dev.edit("shop/models.py", "import models", "import", STOPPED)
