"""The first service with `commits_last` converts the data to format 26 or 27."""

from contextlib import closing

import pytest
from typer.testing import CliRunner

from databases.banks import transfer
from databases.deciders import in_doubt, instead_of_first_commit
from databases.dialects import new_database
from databases.incidents import purchase
from polling import WAIT_S
from raytx.cli.main import cli
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.migrations.formats import data_version
from raytx.orchestrator.transaction_log.reader import LogReader


@pytest.fixture(params=[24, 25])
def plain_format(request, rig):
    if request.param == 25:
        rig.data = new_database(rig.server, "SELECT")
    return request.param


def format_of(data):
    return data_version(place_at(data)).data_format


def deciders_in(data):
    with closing(LogReader(place_at(data).read_log())) as log:
        return log.deciders()


def test_existing_data_is_converted_before_the_first_commit_and_for_good(rig, plain_format):
    def note_format(_lane, commit):
        at_commit.append(format_of(rig.data))
        return commit()

    at_commit = []
    after_runs = []
    with instead_of_first_commit(note_format):
        for commits_last in (False, True, True, False):
            rig.east.commits_last = commits_last
            assert rig.run(transfer, 1).committed
            rig.stop()
            after_runs.append(format_of(rig.data) - plain_format)
    assert at_commit == [plain_format + 2]
    assert after_runs == [0, 2, 2, 2]


def test_data_that_has_never_run_is_converted_too(rig, plain_format):
    """A failed start leaves such data, and so does a replica that is still starting."""
    rig.east.commits_last = True
    place = place_at(rig.data)
    place.prepare()
    place.create_stores(())
    assert rig.run(transfer, 1).committed
    assert format_of(rig.data) == plain_format + 2


@pytest.mark.slow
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
    copies = [database, directory, tmp_path / "backup-27", tmp_path / "backup-26"]
    assert [format_of(one) for one in copies] == [27, 26, 26, 26]
    assert [deciders_in(one) for one in copies] == [deciders] * 4 != [[]] * 4
    assert rig.client.lookup(key="order").applied().answer(WAIT_S).value == [110, 90]
    assert rig.balances() == [90, 110]
    assert rig.east.calls == 1
    assert ops.violations() == []
