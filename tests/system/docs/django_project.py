"""The project of the Django guide, with a private PostgreSQL server."""

import os
import re
import subprocess

import pytest

from child_processes import ChildProcess
from manual import ROOT, block_with
from manual_shell import Shell
from raytx.testing.postgres_server import PostgresServer

PAGE = (ROOT / "docs/how-to/django.md").read_text()


def commands(fragment):
    entries = re.split(r"(?m)^\$ ", block_with(fragment, PAGE))[1:]
    return [entry.partition("\n")[::2] for entry in entries]


@pytest.fixture(name="shell")
def project_shell(postgres_installed, tmp_path):
    (tmp_path / "clone").mkdir()
    with Shell(tmp_path / "clone", has_examples=False) as shell:
        _, (create, _) = commands("raytx new")
        shell.run(create)
        shell.folder = tmp_path / "django-shop"
        yield shell


@pytest.fixture(name="server")
def private_server(shell):
    started = shell.enter_context(PostgresServer(fsync="off"))
    shell.environment |= {"PGHOST": os.fspath(started.directory), "PGUSER": "postgres"}
    return started


def prepare(shell):
    """Run the commands before `raytx up`, and return the others."""
    entries = commands("$ createdb")
    while not entries[0][0].startswith("raytx up"):
        shell.run(entries.pop(0)[0])
    return entries


def start(shell, command):
    with (shell.folder / "output.txt").open("a") as output:
        process = ChildProcess(
            command.split(),
            cwd=shell.folder,
            env=shell.environment,
            stdout=output,
            stderr=subprocess.STDOUT,
        )
    shell.enter_context(process)
    shell.callback(process.terminate)
    return process
