"""The table `[tool.raytx]`."""

from pathlib import Path

import pytest

from raytx import DefiniteError
from raytx.project.settings import read_project, require_app


def read(folder, text, **arguments):
    (folder / "pyproject.toml").write_text(f"[tool.raytx]\n{text}")
    return require_app(read_project(folder, **arguments))


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "no app is named"),
        ("app = 1", "must be text"),
        ("ap = ''", "unknown"),
        ("[", "read"),
        ("schema = 'a'\nmigrate = 'b'", "remove one"),
        ("database_variable = 'postgresql:///shop'", "must be a name"),
        ("database_variable = [1]", "must be a name"),
        ("database_driver = 'postgresql+asyncpg'", "must be a name"),
    ],
)
def test_a_mistake_in_the_table_is_named(tmp_path, text, problem):
    with pytest.raises(DefiniteError, match=problem):
        read(tmp_path, text)


def test_the_schema_is_relative_to_the_project_and_an_option_replaces_the_migration(tmp_path):
    assert read(tmp_path, "app = 'a:b'\nschema = 'sql'").schema == tmp_path / "sql"
    project = read(tmp_path, "migrate = 'up'", app="a:b", schema=Path("other"))
    assert project.schema == Path("other")
    assert project.migrate == ""
