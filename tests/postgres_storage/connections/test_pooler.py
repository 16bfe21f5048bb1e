"""PgBouncer in session mode works; a pool that shares sessions is refused and left unchanged."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

import psycopg
import pytest
from typer.testing import CliRunner

from postgres_storage.owners import Log, Service, Stores
from postgres_storage.pgbouncer import pgbouncer
from postgres_storage.scripted_sql_service import Scripted
from raytx import DefiniteError, connect
from raytx.cli.main import cli
from raytx.doctor.database import examine_database
from raytx.storage.engines import place_at
from raytx.testing import SqlServiceBench

pytestmark = pytest.mark.gate_on_postgres

REFUSAL = "PgBouncer with pool_mode = transaction"
SESSION = """
SELECT pg_backend_pid(), array(SELECT name FROM pg_prepared_statements),
    array(SELECT name || '=' || setting FROM pg_settings ORDER BY 1)"""


@pytest.fixture
def pooler(postgres, postgres_url):
    return partial(pgbouncer, postgres, postgres_url)


def sessions(url: str, count: int) -> list[tuple]:
    """Return the state of several server sessions of a pool in transaction mode."""
    with ExitStack() as stack:
        clients = [
            stack.enter_context(psycopg.connect(place_at(url).url.conninfo)) for _ in range(count)
        ]
        return sorted(client.execute(SESSION).fetchone() for client in clients)


@pytest.mark.parametrize(("size", "in_turn"), [(1, 0), (3, 0), (2, 1), (3, 1)])
def test_a_pooler_in_transaction_mode_is_refused_without_changing_any_session(
    pooler, size, in_turn
):
    with pooler(pool_mode="transaction", default_pool_size=size, server_round_robin=in_turn) as url:
        before = sessions(url, size)
        (finding,) = examine_database(url)
        assert finding.health == "bad"
        assert REFUSAL in finding.found
        assert sessions(url, size) == before


@pytest.mark.parametrize("mode", ["transaction", "statement"])
def test_every_entry_point_refuses_a_shared_session(pooler, postgres_url, tmp_path, mode):
    place_at(postgres_url).create_stores(["stock"])
    with pooler(pool_mode=mode) as url:
        for way_in in (
            lambda: connect(url, app="raytx.actors.shop:app"),
            lambda: place_at(url).open_log("run"),
            lambda: place_at(url).open_service("stock", "run"),
            lambda: SqlServiceBench(Scripted(), url),
        ):
            with pytest.raises(DefiniteError, match=REFUSAL):
                way_in()
        for command in ("doctor --no-ray", "up", "status", "list", "audit", f"backup {tmp_path}/b"):
            ended = CliRunner().invoke(cli, [*command.split(), "--data", url, "--json"])
            assert ended.exit_code > 0, command
            assert REFUSAL in ended.output, command


def test_session_mode_works_up_to_the_last_session_of_the_pool(pooler):
    with pooler(pool_mode="session", default_pool_size=3) as url, Stores(url) as stores:
        for kind in (Log, Service):
            written = stores.open(kind).write()
            assert kind.stored(stores) == [written]
        assert examine_database(url)[0].health == "ok"
        assert stores.rows("SHOW application_name") == [("raytx/reader",)]
