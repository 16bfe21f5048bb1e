"""Reads a MySQL address from a URL or from Django's settings, and turns it into PyMySQL's options.

The options use libpq's `dbname`, so that code outside the dialects can name the database. They have
`ssl_mode` in place of PyMySQL's flags, with which a CA alone would verify nothing.
"""

import re
import ssl
from collections.abc import Mapping
from inspect import signature
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

import pymysql
from pymysql.constants import CLIENT

from raytx.actors.runtime.databases.dialect import DIALECT, MYSQL
from raytx.orchestrator.errors import config_error

NOT_MARIADB: Final = (
    "MariaDB cannot take part, because a crash during an XA transaction can stop its replication: "
    "use MySQL 8.4 or later, or write a Service whose handlers undo their own changes"
)
_FORM: Final = "it must have the form mysql://USER:PASSWORD@HOST:PORT/DATABASE"
_FILES: Final = ("ssl_ca", "ssl_capath", "ssl_cert", "ssl_key")
_TLS: Final = (*_FILES, "ssl_key_password", "ssl_cipher", "ssl_mode")
_FLAGS: Final = ("ssl_disabled", "ssl_verify_cert", "ssl_verify_identity")
_IN_URL: Final = (
    *("unix_socket", "user", "password", "charset", "collation", "sql_mode", "init_command"),
    *("connect_timeout", "read_default_file", "read_default_group", *_TLS, *_FLAGS),
)
# The spellings of MySQL's own clients, of SQLAlchemy and of mysqlclient.
_SYNONYMS: Final = {
    "socket": "unix_socket",
    "sslmode": "ssl_mode",
    "ssl_check_hostname": "ssl_verify_identity",
    "ssl_verify_mode": "ssl_verify_cert",
    "ssl_password": "ssl_key_password",
    "database": "dbname",
    "db": "dbname",
    "passwd": "password",
}
# raytx chooses these for its own connections.
_IGNORED: Final = ("conv", "autocommit", "read_timeout", "write_timeout", "client_flag")
_MODES: Final = ("DISABLED", "PREFERRED", "REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY")
_TRUTHS: Final = dict.fromkeys(("true", "1", "yes", "on", "required"), True) | dict.fromkeys(
    ("false", "0", "no", "off", "none"), False
)


class _InvalidError(Exception):
    """The argument says what is wrong, and quotes no secret."""


def options_of(service: str, url: str) -> dict[str, Any]:
    try:
        return _normalized(_parts_of(url.strip()), _IN_URL)
    except _InvalidError as error:
        raise config_error(f"service {service!r} has an invalid `url`: {error}", "url") from None


def options_of_django(service: str, wrapper: Any) -> dict[str, Any]:
    try:
        if wrapper.Database is not pymysql:
            problem = "raytx needs PyMySQL: call pymysql.install_as_MySQLdb() before django.setup()"
            raise _InvalidError(problem)  # noqa: TRY301 - one place words the error
        given = wrapper.get_connection_params()
        if isinstance(given.get("ssl"), Mapping):
            tls = {f"ssl_{name}": value for name, value in given.pop("ssl").items()}
            given = ({"ssl_mode": "REQUIRED"} if tls and "ssl_ca" not in tls else {}) | tls | given
        return _normalized(given, (*signature(pymysql.Connection).parameters, *_TLS))
    except _InvalidError as error:
        message = f"service {service!r} cannot use its alias {wrapper.alias!r}: {error}"
        raise config_error(message, "alias") from None


def driver_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return PyMySQL's arguments, or raise E_CONFIG if a file for TLS cannot be used."""
    found = {name: options[name] for name in options.keys() - {DIALECT, "dbname", *_TLS}}
    # PyMySQL would send the password in Latin-1, unlike other clients.
    if isinstance(password := found.get("password"), str):
        found["password"] = password.encode()
    if (mode := options["ssl_mode"]) == "DISABLED":
        found["ssl_disabled"] = True
    elif mode != "PREFERRED":
        found["ssl"] = _tls_context(options)
    # The ORMs expect an UPDATE to count the rows that it has found, even if it changes none.
    return found | {"database": options.get("dbname"), "client_flag": CLIENT.FOUND_ROWS}


