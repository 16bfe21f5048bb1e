"""The table `[tool.raytx]`."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from raytx import DefiniteError
from raytx.project.settings import format_now, parse_now, read_project, require_app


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
        ("test_now = 'tomorrow'", "a date such as"),
        ("test_now = 1970-01-01", "a date such as"),
        ("test_now = 20270301", "a date such as"),
        ("test_ordinary_role = 'shop'", "true or false"),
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


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("2027-03-01", "2027-03-01"),
        ("'2027-03-01T09:30'", "2027-03-01T09:30:00"),
        ("2027-03-01T00:30:00.5+01:00", "2027-02-28T23:30:00"),
    ],
)
def test_the_date_of_tests_is_replayed_in_utc(tmp_path, value, text):
    now = read(tmp_path, f"app = 'a:b'\ntest_now = {value}").test_now
    assert format_now(now) == text
    assert parse_now(text) == now


def test_today_begins_at_midnight():
    today = parse_now("today")
    assert timedelta() <= datetime.now(UTC) - today < timedelta(days=1, minutes=1)
    assert "T" not in format_now(today)
