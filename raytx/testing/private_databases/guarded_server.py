"""A PostgreSQL server that only its user can log in to, whatever libpq's variables say.

Services connect through a Unix socket in a private folder. Under root, the server runs as `nobody`,
like other processes may. Its folder then belongs to root and to a group that only the server has.

An environment variable that the project names, such as DATABASE_URL, is instead set to a URL with a
port on loopback and a password, because no form of a socket's URL suits Django, Alembic and
pydantic alike.
"""

import grp
import os
import secrets
import shutil
import stat
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

from raytx.errors import config_error
from raytx.project.env_file import LIBPQ_VARIABLE
from raytx.testing.postgres_server import FOR_SERVICES, PORT, USER, PostgresServer

LOOPBACK: Final = "127.0.0.1"
# Each such environment variable has its own database, whose name begins with this text.
NAMED_PREFIX: Final = "raytx_private_"
_LOGINS: Final = f"local all all trust\nhost all all {LOOPBACK}/32 scram-sha-256\n"
# The parameters with which a socket's URL overrides a variable of libpq, if that is set.
_OVERRIDES: Final = {
    "PGHOSTADDR": "hostaddr=",
    "PGOPTIONS": "options=",
    "PGCHANNELBINDING": "channel_binding=disable",
    "PGGSSENCMODE": "gssencmode=disable",
    "PGREQUIREAUTH": "require_auth=",
    "PGREQUIREPEER": "requirepeer=",
    "PGTARGETSESSIONATTRS": "target_session_attrs=any",
}
# These variables cannot affect a socket's URL, so the app's other connections may keep them.
_HARMLESS: Final = ("PGHOST", "PGPORT", "PGDATABASE", "PGUSER", "PGPASSWORD", "PGPASSFILE")
_HARMLESS_FOR_TLS: Final = ("PGSSLMODE", "PGSSLROOTCERT", "PGSSLCERT", "PGSSLKEY")
# Distributions leave the ids just below that of `nogroup` unused.
_SPARE_GROUPS: Final = range(65_533, 65_000, -1)
# A socket's whole path must fit in about 100 bytes.
_TEMPORARY_CHARS_MAX: Final = 60


class LoopbackLogin(NamedTuple):
    port: int
    password: str

    @classmethod
    def new(cls, port: int) -> Self:
        return cls(port, secrets.token_hex(16))

    def url_for(self, variable: str, driver: str) -> str:
        """Return a variable's URL. Without a driver, that of its present value is kept."""
        scheme = os.environ.get(variable, "").partition("://")[0]
        if driver or not scheme.startswith("postgresql+"):
            scheme = f"postgresql+{driver}" if driver else "postgresql"
        return f"{scheme}://{USER}:{self.password}@{LOOPBACK}:{self.port}/{database_of(variable)}"


class GuardedServer(PostgresServer):
    def __init__(self, scratch: str, login: LoopbackLogin | None, **settings: str) -> None:
        self.login = login
        self.port = login.port if login else PORT
        self._overrides = [text for name, text in _OVERRIDES.items() if os.environ.get(name)]
        settings |= {"port": str(self.port), "listen_addresses": LOOPBACK if login else ""}
        super().__init__(scratch, empty=False, environment=None, **FOR_SERVICES, **settings)

    def url_of(self, database: str) -> str:
        parameters = [*self._overrides, f"port={self.port}", f"host={self.directory}"]
        return f"postgresql://{USER}@/{database}?{'&'.join(parameters)}"

    def start(self) -> None:
        (self._data / "pg_hba.conf").write_text(_LOGINS)
        super().start()
        if self.login:
            self.sql(f"ALTER ROLE {USER} PASSWORD '{self.login.password}'")

    def sql(self, statement: str) -> Any:
        with without_libpq_variables(self):
            return super().sql(statement)

    def dump(self, database: str) -> str:
        """Return the SQL that recreates a database, if its roles exist."""
        options = "--inserts", "--encoding=UTF8"
        return self._run_program("pg_dump", *options, self.url_of(database))

    def _share_directory(self, user: int, group: int) -> int:  # noqa: ARG002 - both are `nobody`'s
        taken = {known.gr_gid for known in grp.getgrall()}
        spare = next(number for number in _SPARE_GROUPS if number not in taken)
        try:
            os.chown(self.directory, 0, spare)
        except OSError as error:
            raise config_error(
                f"root cannot give {self.directory} to the group {spare} for PostgreSQL "
                f"({error.strerror}): work as another user"
            ) from None
        self.directory.chmod(0o770)
        return spare


class TemporaryServer(GuardedServer):
    """Runs during a `with` block, which has none of libpq's disturbing variables."""

    def __init__(self, login: LoopbackLogin | None = None) -> None:
        super().__init__(_temporary_folder(), login, fsync="off")

    @contextmanager
    def running(self) -> Iterator[Self]:
        with self._removed_after_a_kill(), self, without_libpq_variables(self):
            yield self

    @contextmanager
    def _removed_after_a_kill(self) -> Iterator[None]:
        """PostgreSQL stops by itself within a minute once its files are gone."""
        # `read` returns when this process dies and the pipe closes. `$0` is the folder.
        script = 'read -r _; rm -rf "$0"'
        command = [shutil.which("sh") or "/bin/sh", "-c", script, str(self.directory)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as cleaner:  # noqa: S603 - a fixed script
            try:
                yield
            finally:
                # A fork of this process may keep the pipe open.
                cleaner.kill()


def database_of(variable: str) -> str:
    return NAMED_PREFIX + variable.lower()


def disturbing_variables(login: LoopbackLogin | None) -> list[str]:
    """Name the variables of libpq that are set, and could affect a private database's URL."""
    harmless = _HARMLESS if login else _HARMLESS + _HARMLESS_FOR_TLS
    return [name for name in os.environ if LIBPQ_VARIABLE.fullmatch(name) and name not in harmless]


@contextmanager
def without_libpq_variables(server: GuardedServer) -> Iterator[None]:
    hidden = {name: os.environ.pop(name) for name in disturbing_variables(server.login)}
    try:
        yield
    finally:
        os.environ.update(hidden)


def _temporary_folder() -> str:
    """Use TMPDIR only if the server can enter it, and a URL can name a socket in it."""
    folder = Path(tempfile.gettempdir())
    is_plain = all(letter.isalnum() or letter in "/._-" for letter in str(folder))
    is_short = len(bytes(folder)) <= _TEMPORARY_CHARS_MAX
    is_open = os.getuid() != 0 or all(
        one.stat().st_mode & stat.S_IXOTH for one in (folder, *folder.parents)
    )
    return str(folder) if is_plain and is_short and is_open else "/tmp"  # noqa: S108 - the parent of a private folder
