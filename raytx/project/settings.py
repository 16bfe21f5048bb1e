"""The table `[tool.raytx]` in a project's pyproject.toml."""

import re
import tomllib
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, time
from pathlib import Path
from typing import Any, Final

from raytx.app_code.django_setup import PYPROJECT as PYPROJECT
from raytx.errors import DefiniteError, config_error
from raytx.project.env_file import ENV_FILE
from raytx.values.text_files import UnreadableFileError, read_text
from raytx.values.time_forms import read_iso

_KEYS: Final = (
    "app",
    "schema",
    "migrate",
    "database_variable",
    "database_driver",
    "env_file",
    "django_settings",
)
# These take other values than text.
_OTHER_KEYS: Final = ("in_process", "test_now", "test_ordinary_role")
_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,47}")
_MODULE: Final = re.compile(r"(?!.*\.py$)\w+(\.\w+)*")

TODAY: Final = "today"
_YEARS: Final = range(1971, 3000)
EXPECTED_DATE: Final = (
    f'must be "{TODAY}", a date such as 2027-03-01, or a time such as 2027-03-01T09:30+01:00, in '
    f"the years {_YEARS[0]} to {_YEARS[-1]}"
)


@dataclass(frozen=True, kw_only=True)
class Project:
    """The settings under `[tool.raytx]` in a project's pyproject.toml.

    Attributes:
        folder: the folder with that file.
        app: the app's import path.
        schema: a file of SQL, or a folder with a SERVICE.sql for each service.
        migrate: the shell command that creates and changes the tables, in place of a `schema`.
        database_variables: the variables from which the app reads the URLs of its databases.
        database_driver: the SQLAlchemy driver that those URLs name, such as "asyncpg".
        env_file: the file of variables, if the project names one.
        django_settings: the settings module with which raytx sets Django up.
        test_now: when the simulated clock begins, in `raytx test` and in scenarios with a schema.
            On real databases, the default is the present time.
        test_ordinary_role: whether the handlers of each `DatabaseService` run there under a role
            that owns the tables, but is no superuser.
    """

    folder: Path = Path()
    app: str = ""
    schema: Path | None = None
    migrate: str = ""
    database_variables: tuple[str, ...] = ()
    database_driver: str = ""
    env_file: Path | None = None
    test_now: datetime | None = None
    test_ordinary_role: bool = False
    django_settings: str = ""

    @property
    def env_path(self) -> Path:
        """The file of variables, which is `.env` by default. It need not exist."""
        return self.env_file or self.folder / ENV_FILE


def read_project(
    folder: Path = Path(), *, app: str | None = None, schema: Path | None = None
) -> Project:
    """Read a folder's project, which may be empty. A command's arguments replace its settings."""
    table = _table(folder / PYPROJECT)
    project = Project(
        folder=folder,
        app=app or table.get("app", ""),
        schema=folder / table["schema"] if "schema" in table else None,
        migrate=table.get("migrate", ""),
        database_variables=tuple(dict.fromkeys(_listed(table.get("database_variable", [])))),
        database_driver=table.get("database_driver", ""),
        env_file=folder / table["env_file"] if "env_file" in table else None,
        test_now=parse_now(str(table.get("test_now", ""))),
        test_ordinary_role=table.get("test_ordinary_role", False),
        django_settings=table.get("django_settings", ""),
    )
    if not schema:
        return project
    # A project that names `migrate` gets its variables even when that command is left out.
    env_file = project.env_path if project.migrate else project.env_file
    return replace(project, schema=schema, migrate="", env_file=env_file)


def project_here() -> Project:
    """Return this folder's project, which is empty while its pyproject.toml has a mistake."""
    try:
        return read_project()
    except DefiniteError:
        return Project()


def app_for_one_process(chosen: str | None, note: Callable[[str], None]) -> str:
    """Return this folder's app if `in_process` applies to it, whatever mistakes other keys have.

    `chosen` is the app that a command names. The result is "" for any other than the project's.
    """
    try:
        table = _unchecked_table(PYPROJECT)
    except DefiniteError as error:
        with suppress(OSError):
            if b"in_process" in PYPROJECT.read_bytes():
                note(f"`in_process` is ignored: {error.message}")
        return ""
    wanted = table.get("in_process", False)
    app = table.get("app")
    if wanted is False:
        return ""
    if wanted is not True or not (app and isinstance(app, str)):
        note(f"{PYPROJECT}: `in_process` is ignored: it must be true or false, and needs an `app`")
        return ""
    return app if chosen in (None, "", app) else ""


def env_path_here() -> Path:
    return project_here().env_path


def require_app(project: Project) -> Project:
    if not project.app:
        raise config_error(
            'no app is named: give MODULE:APP, or set app = "MODULE:APP" under [tool.raytx] in '
            "this folder's pyproject.toml. `raytx new FOLDER` creates such a project"
        )
    return project


def _unchecked_table(file: Path) -> dict[str, Any]:
    if not file.exists():
        return {}
    try:
        return dict(tomllib.loads(read_text(file)).get("tool", {}).get("raytx", {}))
    except UnreadableFileError as error:
        raise config_error(f"{file} {error}") from None
    except (ValueError, TypeError, AttributeError) as error:
        raise config_error(f"{file}: the table [tool.raytx] cannot be read: {error}") from None


def _table(file: Path) -> dict[str, Any]:
    table = _unchecked_table(file)
    for key, value in table.items():
        check = _problem_of_other_key if key in _OTHER_KEYS else _problem_of
        if problem := check(key, value):
            raise _mistake(file, key, problem)
    if "schema" in table and "migrate" in table:
        raise _mistake(file, "migrate", "takes the place of `schema`: remove one of the two")
    return table


def _problem_of(key: str, value: object) -> str:
    if key not in _KEYS:
        return f"is unknown: use {', '.join(f'`{known}`' for known in _KEYS + _OTHER_KEYS)}"
    if key == "database_variable":
        are_names = all(isinstance(one, str) and _NAME.fullmatch(one) for one in _listed(value))
        return "" if are_names else 'must be a name such as "DATABASE_URL", or a list of names'
    if key == "env_file":
        return "" if isinstance(value, str) and value else 'must be a file, such as ".env"'
    if not isinstance(value, str):
        return "must be text"
    if key == "django_settings" and not _MODULE.fullmatch(value):
        return 'must be a module such as "mysite.settings"'
    is_bad_driver = key == "database_driver" and not _NAME.fullmatch(value)
    return 'must be a name such as "asyncpg"' if is_bad_driver else ""


def _problem_of_other_key(key: str, value: object) -> str:
    if key == "test_now":
        return "" if isinstance(value, str | date) and parse_now(str(value)) else EXPECTED_DATE
    return "" if isinstance(value, bool) else "must be true or false"


def _listed(value: object) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _mistake(file: Path, key: str, problem: str) -> DefiniteError:
    return config_error(f"{file}: `{key}` under [tool.raytx] {problem}")


def parse_now(text: str) -> datetime | None:
    """Return None if the text is invalid. A date means its midnight, and the default is UTC."""
    if text == TODAY:
        return datetime.combine(datetime.now(UTC), time(), UTC)
    found = read_iso(text)
    if found is None or found.year not in _YEARS:
        return None
    return found.replace(tzinfo=found.tzinfo or UTC, microsecond=0).astimezone(UTC)


def format_now(now: datetime) -> str:
    return f"{now:%Y-%m-%dT%H:%M:%S}".removesuffix("T00:00:00")
