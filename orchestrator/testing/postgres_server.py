"""A PostgreSQL server of one's own, in a temporary directory, for tests, chaos and benchmarks."""

from __future__ import annotations

import os
import pwd
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any, Self

import psutil

from raytx.orchestrator.errors import DefiniteError, ErrorCode

# The database's superuser
USER = "postgres"
PORT = 5432
START_S_MAX = 120


class PostgresServer:
    """A new server that listens on a Unix socket only; a `with` block runs and removes it.

    Args:
        scratch: parent of its temporary directory; "" for the system's.
        settings: those of the server that differ from its defaults.

    Attributes:
        directory: has its socket, its log and its data.
        url: of its database.

    Raises:
        DefiniteError: E_CONFIG, PostgreSQL is not installed, or one of its programs failed.
    """

    def __init__(self, scratch: str = "", **settings: str) -> None:
        programs = find_programs()
        if programs is None:
            raise DefiniteError(
                ErrorCode.CONFIG,
                "no PostgreSQL server is installed: install the package postgresql, or put its "
                "initdb on the PATH",
            )
        self._programs = programs
        self.directory = Path(tempfile.mkdtemp(prefix="raytx-pg-", dir=scratch or None))
        self.url = f"postgresql://{USER}@/{USER}?host={self.directory}"
        self._data = self.directory / "data"
        self._settings = {
            "listen_addresses": "",
            "port": PORT,
            "unix_socket_directories": self.directory,
            **settings,
        }
        # The server refuses to run as root
        self._account: dict[str, Any] = {}
        if os.getuid() == 0:
            nobody = pwd.getpwnam("nobody")
            os.chown(self.directory, nobody.pw_uid, nobody.pw_gid)
            self._account = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}

    def __enter__(self) -> Self:
        try:
            self._run("initdb", "-U", USER, "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync")
            with (self._data / "postgresql.conf").open("a") as file:
                file.writelines(f"{name} = '{value}'\n" for name, value in self._settings.items())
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

    def start(self) -> None:
        """Start it, and wait until it accepts connections."""
        self._run("pg_ctl", "-l", self.directory / "log", "-t", START_S_MAX, "-w", "start")

    def stop(self) -> None:
        """End it without a checkpoint, as a crash does."""
        if (self._data / "postmaster.pid").exists():
            self._run("pg_ctl", "-m", "immediate", "-w", "stop")

    def cpu_s(self) -> float:
        """Return the CPU time of the server and all its processes so far, in seconds."""
        server = psutil.Process(int((self._data / "postmaster.pid").read_text().split()[0]))
        return sum(_cpu_s(process) for process in [server, *server.children()])

    def _run(self, program: str, *arguments: object) -> None:
        done = subprocess.run(  # noqa: S603 - PostgreSQL's own programs
            [str(word) for word in (self._programs / program, "-D", self._data, *arguments)],
            check=False,
            cwd=self.directory,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            **self._account,
        )
        if done.returncode:
            raise DefiniteError(ErrorCode.CONFIG, f"{program} failed: {done.stderr.strip()}")


def find_programs() -> Path | None:
    """Return the directory of the server's programs: on the PATH, or Debian's newest; else None."""
    if named := shutil.which("initdb"):
        return Path(named).resolve().parent
    found = Path("/usr/lib/postgresql").glob("*/bin/initdb")
    return max(
        (path.parent for path in found), key=lambda path: float(path.parts[-2]), default=None
    )


def _cpu_s(process: psutil.Process) -> float:
    try:
        times = process.cpu_times()
    except psutil.NoSuchProcess:
        return 0.0
    return float(times.user + times.system + times.children_user + times.children_system)
