"""Reads a project's own settings: `[tool.raytx]` in pyproject.toml, and the file `.env`."""

import io
import os
import tomllib
from pathlib import Path
from typing import Final, NamedTuple

from raytx.orchestrator.errors import config_error
from raytx.orchestrator.extras import from_extra
from raytx.orchestrator.values.text_files import UnreadableFileError, read_text

PYPROJECT, ENV_FILE = Path("pyproject.toml"), Path(".env")
_KEYS: Final = ("app", "schema")


class Project(NamedTuple):
    app: str
    schema: Path | None


def read_project(app: str | None, schema: Path | None) -> Project:
    """Complete a command's arguments from the pyproject.toml of the working directory."""
    table = _table()
    if not (app := app or table.get("app")):
        raise config_error(
            'no app is named: give MODULE:APP, or set app = "MODULE:APP" under [tool.raytx] in '
            "this folder's pyproject.toml. `raytx new FOLDER` creates such a project"
        )
    return Project(app, schema or (Path(table["schema"]) if "schema" in table else None))


def load_env(file: Path = ENV_FILE) -> None:
    """Set the file's variables, except those that are set already."""
    # A virtual environment may have the same name.
    if not file.is_file():
        return
    with from_extra("dev", f"reading {file}"):
        from dotenv import dotenv_values  # noqa: PLC0415 - it is an extra
    try:
        text = io.StringIO(read_text(file), newline=None)
        for name, value in dotenv_values(stream=text).items():
            if value is not None:
                os.environ.setdefault(name, value)
    except UnreadableFileError as error:
        raise config_error(f"{file} {error}") from None
    except ValueError as error:
        raise config_error(f"{file} has an invalid variable: {error}") from None


def _table() -> dict[str, str]:
    if not PYPROJECT.exists():
        return {}
    try:
        table = dict(tomllib.loads(read_text(PYPROJECT)).get("tool", {}).get("raytx", {}))
    except UnreadableFileError as error:
        raise config_error(f"{PYPROJECT} {error}") from None
    except (ValueError, TypeError, AttributeError) as error:
        raise config_error(f"{PYPROJECT}: the table [tool.raytx] cannot be read: {error}") from None
    for key, value in table.items():
        if key not in _KEYS or not isinstance(value, str):
            problem = "must be text" if key in _KEYS else "is unknown: use `app` or `schema`"
            raise config_error(f"{PYPROJECT}: `{key}` under [tool.raytx] {problem}")
    return table
