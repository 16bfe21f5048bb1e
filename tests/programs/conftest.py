import importlib
import sys

import pytest

from manual_shell import Shell
from programs.releases import MANUAL
from programs.user import User
from raytx.testing.postgres_server import PostgresServer


@pytest.fixture
def examples(tmp_path, monkeypatch):
    """The current directory, which has the examples of the release."""
    MANUAL.write_examples(tmp_path)
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def load(examples, monkeypatch):
    """A function that imports an example into this process."""
    monkeypatch.syspath_prepend(examples)
    yield importlib.import_module
    for name in MANUAL.examples:
        sys.modules.pop(name, None)


@pytest.fixture
def server(postgres_installed, monkeypatch):
    """The server that an address without a host stands for. List this before `user`."""
    with PostgresServer(max_prepared_transactions="32", fsync="off") as started:
        monkeypatch.setenv("PGHOST", str(started.directory))
        monkeypatch.setenv("PGUSER", "postgres")
        yield started


@pytest.fixture
def user(tmp_path):
    with Shell(tmp_path, has_examples=False) as shell:
        reader = User(shell, tmp_path)
        shell.callback(reader.close)
        yield reader
