"""Tells whether Alembic or Django has anything to migrate, without starting their commands.

Each tool lists its migrations in this process, and records the applied ones in a table.
"""

# ruff: noqa: PLC0415 - a project has at most one of these tools

import os
import sys
from collections.abc import Iterable, Iterator
from typing import Final

from raytx.orchestrator.app_code.django_setup import PYPROJECT, set_up_django
from raytx.project.settings import Project
from raytx.testing.private_databases import tables
from raytx.testing.private_databases.guarded_server import GuardedServer

_ALEMBIC: Final = ("alembic upgrade head", "alembic upgrade heads")
_DJANGO: Final = "python manage.py migrate"
# A project may rename Alembic's table, but not its column.
_ALEMBIC_TABLES: Final = """SELECT oid::regclass::text FROM pg_class WHERE relkind = 'r'
AND oid IN (SELECT attrelid FROM pg_attribute WHERE attname = 'version_num')"""
_DJANGO_TABLES: Final = """SELECT oid::regclass::text FROM pg_class WHERE relkind = 'r'
AND relname = 'django_migrations'"""


def is_up_to_date(project: Project, server: GuardedServer, databases: Iterable[str]) -> bool:
    """Whether the project's `migrate` is known to have no migration left to apply."""
    try:
        if project.migrate in _ALEMBIC:
            heads = _alembic_heads()
            records = _records(server, databases, _ALEMBIC_TABLES, "version_num")
            verdicts = [applied == heads for applied in records]
        elif project.migrate == _DJANGO and project.django_settings:
            migrations = _django_migrations(project.django_settings)
            records = _records(server, databases, _DJANGO_TABLES, "app, name")
            verdicts = [applied >= migrations for applied in records]
        else:
            return False
    except Exception:  # noqa: BLE001 - the command reports a broken migration or setting
        return False
    return bool(verdicts) and all(verdicts)


def _alembic_heads() -> set[tuple[str, ...]]:
    from alembic.config import Config
    from alembic.script import ScriptDirectory

    # Alembic adds its `prepend_sys_path`, which is not meant for the app.
    path = list(sys.path)
    try:
        config = Config(os.environ.get("ALEMBIC_CONFIG", "alembic.ini"), toml_file=PYPROJECT)
        return {(head,) for head in ScriptDirectory.from_config(config).get_heads()}
    finally:
        sys.path[:] = path


def _django_migrations(settings: str) -> set[tuple[str, ...]]:
    from django.db.migrations.loader import MigrationLoader

    # The command also does this before it migrates, so it cannot depend on the tables.
    set_up_django(settings)
    loader = MigrationLoader(None, load=False)
    loader.load_disk()
    return set(loader.disk_migrations)


def _records(
    server: GuardedServer, databases: Iterable[str], finding: str, columns: str
) -> Iterator[set[tuple[str, ...]]]:
    """Yield the rows of each table that the query `finding` names."""
    for database in databases:
        with tables.connected(server, database) as connection:
            for (table,) in connection.rows(finding):
                rows = connection.rows(f"SELECT {columns} FROM {table}")  # noqa: S608 - it is quoted
                yield set(map(tuple, rows))
