"""A reader who follows every block of the tutorial, in order, sees what the page shows."""

import os

import pytest

from manual import ROOT, TUTORIAL, blocks
from manual_reader import Reader
from manual_shell import Shell
from raytx.testing.postgres_server import PostgresServer

pytestmark = pytest.mark.gate_on_postgres


def test_the_page_shows_the_files_of_its_project():
    for block in (*blocks("py", TUTORIAL), *blocks("sql", TUTORIAL)):
        title, text = block.split("\n", 1)
        assert text == (ROOT / "docs/examples/tutorial" / title.split()[1]).read_text()


def test_the_tutorial_works_from_the_first_block_to_the_last(postgres_installed, tmp_path):
    clone = tmp_path / "clone"
    clone.mkdir()
    with PostgresServer(fsync="off") as server, Shell(clone, has_examples=False) as shell:
        assert server.sql("SHOW max_prepared_transactions") == "0"
        shell.environment |= {"PGHOST": os.fspath(server.directory), "PGUSER": "postgres"}
        reader = Reader(shell, tmp_path)
        shell.callback(reader.close)
        reader.read(TUTORIAL)
