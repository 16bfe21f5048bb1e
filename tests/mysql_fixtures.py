"""One MySQL server for each process of a test run that needs it."""

import os
import shutil
from importlib.util import find_spec

import pytest

# No test simulates a power loss.
UNSYNCED = {"sync_binlog": "0", "innodb_flush_log_at_trx_commit": "2"}


@pytest.fixture(scope="session")
def new_mysql():
    """The README's commands need no server, but CI installs one and must fail if it is missing."""
    if not (shutil.which("mysqld") and find_spec("pymysql")) and not os.environ.get("CI"):
        pytest.skip("MySQL is not installed")
    from raytx.testing.mysql_server import MysqlServer  # noqa: PLC0415 - PyMySQL is an extra

    return lambda **settings: MysqlServer(**UNSYNCED | settings)


@pytest.fixture(scope="session")
def mysql(new_mysql):
    with new_mysql() as server:
        yield server