def _parts_of(url: str) -> dict[str, Any]:
    if url.lower().startswith("mariadb"):
        raise _InvalidError(NOT_MARIADB)
    escape = f"{_FORM}; write / ? # [ ] in a password as %2F %3F %23 %5B %5D"
    try:
        parts = urlsplit(url)
        host, port = unquote(parts.hostname or ""), parts.port
    except ValueError:
        raise _InvalidError(escape) from None
    query = dict(parse_qsl(parts.query, keep_blank_values=True))
    # The rest of a password would otherwise be shown as the name of a database or of an option.
    if parts.fragment or "@" in parts.path + "".join(query):
        raise _InvalidError(escape)
    found = {
        "unix_socket" if host.startswith("/") else "host": host,
        "port": port,
        "dbname": unquote(parts.path.removeprefix("/")),
        "user": unquote(parts.username or ""),
        "password": unquote(parts.password or ""),
    }
    if not (found["dbname"] and (host or query.keys() & {"unix_socket", "socket"})):
        raise _InvalidError(f"{_FORM}, or mysql://USER@/DATABASE?unix_socket=PATH")
    return {name: value for part in (found, query) for name, value in part.items() if value}


def _normalized(given: Mapping[str, Any], known: tuple[str, ...]) -> dict[str, Any]:
    options = {}
    for spelling, value in given.items():
        name = _SYNONYMS.get(plain := spelling.lower().replace("-", "_"), plain)
        if name in _IGNORED:
            continue
        if name not in (*known, "host", "port", "dbname"):
            shown = f" {spelling!r}" if re.fullmatch(r"[\w-]+", spelling) else ""
            raise _InvalidError(f"the option{shown} is unknown: use {', '.join(_IN_URL)}")
        options[name] = value
    for name in options.keys() & {"port", "connect_timeout"}:
        if not str(options[name]).isdecimal() or not int(options[name]):
            raise _InvalidError(f"{name} must be a positive whole number")
        options[name] = int(options[name])
    if socket := options.get("unix_socket"):
        options["host"] = socket
        options.pop("port", None)
    flags: dict[str, bool] = {
        name: _truth(name, options.pop(name)) for name in _FLAGS if name in options
    }
    return options | {DIALECT: MYSQL, "ssl_mode": _tls_mode(options, flags)}


def _truth(name: str, value: object) -> bool:
    if (found := _TRUTHS.get(str(value).lower())) is None:
        raise _InvalidError(f"{name} must be true or false")
    return found


def _tls_mode(options: Mapping[str, Any], flags: Mapping[str, bool]) -> str:
    """A CA means that the certificate and the host are verified, unless an option says less."""
    has_ca = bool(options.keys() & {"ssl_ca", "ssl_capath"})
    verifies_host = flags.get("ssl_verify_identity", has_ca and "ssl_verify_cert" not in flags)
    if flags.get("ssl_disabled"):
        implied = "DISABLED"
    elif verifies_host:
        implied = "VERIFY_IDENTITY"
    elif flags.get("ssl_verify_cert", has_ca):
        implied = "VERIFY_CA"
    elif options.keys() & _FILES:
        implied = "REQUIRED"
    else:
        implied = "DISABLED" if "unix_socket" in options and "ssl" not in options else "PREFERRED"
    mode = str(options.get("ssl_mode", implied)).upper().replace("-", "_")
    if mode not in _MODES:
        raise _InvalidError(f"ssl_mode must be one of {', '.join(_MODES)}")
    if implied.startswith("VERIFY") and (any(flags.values()) or mode in _MODES[1:3]):
        # As in MySQL's own client, a CA is never ignored.
        return max(mode, implied if any(flags.values()) else "VERIFY_CA", key=_MODES.index)
    return mode


def _tls_context(options: Mapping[str, Any]) -> ssl.SSLContext:
    mode, ca, folder = options["ssl_mode"], options.get("ssl_ca"), options.get("ssl_capath")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = mode == "VERIFY_IDENTITY"
    try:
        if mode == "REQUIRED":
            context.verify_mode = ssl.CERT_NONE
        elif ca or folder:
            context.load_verify_locations(ca, folder)
        else:
            context.load_default_certs()
        if certificate := options.get("ssl_cert"):
            # Without a password, OpenSSL would ask for one on the terminal.
            password = options.get("ssl_key_password", "")
            context.load_cert_chain(certificate, options.get("ssl_key"), password)
        if ciphers := options.get("ssl_cipher"):
            context.set_ciphers(ciphers)
    except OSError as error:
        files = ", ".join(f"{name} = {options[name]}" for name in _FILES if name in options)
        message = f"the settings for TLS ({files}) cannot be used: {error.strerror or error}"
        raise config_error(message, "url") from None
    return context
