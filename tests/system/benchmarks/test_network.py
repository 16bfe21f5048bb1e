"""The proxy delays without changing anything, and the comparisons check their own work."""

import time

import psycopg
import pytest

from benchmarks.network import versus_dbos, versus_release
from benchmarks.network.delay import HOST, delaying
from benchmarks.network.workload import INSERT, PAY, SCHEMA, SELL, Callers, wrong_tables
from raytx.testing.postgres_server import PORT, USER


def test_the_proxy_delays_requests_and_passes_on_a_pipeline_that_fills_its_sockets(postgres):
    with (
        delaying(postgres.directory / f".s.PGSQL.{PORT}", 50) as port,
        psycopg.connect(host=HOST, port=port, user=USER, autocommit=True) as db,
    ):
        began_s = time.monotonic()
        db.execute("")
        assert time.monotonic() - began_s >= 0.05
        texts = [letter * 2_000_000 for letter in "abc"]
        with db.pipeline():
            cursors = [db.execute("SELECT %s::text", [text]) for text in texts]
        assert [cursor.fetchone()[0] for cursor in cursors] == texts


def test_each_missing_write_is_noticed(postgres):
    postgres.sql("CREATE DATABASE network")
    url = postgres.url_of("network")
    with psycopg.connect(url, autocommit=True) as db:
        db.execute(SCHEMA)
        for done, write in enumerate([(INSERT, (7, 3)), (SELL, (3,)), (PAY, (1, 7))]):
            assert wrong_tables(url, url, {7: 3}) == ["orders", "stock", "wallets"][done:]
            db.execute(*write)
        assert wrong_tables(url, url, {7: 3}) == []
    postgres.sql("DROP DATABASE network")


def test_a_commit_of_an_order_for_a_missing_item_is_noticed():
    with pytest.raises(SystemExit, match="order 0 has the wrong outcome"):
        Callers(0).run(lambda *_: True, seconds=0, callers=1, rows=1)


@pytest.mark.usefixtures("postgres_installed")
@pytest.mark.parametrize(
    ("module", "words", "expected"),
    [
        (versus_dbos, ["--buyers=4", "--systems=raytx in process"], "sale to 4 buyers"),
        (versus_release, ["wakes", "--flows=20", "--against=current", "--in-process"], "/ other"),
        (versus_release, ["plain", "--against=current", "--in-process"], "/ other"),
    ],
)
def test_a_comparison_runs(module, words, expected, monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", ["", "--pairs=1", "--seconds=0.1", *words])
    module.main()
    assert expected in capsys.readouterr().out
