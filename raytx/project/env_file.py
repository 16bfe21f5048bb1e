"""A project's file `.env`. A variable that is already set wins, also inside `${...}`."""

import io
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from raytx.errors import config_error
from raytx.extras import from_extra
from raytx.values.text_files import UnreadableFileError, read_text

ENV_FILE: Final = Path(".env")
# The variables with which libpq completes an address, or changes a connection.
LIBPQ_VARIABLE: Final = re.compile(
    r"PG(HOST|HOSTADDR|PORT|DATABASE|USER|PASSWORD|PASSFILE|SERVICE|SERVICEFILE|OPTIONS|APPNAME"
    r"|SSL\w+|REQUIRE\w+|GSS\w+|KRBSRVNAME|CHANNELBINDING|CONNECT_TIMEOUT|CLIENTENCODING|TZ|GEQO"
    r"|TARGETSESSIONATTRS|LOADBALANCEHOSTS|DATESTYLE|M(IN|AX)PROTOCOLVERSION)"
)
_ADDRESS_VARIABLE: Final = re.compile(r"RAYTX_(DATA|\w+_URL)")
# Many projects build an address from parts, such as DB_HOST or POSTGRES_SERVER.
_HOST_VARIABLE: Final = re.compile(
    r"(\w+_)?(DB|DATABASE|SQL|PG|POSTGRES(QL)?|MYSQL|MARIADB|RDS)_(\w+_)?(HOST|HOSTNAME|SERVER)",
    re.IGNORECASE,
)
_DATABASE_URL: Final = re.compile(
    r"\s*(?P<scheme>(postgres(ql)?|postgis|pgsql|psql|mysql2?|mariadb)(\+\w+)?)://"
    r"((?P<user>[^:@/?]*)(:.*)?@)?[^/?]*(?P<path>[^?]*)(\?(?P<query>.*))?",
    re.IGNORECASE | re.DOTALL,
)
_CONNINFO: Final = re.compile(r"\s*(\w+=\S*\s+)*dbname=\S+(\s+\w+=.*)?\s*", re.DOTALL)
# No name under `.invalid` can be resolved, and a failed connection quotes this one.
NOWHERE: Final = "raytx-hides-real-databases.invalid"


def read_env(file: Path = ENV_FILE) -> dict[str, str]:
    """Return the file's variables that are not set yet."""
    # A virtual environment may have the same name.
    if not file.is_file():
        return {}
    with from_extra("dev", f"reading {file}"):
        from dotenv.main import DotEnv  # noqa: PLC0415 - it is an extra
    try:
        text = io.StringIO(read_text(file), newline=None)
    except UnreadableFileError as error:
        raise config_error(f"{file} {error}") from None
    # Unlike `dotenv_values`, this lets the environment win inside `${...}`.
    values = DotEnv(None, stream=text, override=False).dict()
    return {
        name: value
        for name, value in values.items()
        if value is not None and name not in os.environ
    }


def load_env(file: Path = ENV_FILE) -> None:
    set_variables(read_env(file), file)


def load_env_for_tests(file: Path = ENV_FILE) -> None:
    set_variables(for_tests(read_env(file)), file)


def for_tests(variables: Mapping[str, str]) -> dict[str, str]:
    """Leave out the addresses of services, deployments and databases.

    An app may need its own variable for a database when it is imported, so that one stays, and
    leads nowhere.
    """
    kept = {
        name: value
        for name, value in variables.items()
        if not (_ADDRESS_VARIABLE.fullmatch(name) or LIBPQ_VARIABLE.fullmatch(name))
    }
    return leading_nowhere(kept)


def leading_nowhere(variables: Mapping[str, str]) -> dict[str, str]:
    """Replace the servers and passwords in databases' addresses. Other values are unchanged."""
    return {
        name: NOWHERE if _HOST_VARIABLE.fullmatch(name) else _without_server(value)
        for name, value in variables.items()
    }


def _without_server(value: str) -> str:
    if _CONNINFO.fullmatch(value):
        return f"host={NOWHERE} dbname=hidden"
    if (url := _DATABASE_URL.fullmatch(value)) is None:
        return value
    # `raytx test` applies the session's settings, such as a search path, to its scratch database.
    settings = [one for one in (url["query"] or "").split("&") if one.startswith("options=")]
    user = f"{url['user']}@" if url["user"] else ""
    address = f"{url['scheme']}://{user}{NOWHERE}{url['path']}"
    return "?".join([address, *settings[:1]])


def set_variables(variables: dict[str, str], file: Path) -> None:
    try:
        os.environ.update(variables)
    except (ValueError, OSError) as error:
        raise config_error(f"{file} has an invalid variable: {error}") from None
