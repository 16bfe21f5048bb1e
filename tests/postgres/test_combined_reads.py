"""Reads that save round trips give the same results after broken connections and changed tables."""

from contextlib import closing

import psycopg
import pytest

from conformance.counted_logs import new_place
from conformance.flow_log import FlowLog, event
from postgres.cutting_proxy import TO_CLIENT, TO_SERVER, proxy_before
from raytx import DefiniteError
from raytx.orchestrator.storage.postgres import log_tables
from raytx.orchestrator.storage.postgres.reader_pool import borrowed
from raytx.orchestrator.storage.tables import SqlQuery
from raytx.orchestrator.wire.records import Woken
from unit.orchestrator.transaction_log.log_bench import NOW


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
            expected, size = read(), proxy.measure(read)[direction]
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
    assert (place.record(), place.manifest()) == (None, None)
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
    assert (log.says(event(txn)), log.due()) == (["STORED"], [txn])
