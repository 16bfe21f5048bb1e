"""Copies and backups of data keep the names of the databases that commit last."""

from contextlib import closing

import pytest
from typer.testing import CliRunner

from databases.deciders import in_doubt
from databases.dialects import new_database
from databases.incidents import purchase
from polling import WAIT_S
from raytx.cli.main import cli
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.engines import place_at
from raytx.storage.migrations.formats import data_version

pytestmark = pytest.mark.gate_on_postgres


def format_of(data):
    return data_version(place_at(data)).data_format


def deciders_in(data):
    with closing(LogReader(place_at(data).read_log())) as log:
        return log.deciders()


def test_copies_and_backups_keep_the_format_and_the_deciders(rig, ops, tmp_path):
    def copy_to(target):
        copied = CliRunner().invoke(cli, ["copy", str(rig.data), target])
        assert copied.exit_code == 0, copied.output
        rig.data = target
        ops.command("backup", str(tmp_path / f"backup-{format_of(target)}"))

    rig.east.commits_last = True
    with in_doubt(ops, purchase, commits=True):
        deciders = deciders_in(rig.data)
    rig.east.commits_last = False
    database = new_database(rig.server, "SELECT")
    directory = str(tmp_path / "returned")
    copy_to(database)
    copy_to(directory)
    copies = [database, directory, tmp_path / "backup-33", tmp_path / "backup-32"]
    assert [format_of(one) for one in copies] == [33, 32, 32, 32]
    assert [deciders_in(one) for one in copies] == [deciders] * 4 != [[]] * 4
    assert rig.client.lookup(key="order").applied().answer(WAIT_S).value == [110, 90]
    assert rig.balances() == [90, 110]
    assert rig.east.calls == 1
    assert ops.violations() == []
