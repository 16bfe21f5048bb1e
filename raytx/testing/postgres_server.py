"""A private PostgreSQL server in a temporary directory, for tests, chaos and benchmarks."""

from __future__ import annotations

import os
import pwd
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Self

import psutil

from raytx.errors import DefiniteError, config_error
from raytx.extras import from_extra
from raytx.storage.postgres.url import DatabaseUrl

# The database's superuser.
USER = "postgres"
PORT = 5432
START_S_MAX = 120
POLL_S = 0.01
_LOGGED_PROBLEM = re.compile(r"(?:FATAL|PANIC|DETAIL|HINT): +(.*)")
# The settings of a server for the databases of several `DatabaseService`s.
FOR_SERVICES: Mapping[str, Any] = {"max_prepared_transactions": "256", "max_connections": "300"}


class PostgresServer:
    """A new server that listens on a Unix socket only; a `with` block runs and removes it.

    Args:
        scratch: the parent of the server's temporary directory, or "" for the system default.
        empty: if true, the server has no data and does not start until `copy` or `follow`.
        environment: more variables for the server's processes.
        settings: server settings that differ from the defaults.

    Attributes:
        directory: the directory that contains the server's socket, log and data.
        url: the URL of the server's database.

    Raises:
        DefiniteError: E_CONFIG if PostgreSQL is not installed, or one of its programs failed.
    """

    def __init__(
        self,
        scratch: str = "",
        *,
        empty: bool = False,
        environment: Mapping[str, str] | None = None,
        **settings: str,
    ) -> None:
        programs = find_programs()
        if programs is None:
            raise config_error(
                "no PostgreSQL server is installed: install the package postgresql, or put its "
                "initdb on the PATH (apt install postgresql, or brew install postgresql)"
            )
        self._programs = programs
        self._empty = empty
        self._environment = environment or {}
        self._held: list[psutil.Process] = []
        self.directory = self._make_directory(scratch)
        self.url = self.url_of(USER)
        self._data = self.directory / "data"
        self._settings = {
            "listen_addresses": "",
            "port": PORT,
            "unix_socket_directories": self.directory,
            **settings,
        }
        # The server refuses to run as root.
        self._account: dict[str, Any] = {}
        if os.getuid() == 0:
            nobody = pwd.getpwnam("nobody")
            group = self._share_directory(nobody.pw_uid, nobody.pw_gid)
            self._account = {"user": nobody.pw_uid, "group": group, "extra_groups": []}

    def __enter__(self) -> Self:
        if self._empty:
            return self
        try:
            self._create()
            self._configure()
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.stop()
        finally:
            shutil.rmtree(self.directory)

    def url_of(self, database: str) -> str:
        return f"postgresql://{USER}@/{database}?host={self.directory}"

    def start(self) -> None:
        """Start the server, and wait until it accepts connections."""
        log = self.directory / "log"
        known = log.stat().st_size if log.exists() else 0
        try:
            self._run("pg_ctl", "-l", log, "-t", START_S_MAX, "-w", "start", more=self._environment)
        except DefiniteError as error:
            text = log.read_bytes()[known:].decode(errors="replace") if log.exists() else ""
            if problems := _LOGGED_PROBLEM.findall(text) or text.splitlines()[-1:]:
                raise config_error(f"PostgreSQL has not started: {'; '.join(problems)}") from error
            raise

    def stop(self) -> None:
        """Stop the server without a checkpoint, as a crash would."""
        running = self._data / "postmaster.pid"
        if running.exists():
            self._run("pg_ctl", "-m", "immediate", "-W", "stop")
            while self._held:
                with suppress(psutil.NoSuchProcess):
                    self._held.pop().kill()
            _wait(lambda: not running.exists(), "stop")

    @contextmanager
    def crashing(self, *, by_backend: bool = False) -> Iterator[None]:
        """Freeze the WAL writer during a `with` block, then crash the server and let it recover.

        The server loses the asynchronous commits that no other commit has flushed. Its main process
        survives, so clients cannot tell from the server's start time that it has crashed. The
        crash is caused by killing the WAL writer, or with `by_backend` a client's backend.
        """
        find = "SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid() AND backend_type ="
        self.wait_for(f"{find} 'walwriter'")
        writer = psutil.Process(self.sql(f"{find} 'walwriter'"))
        backend = by_backend and self.sql(f"{find} 'client backend' ORDER BY backend_start")
        victims = [*([psutil.Process(backend)] if backend else []), writer]
        writer.suspend()
        try:
            yield
        finally:
            for victim in victims:
                with suppress(psutil.NoSuchProcess):
                    victim.kill()
            _wait(lambda: self._wal_writers() - {writer.pid}, "recover from its crash")

    def copy(self, primary: PostgresServer, *options: str) -> None:
        """Stop the server, and replace its data with a base backup of another server."""
        self.stop()
        shutil.rmtree(self._data, ignore_errors=True)
        self._run(
            "pg_basebackup", "-d", primary.url, "-c", "fast", "--no-sync", "--no-manifest", *options
        )
        self._configure()

    def follow(self, primary: PostgresServer, *, synchronous: bool) -> None:
        """Become the only standby of another server, and wait until replication streams."""
        self.copy(primary, "--write-recovery-conf")
        self.start()
        primary.wait_for("SELECT bool_and(state = 'streaming') FROM pg_stat_replication")
        if synchronous:
            primary.sql("ALTER SYSTEM SET synchronous_standby_names = '*'")
            primary.sql("SELECT pg_reload_conf()")
            primary.wait_for("SELECT bool_or(sync_state = 'sync') FROM pg_stat_replication")

    def catch_up(self, primary: PostgresServer) -> None:
        """Wait until this standby has replayed all commits of its primary."""
        position = primary.sql("SELECT pg_current_wal_flush_lsn()::text")
        self.wait_for(f"SELECT pg_last_wal_replay_lsn() >= '{position}'")

    def hold_replication(self) -> None:
        """Stop replicating to the standby until this server stops."""
        self._held.append(psutil.Process(self.sql("SELECT pid FROM pg_stat_replication")))
        self._held[-1].suspend()

    def promote(self) -> None:
        """Make this standby a primary."""
        self._run("pg_ctl", "-t", START_S_MAX, "-w", "promote")

    def sql(self, statement: str) -> Any:
        """Run a statement as the superuser, and return the first value of its result, if any."""
        with from_extra("postgres", "a test on PostgreSQL"):
            from raytx.storage.postgres.connection import PostgresConnection  # noqa: PLC0415 - psycopg is an extra

        url = DatabaseUrl(self.url, self.url, "public")
        with closing(PostgresConnection(url, "test", target_session_attrs="any")) as connection:
            return connection.value(statement)

    def wait_for(self, query: str) -> None:
        """Wait until a query returns true."""
        _wait(lambda: self.sql(query), f"answer true to {query}")

    def cpu_s(self) -> float:
        """Return the CPU time of the server and all its processes so far, in seconds."""
        server = self._main_process()
        return sum(_cpu_s(process) for process in [server, *server.children()])

    def _make_directory(self, scratch: str) -> Path:
        return Path(tempfile.mkdtemp(prefix="raytx-pg-", dir=scratch or None))

    def _share_directory(self, user: int, group: int) -> int:
        """Let the server's user into the directory, and return the group that it must run with."""
        os.chown(self.directory, user, group)
        return group

    def _create(self) -> None:
        self._run("initdb", "-U", USER, "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync")

    def _main_process(self) -> psutil.Process:
        return psutil.Process(int((self._data / "postmaster.pid").read_text().split()[0]))

    def _wal_writers(self) -> set[int]:
        """Return the WAL writer's pid, if there is one. It starts when recovery is complete."""
        found = set()
        for child in self._main_process().children():
            with suppress(psutil.NoSuchProcess):
                if "walwriter" in " ".join(child.cmdline()):
                    found.add(child.pid)
        return found

    def _configure(self) -> None:
        with (self._data / "postgresql.conf").open("a") as file:
            file.writelines(f"{name} = '{value}'\n" for name, value in self._settings.items())

    def _run(self, program: str, *arguments: object, more: Mapping[str, str] | None = None) -> None:
        self._run_program(program, "-D", self._data, *arguments, more=more)

    def _run_program(
        self, program: str, *arguments: object, more: Mapping[str, str] | None = None
    ) -> str:
        # These variables are meant for other servers, and the server itself reads some of them.
        variables = {name: value for name, value in os.environ.items() if not name.startswith("PG")}
        try:
            done = subprocess.run(  # noqa: S603 - PostgreSQL's own programs
                [str(word) for word in (self._programs / program, *arguments)],
                check=False,
                cwd=self.directory,
                env={**variables, **(more or {})},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                encoding="utf-8",
                errors="replace",
                **self._account,
            )
        except OSError as error:
            raise config_error(self._why_not_run(self._programs / program, error)) from None
        if done.returncode:
            raise config_error(f"{program} failed: {done.stderr.strip()}")
        return str(done.stdout)

    def _why_not_run(self, program: Path, error: OSError) -> str:
        if self._account and isinstance(error, PermissionError):
            return (
                f"PostgreSQL refuses to run as root, and the user `nobody` may not run {program}: "
                "install PostgreSQL in a folder that every user can read, or work as another user"
            )
        return f"{program} cannot be run ({error.strerror}): install all of PostgreSQL's programs"


def url_of_all(*servers: PostgresServer) -> str:
    return ",".join([servers[0].url, *(str(server.directory) for server in servers[1:])])


def find_programs() -> Path | None:
    """Find PostgreSQL's programs on the PATH or in Debian's newest version; None if absent."""
    if named := shutil.which("initdb"):
        return Path(named).resolve().parent
    found = Path("/usr/lib/postgresql").glob("*/bin/initdb")
    return max(
        (path.parent for path in found), key=lambda path: float(path.parts[-2]), default=None
    )


def _wait(is_done: Callable[[], object], what: str) -> None:
    end_s = time.monotonic() + START_S_MAX
    while not is_done():
        if time.monotonic() > end_s:
            raise config_error(f"PostgreSQL did not {what}")
        time.sleep(POLL_S)


def _cpu_s(process: psutil.Process) -> float:
    try:
        times = process.cpu_times()
    except psutil.NoSuchProcess:
        return 0.0
    return float(times.user + times.system + times.children_user + times.children_system)
