"""The PostgreSQL server of a data directory, which outlasts the restarts of the app.

It listens only on a Unix socket, in a folder that no other user can open. That folder is outside
the data directory, because a socket's path must be short. Under root, it has the server's data too:
the server then runs as `nobody`, who cannot enter the data directory.
"""

import hashlib
import os
import pwd
import shutil
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from raytx.orchestrator.errors import DefiniteError, config_error
from raytx.testing.postgres_server import FOR_SERVICES, PostgresServer

# Unlike /tmp, this survives a reboot.
_SOCKETS: Final = Path("/var/tmp")  # noqa: S108 - `_make_directory` checks the owner


class PrivateServer(PostgresServer):
    def __init__(self, data: Path) -> None:
        super().__init__(str(socket_folder(data)), **FOR_SERVICES)
        self._is_complete = data / "postgres.created"
        if not self._account:
            self._data = data / "postgres"

    def ensure_running(self) -> None:
        """Create or start the server, or adopt one that a killed command has left."""
        if not (self._is_complete.exists() and self._data.exists()):
            self.stop()
            shutil.rmtree(self._data, ignore_errors=True)
            self._create()
            self._is_complete.touch()
        if not self._is_running():
            self._configure()
            self.start()

    def stop(self) -> None:
        if self._is_running():
            self._run("pg_ctl", "-m", "fast", "-w", "stop")

    def _make_directory(self, scratch: str) -> Path:
        (folder := Path(scratch)).mkdir(mode=0o700, exist_ok=True)
        found, owners = folder.lstat(), (os.getuid(), os.getuid() or pwd.getpwnam("nobody").pw_uid)
        if found.st_uid not in owners or not stat.S_ISDIR(found.st_mode) or found.st_mode & 0o077:
            raise config_error(f"{folder} is not private, so PostgreSQL cannot use it: remove it")
        return folder

    def _is_running(self) -> bool:
        with suppress(DefiniteError):
            self._run("pg_ctl", "status")
            return True
        return False


def socket_folder(data: Path) -> Path:
    digest = hashlib.sha256(b"%d%b" % (os.getuid(), bytes(data))).hexdigest()
    return _SOCKETS / f"raytx-{digest[:12]}"


def stop_server(data: Path, *, deletes: bool = False) -> None:
    """Stop the directory's server, if it has one."""
    if (folder := socket_folder(data)).exists():
        PrivateServer(data).stop()
        if deletes or not (folder / "data").exists():
            shutil.rmtree(folder)
