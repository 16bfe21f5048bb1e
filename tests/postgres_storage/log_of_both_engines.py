"""A fixture with a transaction log on SQLite and on PostgreSQL."""

import pytest

from needs import on_postgres
from postgres_storage.postgres_log import PostgresLog
from raytx.storage.engines import place_at
from unit.orchestrator.transaction_log.log_bench import DAY


@pytest.fixture(params=["sqlite", on_postgres("postgres")])
def log(request, tmp_path):
    is_shared = request.param == "postgres"
    place = place_at(request.getfixturevalue("postgres_url") if is_shared else tmp_path)
    place.create_stores([])
    made = PostgresLog(place, retention_ms=2 * DAY)
    made.take()
    yield made
    made.store.close()
