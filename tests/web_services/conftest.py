import pytest

from databases.incidents import Incidents
from raytx.testing.postgres_server import PostgresServer
from web_services.web_banks import WebBanksRig


@pytest.fixture(scope="package")
def server(postgres_installed):
    """raytx logs in as a role without rights on the apps' tables or sessions."""
    with PostgresServer(max_prepared_transactions="64", fsync="off") as started:
        started.sql("CREATE ROLE finisher LOGIN")
        started.sql("CREATE ROLE app LOGIN IN ROLE finisher")
        yield started


@pytest.fixture
def rig(server, tmp_path):
    with WebBanksRig(server, tmp_path / "data") as banks:
        yield banks


@pytest.fixture
def ops(rig, monkeypatch, tmp_path):
    return Incidents(rig, monkeypatch, tmp_path)
