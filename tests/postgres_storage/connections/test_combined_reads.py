"""Reads that save round trips give the same results after broken connections and changed tables."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest

from conformance.counted_logs import new_place, rows_read
from conformance.flow_log import FlowLog, event
from polling import until
from postgres_storage.cutting_proxy import TO_CLIENT, TO_SERVER, proxy_before
from postgres_storage.pgbouncer import pgbouncer
from raytx import DefiniteError
from raytx.storage.postgres import log_tables
from raytx.storage.postgres.reader_pool import borrowed
from raytx.storage.tables import SqlQuery
from raytx.wire.records import Woken
from unit.orchestrator.transaction_log.log_bench import NOW

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture
def place(postgres_url):
    return new_place(postgres_url)


@pytest.fixture
def log(place):
    made = FlowLog(place.open_log)
    with closing(made.store):
        yield made


@pytest.mark.parametrize("direction", [TO_SERVER, TO_CLIENT])
def test_a_read_is_repeated_wherever_its_connection_breaks(
    postgres, postgres_url, direction, caplog
):
    def read():
        with closing(place.read_log()) as snapshot:
            return snapshot.meta, place.record(), log.store.tables.look_up(ids, ids)

    with proxy_before(postgres) as proxy:
        place = new_place(postgres_url.replace(str(postgres.directory), proxy.directory))
        log = FlowLog(place.open_log)
        with closing(log.store):
            ids = log.sleepers(2)
            expected = read()
            size = proxy.measure(read)[direction]
            for at in range(0, size, size // 20):
                proxy.cut_after(direction, at)
                while proxy.plan:
                    assert read() == expected
    assert [record for record in caplog.records if record.name == "psycopg"] == []


@pytest.mark.parametrize("position", range(3))
def test_the_failed_query_is_reported_and_its_connection_stays_usable(place, position):
    queries = [SqlQuery("SELECT 1 / ?", [int(index != position)]) for index in range(3)]
    with borrowed(place.url) as connection:
        with pytest.raises(psycopg.errors.DivisionByZero):
            connection.together(*queries)
        texts = SqlQuery("SELECT ?::text", ["a\0"]), SqlQuery("never sent IN", [], is_in=True)
        assert connection.together(*texts * 2) == [[("a\0",)], []] * 2


def test_a_reader_notices_dropped_and_replaced_tables(place):
    place.read_service("stock").close()
    place.unload()
    assert place.record() is None
    assert place.manifest() is None
    place.create_stores(["stock"])
    place.read_log().close()
    with borrowed(place.url) as connection:
        connection.script("UPDATE catalog SET uuid = 'restored'")
    with closing(place.read_service("stock")) as snapshot:
        assert snapshot.meta["uuid"] == "restored"


@pytest.mark.parametrize("read", ["record", "manifest", "read_log"])
def test_a_reader_notices_the_tables_of_a_newer_release(place, read):
    place.read_log().close()
    with borrowed(place.url) as connection:
        connection.script("UPDATE deployment SET schema = 99; ALTER TABLE deployment DROP url")
    with pytest.raises(DefiniteError, match="upgrade raytx"):
        getattr(place, read)()


@pytest.mark.parametrize(("count", "size"), [(20, 1), (1, log_tables.RECORD_BYTES_MAX)])
def test_a_flow_with_many_or_large_records_is_read_whole(log, monkeypatch, count, size):
    monkeypatch.setattr(log_tables, "FLOW_ROWS_MAX", 18)
    (txn,) = log.sleepers(1)
    events = [event(txn, b"x" * size, "i" * number) for number in range(count)]
    log.append(*events)
    assert log.store.tables.look_up([], [txn]).stored is None
    assert log.append(Woken(txn, 1, NOW))[0].stored.flow.events == events


@pytest.mark.parametrize("size", [1, 30_000])
def test_an_opening_finds_damage_among_large_records(place, log, size):
    log.append(
        *(
            event(txn, b"x" * each)
            for txn, each in zip(log.sleepers(3), (30_000, size, 30_000), strict=True)
        )
    )
    place.open_log("run").close()
    damaged = log.store.last_record - 1
    with borrowed(place.url) as connection:
        connection.rows("UPDATE records SET crc = crc + 1 WHERE sequence = ?", [damaged])
    with pytest.raises(DefiniteError, match=f"record {damaged} is damaged"):
        place.open_log("run")


def test_a_pipeline_may_exceed_the_buffers_of_the_network(place):
    values = [str(number) * 1_000 for number in range(1_000)]
    with borrowed(place.url) as connection:
        found = connection.together(*(SqlQuery("SELECT ?::text", [value]) for value in values))
    assert found == [[(value,)] for value in values]


def test_a_libpq_without_pipelines_sends_one_query_at_a_time(log, monkeypatch):
    monkeypatch.setattr(psycopg.Pipeline, "is_supported", lambda: False)
    monkeypatch.delattr(psycopg.Connection, "pipeline")
    (txn,) = log.sleepers(1)
    assert log.says(event(txn)) == ["STORED"]
    assert log.due() == [txn]


def wake(log):
    """Wake enough flows, one at a time, for the driver to prepare its statements."""
    for txn in log.sleepers(8):
        assert log.says(event(txn)) == ["STORED"]
        assert log.append(Woken(txn, 1, NOW))[0].stored.flow.events == [event(txn)]


def test_successive_logs_may_get_the_same_session_of_a_pooler(postgres, postgres_url):
    with pgbouncer(postgres, postgres_url, pool_mode="session", default_pool_size=3) as url:
        place = new_place(url)
        log = FlowLog(place.open_log)
        for _ in range(4):
            wake(log)
            log.reopen()
        log.store.close()


@pytest.mark.parametrize("change", ["DEALLOCATE ALL", "ALTER TABLE records ADD note text"])
def test_the_log_outlives_its_prepared_statements(log, change):
    wake(log)
    # In a block, the driver cannot see what the statement does.
    log.store.tables.rows(f"DO $$ BEGIN EXECUTE '{change}'; END $$")
    wake(log)


def test_a_cancelled_pipeline_is_repeated(postgres, place, log):
    (txn,) = log.sleepers(1)
    cancel = "SELECT pg_cancel_backend(pid) FROM pg_locks WHERE NOT granted"
    with ThreadPoolExecutor() as pool, borrowed(place.url) as other, other.driver.transaction():
        other.script("SET LOCAL idle_in_transaction_session_timeout = 0; LOCK flow_records")
        answer = pool.submit(log.says, event(txn))
        until(lambda: postgres.sql(cancel))
    assert answer.result() == ["STORED"]
    wake(log)


def test_cached_plans_read_no_more_rows_once_the_tables_have_grown(log):
    def cost():
        before = rows_read(log.store.tables)
        wake(log)
        return rows_read(log.store.tables) - before

    log.sleepers(200)
    when_small = cost()
    log.sleepers(2_000)
    assert 0 < cost() <= 1.1 * when_small
