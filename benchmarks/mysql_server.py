"""A private MySQL server in a temporary directory, for tests and benchmarks."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Self

from raytx.errors import config_error
from raytx.extras import from_extra

with from_extra("mysql", "a test on MySQL"):
    import pymysql

START_S_MAX = 120
POLL_S = 0.05
_LOG_SHOWN = 1_000


class MysqlServer:
    """A new server that listens on a Unix socket; a `with` block runs and removes it.

    Args:
        scratch: the parent of the server's temporary directory, or "" for the system default.
        settings: options of `mysqld`. With `port`, the server also listens on 127.0.0.1.

    Attributes:
        directory: the directory that contains the server's socket, log and data.
        url: the URL of the database `test`, for the user `root`.

    Raises:
        DefiniteError: E_CONFIG if there is no `mysqld` on the PATH, or if it fails.
    """

    def __init__(self, scratch: str = "", **settings: str) -> None:
        if (program := shutil.which("mysqld")) is None:
            raise config_error(
                "no MySQL server is installed: put its mysqld on the PATH, for example from "
                "conda-forge's package mysql-server"
            )
        self.directory = Path(tempfile.mkdtemp(prefix="raytx-my-", dir=scratch or None))
        self.socket = self.directory / "socket"
        self._log = self.directory / "log"
        self.url = f"mysql://root@/test?unix_socket={self.socket}"
        self._process: subprocess.Popen[bytes] | None = None
        # The server looks for its plugins relative to its own path.
        program = os.path.realpath(program)
        self._command = [program, "--no-defaults", f"--datadir={self.directory / 'data'}"]
        self._command.append("--innodb-redo-log-capacity=32M")
        if os.getuid() == 0:
            self._command.append("--user=root")
        network = {"bind_address": "127.0.0.1"} if "port" in settings else {"skip_networking": "ON"}
        own = {"socket": self.socket, "mysqlx": "OFF", "tmpdir": self.directory}
        self._options = [f"--{name}={value}" for name, value in (own | network | settings).items()]

    def __enter__(self) -> Self:
        try:
            self._create()
            self.start()
            self.sql("CREATE DATABASE test", database=None)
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
        """Start the server, and wait until it accepts connections."""
        process = self._launch(*self._options)
        end_s = time.monotonic() + START_S_MAX
        while process.poll() is None and time.monotonic() < end_s:
            with (
                suppress(OSError, pymysql.OperationalError),
                socket.socket(socket.AF_UNIX) as probe,
            ):
                probe.connect(str(self.socket))
                self.sql("DO 1", database=None)
                return
            time.sleep(POLL_S)
        self._fail()

    def stop(self) -> None:
        """Kill the server, as a crash would."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def sql(self, statement: str, database: str | None = "test") -> Any:
        """Run a statement as `root`, and return the first value of its result, if any."""
        address = {"unix_socket": str(self.socket), "user": "root", "database": database}
        connection = pymysql.connect(**address, autocommit=True, ssl_disabled=True)  # type: ignore[call-overload]
        with closing(connection), connection.cursor() as cursor:
            cursor.execute(statement)
            return (cursor.fetchone() or [None])[0]

    def _create(self) -> None:
        if self._launch("--initialize-insecure", "--innodb-flush-method=nosync").wait():
            self._fail()

    def _launch(self, *options: str) -> subprocess.Popen[bytes]:
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(  # noqa: S603 - MySQL's own program
                [*self._command, *options], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        return self._process

    def _fail(self) -> None:
        ending = self._log.read_text(errors="replace")[-_LOG_SHOWN:]
        raise config_error(f"mysqld did not start: {ending}")
