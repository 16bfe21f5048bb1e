"""The URL of a deployment in PostgreSQL, and the deployment's directory on this machine.

The password is removed from the URL at once and kept only in the environment, which child processes
inherit. The password therefore appears in no record, message or command line.
"""

import hashlib
import os
import re
import tempfile
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote

from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.system import state_folder, sync_file

DEFAULT_SCHEMA: Final = "raytx"
# This file holds the URL of the deployment that a directory belongs to.
URL_FILE: Final = "database.url"
# The parameters of libpq 18 that authenticate a client.
_SECRETS: Final = (
    "password",
    "sslpassword",
    "oauth_client_secret",
    "scram_client_key",
    "scram_server_key",
)
# Matches a URL with or without a SQLAlchemy-style driver name. The pattern also matches libpq's
# key=value form, so that this form can be recognized and refused.
_SCHEME = re.compile(
    rf"\s*postgres(?:ql)?(?:\+\w+)?:/|(\w+=\S* +)+({'|'.join(_SECRETS)})=", re.IGNORECASE
)
_USER = re.compile(r"([^:/?]*)(?::([^/?]*))?@")
_HOSTS = re.compile(r"((\[[^]]*]|[^:,/?\[]*)(:\d*)?(,|$))*")
_OPTIONS = re.compile(r"([a-z_]+=[^&]*(&|$))*")
_SCHEMA = re.compile(r"(?!pg_|public$)[a-z_][a-z0-9_]{0,62}")


class DatabaseUrl(NamedTuple):
    """A deployment's URL without passwords; `conninfo` is libpq's form, without `schema`."""

    text: str
    conninfo: str
    schema: str

    def secrets(self) -> dict[str, str]:
        named = os.environ.get("RAYTX_DATA", "")
        url, found = split_url(named) if is_url(named) else (None, {})
        given = {name: os.environ.get(self.variable(name), "") for name in _SECRETS}
        return (found if url == self else {}) | {
            name: value for name, value in given.items() if value
        }

    def variable(self, secret: str) -> str:
        return f"RAYTX_{secret}_{self._digest()}".upper()

    def directory(self) -> Path:
        """Return the deployment's directory on this machine, creating it if necessary."""
        try:
            base = state_folder()
        except RuntimeError:
            raise _invalid_url(
                "this user has no home directory for the event logs: set XDG_STATE_HOME to a "
                "writable directory"
            ) from None
        path = base / f"{self.schema}-{self._digest()}"
        try:
            if not (path / URL_FILE).exists():
                path.mkdir(mode=0o700, parents=True, exist_ok=True)
                with tempfile.NamedTemporaryFile("w", dir=path, delete=False) as draft:
                    print(self.text, file=draft, flush=True)
                    sync_file(draft.fileno())
                Path(draft.name).replace(path / URL_FILE)
        except OSError as error:
            raise _invalid_url(
                f"cannot create {path} for the event logs ({error.strerror}): set XDG_STATE_HOME "
                "to a writable directory"
            ) from None
        return path

    def _digest(self) -> str:
        return hashlib.blake2b(self.text.encode(), digest_size=6).hexdigest()


def is_url(data: Path | str) -> bool:
    return _SCHEME.match(str(data)) is not None


def has_password(data: str) -> bool:
    """Libpq's other secret parameters, such as `sslpassword`, count as passwords too."""
    return is_url(data) and bool(split_url(data)[1])


def find_url(data: Path | str) -> DatabaseUrl | None:
    """Return the URL in `--data` or in the directory that it names; None for a SQLite directory.

    The E_DATA_DIR for an invalid URL does not show the URL, which may contain a password.
    """
    if not is_url(data):
        try:
            data = (Path(data).expanduser() / URL_FILE).read_text()
        except OSError:
            return None
    url, secrets = split_url(str(data))
    os.environ.update({url.variable(name): secret for name, secret in secrets.items()})
    return url


def split_url(text: str) -> tuple[DatabaseUrl, dict[str, str]]:
    _, found, rest = text.strip().partition("://")
    if not found:
        raise _invalid_url(
            "a URL must begin with postgresql:// and be passed as text, not as a Path"
        )
    user = ""
    secrets = {}
    if login := _USER.match(rest):
        name, password = login.groups()
        user = f"{name}@"
        rest = rest[login.end() :]
        secrets = {"password": unquote(password)} if password else {}
    address, _, query = rest.partition("?")
    if (
        "@" in address
        or not _OPTIONS.fullmatch(query)
        or not _HOSTS.fullmatch(address.partition("/")[0])
    ):
        raise _invalid_url(
            "the URL must have the form postgresql://USER@HOST:PORT/DATABASE; in a password, "
            "write %2F for /, %3F for ? and %26 for &"
        )
    schema = DEFAULT_SCHEMA
    options = []
    for option in filter(None, query.split("&")):
        name, _, value = map(unquote, option.partition("="))
        if name in _SECRETS:
            secrets[name] = value
        elif name == "schema":
            schema = value
        else:
            options.append(option)
    if not _SCHEMA.fullmatch(schema):
        raise _invalid_url(
            f"schema={schema}: choose a schema that only raytx uses, named with up to 63 "
            "lower-case letters, digits and underscores"
        )
    ours = [] if schema == DEFAULT_SCHEMA else [f"schema={schema}"]
    whole, conninfo = (
        f"postgresql://{user}{address}?{'&'.join(some)}".removesuffix("?")
        for some in (options + ours, options)
    )
    return DatabaseUrl(whole, conninfo, schema), secrets


def _invalid_url(reason: str) -> DefiniteError:
    return DefiniteError(ErrorCode.DATA_DIR, f"data: {reason}")
