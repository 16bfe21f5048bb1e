"""One MySQL server for each process of a test run that needs it."""

import os
import shutil
from importlib.util import find_spec
from typing import override

import pytest

# No test simulates a power loss.
UNSYNCED = {"sync_binlog": "0", "innodb_flush_log_at_trx_commit": "2"}


@pytest.fixture(scope="session")
def new_mysql(tmp_path_factory):
    """The README's commands need no server, but CI installs one and must fail if it is missing."""
    if not (shutil.which("mysqld") and find_spec("pymysql")) and not os.environ.get("CI"):
        pytest.skip("MySQL is not installed")
    from benchmarks.mysql_server import MysqlServer  # noqa: PLC0415 - PyMySQL is an extra

    template = tmp_path_factory.mktemp("mysql") / "data"
    # A server creates its own id and certificates if these files are missing.
    identity = shutil.ignore_patterns("auto.cnf", "*.pem")

    class CopiedServer(MysqlServer):
        """Copies the first server's files, because creating them takes several seconds."""

        @override
        def _create(self):
            if template.exists():
                shutil.copytree(template, self.directory / "data")
            else:
                super()._create()
                shutil.copytree(self.directory / "data", template, ignore=identity)

    return lambda **settings: CopiedServer(**UNSYNCED | settings)


@pytest.fixture(scope="session")
def mysql(new_mysql):
    with new_mysql() as server:
        yield server
