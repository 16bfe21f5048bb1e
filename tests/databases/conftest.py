import pytest

from databases.banks import BanksRig
from databases.incidents import Incidents
from raytx.testing.postgres_server import PostgresServer


@pytest.fixture(scope="package")
def server(postgres_installed):
    """A server with prepared transactions."""
    with PostgresServer(max_prepared_transactions="64", fsync="off") as started:
        yield started


@pytest.fixture
def rig(server, tmp_path):
    with BanksRig(server, tmp_path / "data") as banks:
        yield banks


@pytest.fixture
def ops(rig, monkeypatch, tmp_path):
    return Incidents(rig, monkeypatch, tmp_path)
