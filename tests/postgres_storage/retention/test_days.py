"""Old transactions are dropped with their day's partitions, unless they must be retained."""

from collections import Counter
from contextlib import closing

import psycopg
import pytest
from msgspec.structs import replace

from postgres_storage.postgres_log import PostgresLog
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.shop import app
from raytx.admin.audit.auditor import audit
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.engines import place_at
from raytx.storage.postgres.reader_pool import borrowed
from raytx.wire.messages import Kind, Status
from raytx.wire.records import Decided, Decision, Ended, Parked, Resolved
from unit.actors.runtime.actor_rig import ActorRig, message
from unit.actors.shop.shop_in_process import BOOKS, Shop, order
from unit.orchestrator.transaction_log.log_bench import DAY, NOW, begun, statuses

_TABLES = "SELECT count(*) FROM pg_tables WHERE schemaname = current_schema()"


@pytest.fixture
def log(postgres_url):
    place = place_at(postgres_url)
    place.create_stores([])
    made = PostgresLog(place, retention_ms=DAY)
    made.take()
    yield made
    made.store.close()


def test_storage_does_not_grow_as_days_pass(postgres_url):
    tables = []
    with closing(Shop(postgres_url)) as shop, borrowed(place_at(postgres_url).url) as sql:
        shop.submit("books", "open_books", BOOKS)
        for day in range(12):
            shop.now_ms += DAY
            for _ in range(3):
                shop.log.purge(shop.now_ms, 5)
            shop.retention = Retention(shop.log.watermark_ms)
            shop.submit(f"order-{day}", "place_order", order(day, 1))
            tables.append(sql.value(_TABLES))
    report = audit(postgres_url, app)
    assert report.ok, report.examples
    assert report.totals["units_sold"] == 12
    assert 7 <= report.committed <= 9
    assert len(set(tables[8:])) == 1, tables


def test_parked_unsettled_and_late_transactions_are_kept_when_their_day_expires(log):
    ended, parked, unsettled, late = map(log.decided, ["ended", "parked", "unsettled", "late"])
    log.append(
        *(
            Parked(txn, "pay", "E_X", message="", at_ms=NOW)
            for txn in (ended, parked, unsettled, late)
        )
    )
    log.append(
        Resolved(unsettled, "pay", Decision.COMMIT, "ann", "by hand", NOW),
        Ended(unsettled, NOW),
        Ended(ended, NOW),
    )
    for day in (1, 2, 3):
        if day == 2:
            log.append(Ended(late, NOW + 2 * DAY), now_ms=NOW + 2 * DAY)
        log.purge(NOW + day * DAY)
    assert log.keys() == {"parked", "unsettled", "late"}
    log.reopen()
    assert [one.begun.key for one in log.take("first").open] == ["parked", "unsettled"]
    log.sequence = 100
    assert statuses(log.append(begun(log.id(), "parked"))) == ["BOUND"]
    log.append(
        Ended(parked, NOW + 3 * DAY),
        Parked(unsettled, "pay", code="", message="", at_ms=NOW),
        now_ms=NOW + 3 * DAY,
    )
    for day in (4, 5):
        log.purge(NOW + day * DAY)
    assert log.keys() == set()
    # If a shard's clock is behind, the partition for its day is created again.
    log.begin("behind")
    assert log.keys() == {"behind"}


def test_an_open_reader_delays_dropping_a_daily_table_but_does_not_block_writes(log):
    log.append(Ended(log.decided("old"), NOW))
    with closing(LogReader(log.path.read_log())) as reader:
        for day in (1, 2):
            log.purge(NOW + day * DAY)
        log.begin("new", NOW + 2 * DAY)
        assert [one.key for one in reader.iterate()] == ["old"]
    assert log.keys() == {"old", "new"}
    log.purge(NOW + 2 * DAY)
    assert log.keys() == {"new"}


def test_a_ledger_keeps_open_and_exempt_rows(postgres_url):
    with closing(Shop(postgres_url)) as shop:
        shop.submit("books", "open_books", BOOKS)
        exempt = shop.submit("exempt", "place_order", order(1)).transaction
        shop.submit("open", "place_order", order(2), until="shipping")
        shop.runners["inventory"].run([], Retention(shop.now_ms + 2 * DAY, frozenset({exempt})), 0)
    with closing(
        app.by_service["inventory"].reader(place_at(postgres_url).read_service("inventory"))
    ) as ledger:
        assert [(row.transaction == exempt, row.state) for row in ledger.rows()] == [
            (True, "COMMITTED"),
            (False, "PREPARED"),
        ]
        assert ledger.purged()


def test_query_plans_made_for_an_empty_daily_table_stay_indexed_when_it_fills_up(log):
    tables = log.store.tables

    def orders(name, count):
        ids = [log.id() for _ in range(count)]
        log.append(*(begun(txn, f"{name}-{txn}") for txn in ids))
        log.append(*(Decided(txn, Decision.COMMIT, NOW) for txn in ids))
        log.append(*(Ended(txn, NOW) for txn in ids), begun(log.id(), f"{name}-{ids[0]}"))

    def rows_read():
        return Counter(
            dict(
                tables.rows(
                    "SELECT relname::text, pg_stat_get_xact_tuples_returned(oid) FROM pg_class "
                    "WHERE relnamespace = current_schema()::regnamespace"
                )
            )
        )

    orders("first", 1)
    tables.rows("VACUUM ANALYZE transactions, records, keys")
    for _ in range(7):
        orders("planned", 1)
    orders("many", 2_000)
    tables.rows("BEGIN")
    before = rows_read()
    orders("last", 2)
    read = rows_read() - before
    assert 0 < read.total() < 200, read


def test_a_running_dump_fails_instead_of_missing_retained_rows(log):
    log.append(
        Ended(log.decided("old"), NOW),
        Parked(log.decided("parked"), "pay", "E_X", message="", at_ms=NOW),
    )
    with borrowed(log.path.url) as dump:
        # Like pg_dump, take the snapshot and list the tables first, and acquire the locks
        # afterwards.
        dump.script("BEGIN ISOLATION LEVEL REPEATABLE READ")
        name = dump.value(
            "SELECT inhrelid::regclass::text FROM pg_inherits WHERE inhparent = 'keys'::regclass"
        )
        for day in (1, 2):
            log.purge(NOW + day * DAY)
        with pytest.raises(psycopg.errors.UndefinedTable):
            dump.script(f"LOCK TABLE {name} IN ACCESS SHARE MODE")
    assert log.keys() == {"parked"}


async def test_the_watermark_sent_by_a_fenced_shard_is_ignored(postgres_url):
    """After a failover, that watermark may be past transactions that are open again."""
    rig = ActorRig(postgres_url)
    try:
        first = replace(message(Kind.PREPARE), epoch=2)
        assert (await rig.one(first)).status is Status.YES
        assert (await rig.one(replace(first, epoch=1), watermark_ms=NOW)).status is Status.FENCED
        assert (await rig.one(replace(first, step="other"))).status is Status.YES
        assert (await rig.one(replace(first, step="late"), watermark_ms=NOW)).code == "E_EXPIRED"
    finally:
        await rig.host.close()
