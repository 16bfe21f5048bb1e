"""Reads a Django alias's settings as its own driver would, which is mysqlclient or PyMySQL."""

import re
from collections.abc import Collection, Iterator, Mapping
from inspect import signature
from pathlib import Path
from typing import Any, Final

import pymysql
from pymysql.constants import CLIENT

from raytx.actors.runtime.databases.mysql.mysqlclient import cursor_class_for
from raytx.actors.runtime.databases.mysql.options import (
    IGNORED,
    OF_SESSION,
    TLS,
    TLS_MODES,
    InvalidOptionError,
    normalized,
)
from raytx.errors import config_error

_KNOWN: Final = (*signature(pymysql.Connection).parameters, *TLS)
_OF_LOGIN: Final = ("user", "password", "host", "port", "socket", "database")
_IN_FILE: Final = (*_OF_LOGIN, "connect_timeout", *TLS)
_PYMYSQL_READS: Final = {*_IN_FILE, "bind_address"} - {"connect_timeout", "ssl_mode"}
_LINE: Final = re.compile(
    r"""(?:loose[-_])?([\w-]+)\s*(?:=\s*((?:"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|[^#])*))?"""
)
_ESCAPES: Final = {"b": "\b", "t": "\t", "n": "\n", "r": "\r", "s": " "}
_DEPTH_MAX: Final = 10


def options_of_django(service: str, wrapper: Any) -> dict[str, Any]:
    is_mysqlclient = wrapper.Database is not pymysql
    try:
        if wrapper.Database.__name__ not in ("pymysql", "MySQLdb"):
            raise InvalidOptionError("its backend must use mysqlclient or PyMySQL")  # noqa: TRY301 - one place words the error
        given = _with_flat_tls(wrapper.get_connection_params())
        # Django chooses this itself after connecting.
        given.pop("autocommit", None)
        given, ignored = _with_option_file(given, is_mysqlclient=is_mysqlclient)
        if not given.setdefault("client_flag", CLIENT.FOUND_ROWS) & CLIENT.FOUND_ROWS:
            given["client_flag"] |= CLIENT.FOUND_ROWS
            ignored.append("steps count the rows that they find: add FOUND_ROWS to `client_flag`")
        if given.pop("multi_statements", is_mysqlclient):
            given["client_flag"] |= CLIENT.MULTI_STATEMENTS
        if is_mysqlclient:
            _translate_for_pymysql(given)
        options = normalized(given, _KNOWN)
    except InvalidOptionError as error:
        message = f"service {service!r} cannot use its alias {wrapper.alias!r}: {error}"
        raise config_error(message, "alias") from None
    return options | {IGNORED: (*options.get(IGNORED, ()), *ignored)}


def with_alias(of_url: Mapping[str, Any], of_alias: Mapping[str, Any]) -> dict[str, Any]:
    """The URL says where and how to log in, and the alias supplies the rest."""
    kept = {name: of_alias[name] for name in (*OF_SESSION, "connect_timeout") if name in of_alias}
    if of_url.get("charset") not in (None, kept.get("charset")):
        kept.pop("collation", None)
    ignored = [*of_url.get(IGNORED, ()), *of_alias[IGNORED]]
    if of_url["ssl_mode"] == "PREFERRED" and of_alias["ssl_mode"] in TLS_MODES[2:]:
        ignored.append("the alias's `ssl` options do not apply to the URL: add ssl_mode or ssl_ca")
    # The URL's settings come last, so they override the alias's without dropping the others.
    if script := kept.get("init_command"):
        joined = _joined(script, *_statements_for(of_url), of_url.get("init_command", ""))
        of_url = {**of_url, "init_command": joined}
    return {**kept, **of_url, IGNORED: tuple(ignored)}


def _with_flat_tls(given: dict[str, Any]) -> dict[str, Any]:
    if isinstance(given.get("ssl"), bool):
        return {"ssl_mode": "REQUIRED" if given.pop("ssl") else "PREFERRED"} | given
    if isinstance(given.get("ssl"), Mapping):
        tls = {f"ssl_{name}": value for name, value in given.pop("ssl").items()}
        return ({"ssl_mode": "REQUIRED"} if tls and "ssl_ca" not in tls else {}) | tls | given
    return given


def _with_option_file(
    given: dict[str, Any], *, is_mysqlclient: bool
) -> tuple[dict[str, Any], list[str]]:
    """Add the options from `read_default_file`, and describe those that are left out."""
    if not (file := given.get("read_default_file")):
        return given, []
    groups = {given.get("read_default_group", "client").lower()}
    if is_mysqlclient:
        groups.add("client")
    found = list(options_in(Path(file), groups))
    if scripts := [value for name, value in found if name == "init_command"]:
        given["init_command"] = _joined(given.get("init_command") or "", *scripts)
    if is_mysqlclient:
        given = {name: value for name, value in found if name in _IN_FILE} | given
        del given["read_default_file"]
        given.pop("read_default_group", None)
    # Django always names a character set, which overrides the file's.
    used = {
        *(_IN_FILE if is_mysqlclient else _PYMYSQL_READS),
        "init_command",
        "default_character_set",
    }
    return given, [f"`{name}` in {file} is ignored" for name in dict(found) if name not in used]


def _translate_for_pymysql(given: dict[str, Any]) -> None:
    if not given.get("sql_mode"):
        given.pop("sql_mode", None)
    # mysqlclient uses a socket only for the local host.
    if given.get("host", "localhost") != "localhost":
        given.pop("socket", None)
        given.pop("unix_socket", None)
    # Unlike PyMySQL, it applies its other options after `init_command`.
    if script := given.get("init_command"):
        given["init_command"] = _joined(script, *_statements_for(given))
    if "cursorclass" in given:
        try:
            given["cursorclass"] = cursor_class_for(given["cursorclass"])
        except TypeError as error:
            raise InvalidOptionError(f"cursorclass: {error}") from None


def _statements_for(options: Mapping[str, Any]) -> list[str]:
    forms = {
        "charset": "SET NAMES '{}'",
        "collation": "SET collation_connection = '{}'",
        "sql_mode": "SET sql_mode = '{}'",
    }
    return [form.format(options[name]) for name, form in forms.items() if options.get(name)]


def _joined(*scripts: str) -> str:
    """A script may end with a comment."""
    return "\n;".join(filter(None, scripts))


def options_in(file: Path, groups: Collection[str], depth: int = 0) -> Iterator[tuple[str, str]]:
    """Yield the names and values in these groups. As in the drivers, a missing file has none.

    This reads the file as MySQL's client library does. PyMySQL reads only a part of it.
    """
    try:
        lines = file.expanduser().read_text(errors="replace").splitlines()
    except OSError:
        return
    group = ""
    for line in map(str.strip, lines):
        if (found := re.fullmatch(r"!include(dir)?\s+(.+)", line)) and depth < _DEPTH_MAX:
            is_folder = bool(found[1])
            path = Path(found[2])
            included = sorted(path.glob("*.cnf")) if is_folder else [path]
            for other in included:
                yield from options_in(other, groups, depth + 1)
        elif line.startswith("["):
            group = line[1:].partition("]")[0].strip().lower()
        elif group in groups and (found := _LINE.match(line)):
            yield found[1].lower().replace("-", "_"), _value_of(found[2])


def _value_of(text: str | None) -> str:
    if text is None:
        return "1"
    unquoted = re.sub(r"""^(["'])(.*)\1$""", r"\2", text.strip())
    return re.sub(r"""\\([btnrs"'\\])""", lambda found: _ESCAPES.get(found[1], found[1]), unquoted)
