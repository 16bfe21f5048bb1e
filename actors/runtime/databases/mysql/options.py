"""Reads a MySQL address from a URL, and turns it into PyMySQL's options.

The options use libpq's `dbname`, so that code outside the dialects can name the database. They have
`ssl_mode` in place of PyMySQL's flags, with which a CA alone would verify nothing.
"""

import re
import ssl
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

from pymysql.charset import charset_by_name
from pymysql.constants import CLIENT

from raytx.actors.runtime.databases.dialect import DIALECT, MYSQL
from raytx.errors import config_error

NOT_MARIADB: Final = (
    "MariaDB cannot take part, because a crash during an XA transaction can stop its replication: "
    "use MySQL 8.4 or later, or write a Service whose handlers undo their own changes"
)
_FORM: Final = "it must have the form mysql://USER:PASSWORD@HOST:PORT/DATABASE"
_FILES: Final = ("ssl_ca", "ssl_capath", "ssl_cert", "ssl_key")
TLS: Final = (*_FILES, "ssl_key_password", "ssl_cipher", "ssl_mode")
_FLAGS: Final = ("ssl_disabled", "ssl_verify_cert", "ssl_verify_identity")
_IN_URL: Final = (
    *("unix_socket", "user", "password", "charset", "collation", "sql_mode", "init_command"),
    *("connect_timeout", "read_default_file", "read_default_group", *TLS, *_FLAGS),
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
# The key of the texts that describe the options which raytx cannot honour.
IGNORED: Final = "ignored"
# These change what a statement does.
OF_SESSION: Final = (
    *("charset", "collation", "sql_mode", "init_command", "client_flag", "cursorclass"),
    *("use_unicode", "local_infile"),
)
# These change no result, or apply only while Django has the connection.
_UNUSED: Final = ("conv", "defer_connect", "executemany_fallback")
_UNSUPPORTED: Final = {
    **dict.fromkeys(
        ("read_timeout", "write_timeout"), "the service's statement_timeout_ms applies"
    ),
    "autocommit": "a step is always in a transaction",
    **dict.fromkeys(
        ("compress", "named_pipe", "auth_plugin", "server_public_key_path", "local_infile_dir"),
        "steps use PyMySQL",
    ),
}
_CLIENT_FLAGS: Final = (
    CLIENT.CAPABILITIES
    | CLIENT.FOUND_ROWS
    | CLIENT.MULTI_STATEMENTS
    | CLIENT.IGNORE_SPACE
    | CLIENT.INTERACTIVE
)
TLS_MODES: Final = ("DISABLED", "PREFERRED", "REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY")
_TRUTHS: Final = dict.fromkeys(("true", "1", "yes", "on", "required"), True) | dict.fromkeys(
    ("false", "0", "no", "off", "none"), False
)


class InvalidOptionError(Exception):
    """The argument says what is wrong, and quotes no secret."""


def options_of(service: str, url: str) -> dict[str, Any]:
    try:
        options = normalized(_parts_of(url.strip()), (*_IN_URL, "client_flag"))
    except InvalidOptionError as error:
        raise config_error(f"service {service!r} has an invalid `url`: {error}", "url") from None
    if "client_flag" in options:
        # As in SQLAlchemy, a URL can only add flags.
        options["client_flag"] |= CLIENT.FOUND_ROWS
    return options


def driver_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return PyMySQL's arguments, or raise E_CONFIG if a file for TLS cannot be used."""
    found = {name: options[name] for name in options.keys() - {DIALECT, IGNORED, "dbname", *TLS}}
    # PyMySQL would send the password in Latin-1, unlike other clients.
    password = found.get("password")
    if isinstance(password, str):
        found["password"] = password.encode()
    if (mode := options["ssl_mode"]) == "DISABLED":
        found["ssl_disabled"] = True
    elif mode != "PREFERRED":
        found["ssl"] = _tls_context(
            _versions_of_files(options), **{name: options[name] for name in TLS if name in options}
        )
    # The ORMs expect an UPDATE to count the rows that it has found, even if it changes none.
    return {"client_flag": CLIENT.FOUND_ROWS, **found, "database": options.get("dbname")}


def _parts_of(url: str) -> dict[str, Any]:
    if url.lower().startswith("mariadb"):
        raise InvalidOptionError(NOT_MARIADB)
    escape = f"{_FORM}; write / ? # [ ] in a password as %2F %3F %23 %5B %5D"
    try:
        parts = urlsplit(url)
        host = unquote(parts.hostname or "")
        port = parts.port
    except ValueError:
        raise InvalidOptionError(escape) from None
    query = dict(parse_qsl(parts.query, keep_blank_values=True))
    # The rest of a password would otherwise be shown as the name of a database or of an option.
    if parts.fragment or "@" in parts.path + "".join(query):
        raise InvalidOptionError(escape)
    found = {
        "unix_socket" if host.startswith("/") else "host": host,
        "port": port,
        "dbname": unquote(parts.path.removeprefix("/")),
        "user": unquote(parts.username or ""),
        "password": unquote(parts.password or ""),
    }
    if not (found["dbname"] and (host or query.keys() & {"unix_socket", "socket"})):
        raise InvalidOptionError(f"{_FORM}, or mysql://USER@/DATABASE?unix_socket=PATH")
    return {name: value for part in (found, query) for name, value in part.items() if value}


def normalized(given: Mapping[str, Any], known: tuple[str, ...]) -> dict[str, Any]:
    """Give each option one spelling and type, or raise `InvalidOptionError`."""
    options = dict[str, Any]()
    ignored = []
    for spelling, value in given.items():
        plain = spelling.lower().replace("-", "_")
        name = _SYNONYMS.get(plain, plain)
        if name in _UNSUPPORTED and _TRUTHS.get(str(value).lower(), True):
            ignored.append(f"the option `{name}` is ignored, because {_UNSUPPORTED[name]}")
        if name in (*_UNUSED, *_UNSUPPORTED) or value is None:
            continue
        if name not in (*known, "host", "port", "dbname"):
            shown = f" {spelling!r}" if re.fullmatch(r"[\w-]+", spelling) else ""
            raise InvalidOptionError(f"the option{shown} is unknown: use {', '.join(_IN_URL)}")
        options[name] = value
    for name in options.keys() & {"port", "connect_timeout"}:
        if not str(options[name]).isdecimal() or not int(options[name]):
            raise InvalidOptionError(f"{name} must be a positive whole number")
        options[name] = int(options[name])
    if options.get("charset") and not charset_by_name(str(options["charset"])):
        raise InvalidOptionError("charset must name one of MySQL's character sets, such as utf8mb4")
    if ignored := [*ignored, *_drop_unknown_flags(options)]:
        options[IGNORED] = tuple(ignored)
    if socket := options.get("unix_socket"):
        options["host"] = socket
        options.pop("port", None)
    flags: dict[str, bool] = {
        name: _truth(name, options.pop(name)) for name in _FLAGS if name in options
    }
    return options | {DIALECT: MYSQL, "ssl_mode": _tls_mode(options, flags)}


def _drop_unknown_flags(options: dict[str, Any]) -> list[str]:
    if (given := options.pop("client_flag", None)) is None:
        return []
    if not str(given).isdecimal():
        return ["the option `client_flag` is ignored, because it must be a number"]
    options["client_flag"] = int(given) & _CLIENT_FLAGS
    others = int(given) & ~_CLIENT_FLAGS
    return [f"the bits {others} of the option `client_flag` are ignored"] if others else []


def _truth(name: str, value: object) -> bool:
    if (found := _TRUTHS.get(str(value).lower())) is None:
        raise InvalidOptionError(f"{name} must be true or false")
    return found


def _tls_mode(options: Mapping[str, Any], flags: Mapping[str, bool]) -> str:
    """Return the option `ssl_mode`, unless it would ignore a CA or a flag that asks to verify."""
    implied = _implied_tls_mode(options, flags)
    mode = str(options.get("ssl_mode", implied)).upper().replace("-", "_")
    if mode not in TLS_MODES:
        raise InvalidOptionError(f"ssl_mode must be one of {', '.join(TLS_MODES)}")
    if mode == "VERIFY_IDENTITY" or implied not in ("VERIFY_CA", "VERIFY_IDENTITY"):
        return mode
    if any(flags.values()):
        return implied
    # As in MySQL's own client, an encrypted connection never ignores a CA.
    return "DISABLED" if mode == "DISABLED" else "VERIFY_CA"


def _implied_tls_mode(options: Mapping[str, Any], flags: Mapping[str, bool]) -> str:
    """A CA means that the certificate and the host are verified, unless a flag says less."""
    has_ca = bool(options.keys() & {"ssl_ca", "ssl_capath"})
    if flags.get("ssl_disabled"):
        return "DISABLED"
    if flags.get("ssl_verify_identity", has_ca and "ssl_verify_cert" not in flags):
        return "VERIFY_IDENTITY"
    if flags.get("ssl_verify_cert", has_ca):
        return "VERIFY_CA"
    if options.keys() & _FILES:
        return "REQUIRED"
    return "DISABLED" if "unix_socket" in options and "ssl" not in options else "PREFERRED"


def _versions_of_files(options: Mapping[str, Any]) -> tuple[object, ...]:
    system = ssl.get_default_verify_paths()
    versions = []
    for path in filter(None, [*map(options.get, _FILES), system.cafile, system.capath]):
        with suppress(OSError):
            found = Path(path).stat()
            versions.append((found.st_ino, found.st_ctime_ns, found.st_size))
    return tuple(versions)


@lru_cache(maxsize=32)
def _tls_context(_versions: object, **options: Any) -> ssl.SSLContext:
    """Parsing a bundle of certificates takes longer than an order, so only new files are read."""
    mode = options["ssl_mode"]
    ca = options.get("ssl_ca")
    folder = options.get("ssl_capath")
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
