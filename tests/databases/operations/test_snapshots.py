"""A snapshot that nobody has declared leaves the votes of its running original alone."""

import shutil

import pytest
from msgspec.structs import replace

from databases.banks import transfer
from raytx import connect
from raytx.deploy import record as records
from raytx.deploy.databases.own_databases import refuse_connected_original
from raytx.errors import DefiniteError
from raytx.storage.engines import place_at
from raytx.testing.postgres_server import PostgresServer


@pytest.fixture
def servers(postgres_installed):
    with PostgresServer(fsync="off") as first, PostgresServer(empty=True, fsync="off") as second:
        yield first, second


def assert_refused(rig, ops):
    with pytest.raises(DefiniteError, match=r"E_DATA_DIR_IN_USE.*still connected"):
        connect(rig.data, app=rig.app, in_process=True)
    assert "still connected" in ops.command("settle", exit_code=2, as_json=False)
    assert rig.prepared() == [1, 1]


def test_a_copied_directory_is_refused(rig, ops, tmp_path):
    rig.run(transfer, 1)
    rig.stop()
    copy = shutil.copytree(rig.data, tmp_path / "copy")
    with ops.stalled():
        rig.data = copy
        assert_refused(rig, ops)
        ops.kill()


def test_a_snapshot_of_the_server_is_refused(rig, ops, servers):
    production, staging = servers
    rig.data = production.url
    with ops.stalled():
        staging.copy(production)
        staging.start()
        rig.data = staging.url
        assert_refused(rig, ops)
        # Only a replica that has seen the deployment on this server knows better.
        refuse_connected_original(ops.place, rig.app, is_takeover=True)
        ops.kill()


def test_a_copy_that_has_run_on_its_own_is_still_refused(rig, ops, servers):
    production, staging = servers
    rig.data = production.url
    rig.run(transfer, 1)
    rig.stop()
    staging.copy(production)
    staging.start()
    connect(staging.url, app=rig.app, in_process=True).close()
    with ops.stalled():
        rig.data = staging.url
        assert_refused(rig, ops)
        ops.kill()


def test_an_operator_cannot_decide_votes_while_a_copy_counts_as_running(
    rig, ops, servers, monkeypatch
):
    monkeypatch.setattr(records, "UNCONFIRMED_S_MAX", 0)
    monkeypatch.setattr("raytx.storage.postgres.lease.LEASE_S", 0)
    production, staging = servers
    rig.data = production.url
    with ops.stalled() as transaction:
        record = ops.place.record()
        staging.copy(production)
        staging.start()
        place_at(staging.url).write_record(replace(record, on_cluster=True))
        staging.stop()
        staging.start()
        rig.data = staging.url
        for more in (("--roll-back", transaction), ("--accept-loss", "east")):
            assert "still connected" in ops.command("settle", *more, exit_code=2, as_json=False)
        ops.kill()
