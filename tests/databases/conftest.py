from contextlib import suppress

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from databases.banks import PATIENCE_S, BanksRig
from databases.incidents import Incidents
from raytx import DatabaseService
from raytx.orchestrator.deploy.attachment import Deployment
from raytx.testing.postgres_server import PostgresServer


@pytest.fixture(scope="package")
def server(postgres_installed):
    """A server with prepared transactions."""
    with PostgresServer(max_prepared_transactions="64", fsync="off") as started:
        yield started


@pytest.fixture
def long_timeouts(monkeypatch):
    """Keep a slow host from failing a statement, a query, a stop or a request for statuses."""
    statuses, patience_ms = Deployment.statuses, PATIENCE_S * 1_000
    monkeypatch.setattr(DatabaseService, "statement_timeout_ms", patience_ms)
    monkeypatch.setattr("raytx.actors.runtime.sql_runner.QUERY_STATEMENT_MS_MAX", patience_ms)
    monkeypatch.setattr("raytx.orchestrator.deploy.open_votes.ANSWER_S_MAX", PATIENCE_S)
    monkeypatch.setattr(Deployment, "statuses", lambda self, *_: statuses(self, PATIENCE_S))


@pytest.fixture
def rig(server, tmp_path, long_timeouts):
    with BanksRig(server, tmp_path / "data") as banks:
        yield banks
    # Deleting all of these files at the end, once they have reached the disk, can take minutes.
    for url in banks.urls:
        # A database stays if its test has left a prepared transaction.
        with suppress(psycopg.Error):
            server.sql(f"DROP DATABASE {conninfo_to_dict(url)['dbname']} (FORCE)")


@pytest.fixture
def ops(rig, monkeypatch, tmp_path):
    return Incidents(rig, monkeypatch, tmp_path)
