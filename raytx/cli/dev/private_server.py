"""The PostgreSQL server of a data directory, which outlasts the restarts of the app.

Its socket is in a folder outside the data directory, because a socket's path must be short. Under
root, that folder has the server's data too: the server then runs as `nobody`, who cannot enter the
data directory.
"""

import hashlib
import os
import shutil
import signal
import stat
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from raytx.cli.dev.folder import SERVER_MARK
from raytx.errors import DefiniteError, config_error
from raytx.testing.postgres_server import POLL_S, START_S_MAX
from raytx.testing.private_databases.guarded_server import (
    LOOPBACK,
    NAMED_PREFIX,
    GuardedServer,
    LoopbackLogin,
)

# Unlike /tmp, this survives a reboot.
_SOCKETS: Final = Path("/var/tmp")  # noqa: S108 - `_is_own` checks the owner
_PID_FILE: Final = "postmaster.pid"
_START_AGAIN: Final = "press Ctrl-C, and start again from nothing with `raytx dev --fresh`"
_GROUP_AND_OTHERS: Final = stat.S_IRWXG | stat.S_IRWXO


class _PidFile(NamedTuple):
    """The first lines of PostgreSQL's pid file. A missing line is empty."""

    pid: str = ""
    data: str = ""
    start_time: str = ""
    port: str = ""
    socket_folder: str = ""


class PrivateServer(GuardedServer):
    def __init__(self, data: Path, login: LoopbackLogin | None = None) -> None:
        super().__init__(str(socket_folder(data)), login)
        self._completion_mark = data / SERVER_MARK
        self._data = _files_of(data)

    def ensure_running(self) -> None:
        """Create or start the server, or adopt one that a killed command has left."""
        if not self._completion_mark.exists():
            self.stop()
            shutil.rmtree(self._data, ignore_errors=True)
            self._create()
            self._completion_mark.touch()
        elif not (self._data / "postgresql.conf").exists():
            raise config_error(
                f"the private databases are no longer in {self._data}, but the orders that used "
                "them remain. The project's folder may have moved, or be in another container, or "
                f"have run under another user. Move it back, or {_START_AGAIN}"
            )
        if not self._serves_here():
            self.stop()
            self._remove_stale_locks()
            self._configure()
            try:
                self.start()
            except DefiniteError as error:
                raise config_error(
                    f"{error.message}. If that has no cure, {_START_AGAIN}"
                ) from None

    def stop(self) -> None:
        _stop(self._data)

    def _make_directory(self, scratch: str) -> Path:
        folder = Path(scratch)
        try:
            folder.mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            problem = f"cannot create {folder} for PostgreSQL ({error.strerror})"
            raise config_error(f"{problem}: make {folder.parent} writable") from None
        if not _is_own(folder):
            raise config_error(f"{folder} is not private, so PostgreSQL cannot use it: remove it")
        return folder

    def _serves_here(self) -> bool:
        if _postmaster_of(self._data) is None:
            return False
        found = _read_pid_file(self._data)
        return found.port == str(self.port) and found.socket_folder == str(self.directory)

    def _remove_stale_locks(self) -> None:
        """Remove the socket's lock files, and the pid file if its pid is invalid or reused.

        The pid file of a dead process stays: PostgreSQL needs it to check that no backend is left.
        """
        pid = _read_pid_file(self._data).pid
        if not pid.isdecimal() or psutil.pid_exists(int(pid)):
            (self._data / _PID_FILE).unlink(missing_ok=True)
        for lock in self.directory.glob(".s.PGSQL.*.lock"):
            lock.unlink()


def socket_folder(data: Path) -> Path:
    digest = hashlib.sha256(b"%d%b" % (os.getuid(), bytes(data))).hexdigest()
    return _SOCKETS / f"raytx-{digest[:12]}"


def is_private(address: str, data: Path) -> bool:
    """Whether a service's address in the deployment's record names a private database."""
    is_named = address.startswith(NAMED_PREFIX) and f" on {LOOPBACK}:" in address
    return is_named or socket_folder(data).name in address


def listening_port(data: Path) -> int | None:
    """Return the port of the directory's server, if that is running."""
    files = _files_of(data)
    port = _read_pid_file(files).port
    return int(port) if port.isdecimal() and _postmaster_of(files) else None


def stop_server(data: Path, *, deletes: bool = False) -> None:
    """Stop the directory's server, if it has one."""
    folder = socket_folder(data)
    has_folder = _is_own(folder)
    if has_folder or not _is_root():
        _stop(_files_of(data))
    if not has_folder:
        return
    if deletes or not (folder / "data").exists():
        shutil.rmtree(folder)
    else:
        # No group needs access until the next start.
        folder.chmod(0o700)


def _files_of(data: Path) -> Path:
    return socket_folder(data) / "data" if _is_root() else data / "postgres"


def _is_own(folder: Path) -> bool:
    try:
        found = folder.lstat()
    except OSError:
        return False
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid():
        return False
    forbidden = stat.S_IRWXO if _is_root() else _GROUP_AND_OTHERS
    return not found.st_mode & forbidden


def _is_root() -> bool:
    return os.getuid() == 0


def _read_pid_file(files: Path) -> _PidFile:
    try:
        lines = (files / _PID_FILE).read_text(errors="replace").splitlines()
    except OSError:
        return _PidFile()
    return _PidFile(*lines[: len(_PidFile._fields)])


def _postmaster_of(files: Path) -> psutil.Process | None:
    """Find the server that runs on these files. A pid file may be stale, or a copy."""
    with suppress(psutil.Error, OSError, ValueError, IndexError):
        process = psutil.Process(int(_read_pid_file(files).pid))
        words = process.cmdline()
        # A server's other processes have the same name, but replace their command line.
        if Path(words[0]).name != "postgres" or words[1] != "-D":
            return None
        try:
            # The folder may have been renamed since the start.
            used = process.cwd()
        except psutil.AccessDenied:
            used = words[2]
        return process if files.samefile(used) else None
    return None


def _stop(files: Path) -> None:
    if (server := _postmaster_of(files)) is None:
        return
    # This signal asks for PostgreSQL's fast shutdown.
    with suppress(psutil.NoSuchProcess):
        server.send_signal(signal.SIGINT)
    until_s = time.monotonic() + START_S_MAX
    while _postmaster_of(files):
        if time.monotonic() > until_s:
            raise config_error(f"the private PostgreSQL server does not stop: end pid {server.pid}")
        time.sleep(POLL_S)
