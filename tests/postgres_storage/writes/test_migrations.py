"""An earlier release's tables are readable unchanged, and are upgraded atomically."""

from __future__ import annotations

import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import psycopg
import pytest

from conformance.flow_log import FlowLog, step, wait
from postgres_storage.owners import Log, Service, Stores
from raytx.errors import DefiniteError, RaytxError
from raytx.orchestrator.transaction_log.reader import LogReader, TransactionQuery
from raytx.storage.contents import digest_of
from raytx.storage.migrations.postgres_steps import SCHEMA_VERSION
from raytx.storage.postgres import schema
from raytx.storage.postgres.connection import PostgresConnection
from raytx.storage.postgres.lease import read_lease
from raytx.storage.sql_tables import load_lock_rows
from raytx.storage.tables import StoreError, SupersededError
from unit.orchestrator.transaction_log.log_bench import DAY, NOW

_DROP_NEWEST = "DROP TABLE raytx_lost_orders"
_DOWNGRADE = (
    _DROP_NEWEST,
    "DROP TABLE raytx_spent_keys, s1_stock_calls",
    "DROP TABLE flow_records, sleepers, raytx_labels, raytx_votes, s1_stock_locks",
    "DROP INDEX raytx_records_identity, raytx_keys_identity",
    "UPDATE deployment SET schema = 1",
    "UPDATE catalog SET table_ids = '{}'",
)
_LAYOUT = """
SELECT c.relname::text, c.relkind::text, pg_get_expr(c.relpartbound, c.oid) FROM pg_class c
WHERE relnamespace = current_schema()::regnamespace ORDER BY 1"""


@pytest.fixture
def stores(postgres_url):
    """Stores with rows of two days; tests/release has the dumps of real releases."""
    with Stores(postgres_url) as found:
        found.owners = found.open(Log), found.open(Service)
        for owner, day in itertools.product(found.owners, (0, 1)):
            owner.write(day)
        found.layout = found.rows(_LAYOUT)
        found.digests = digests(found)
        downgrade(found)
        yield found


def downgrade(stores) -> None:
    for statement in _DOWNGRADE:
        stores.rows(statement)


def version(stores) -> int:
    return stores.rows("SELECT schema FROM deployment")[0][0]


def digests(stores) -> list[bytes]:
    with stores.place.read_all() as snapshots:
        return [digest_of(*item) for item in snapshots.items()]


def test_readers_treat_missing_tables_as_empty_and_migrate_nothing(stores) -> None:
    assert (digests(stores), read_lease(stores.place.url).record) == (stores.digests, None)
    with closing(stores.place.read_service("stock")) as service:
        assert load_lock_rows(service) == load_lock_rows(service, ["any"]) == []
    with closing(LogReader(stores.place.read_log())) as reader:
        assert reader.verify() == []
        assert reader.sleeper_counts() == {}
        assert len(reader.find(TransactionQuery(state="open"))) == 2
        assert version(stores) == 1


def test_a_reader_follows_an_upgrade(stores) -> None:
    with closing(LogReader(stores.place.read_log())) as reader:
        log = FlowLog(stores.place.open_log)
        log.sleepers(1)
        log.store.close()
        assert reader.sleeper_counts() == {}
        reader.renew()
        assert reader.sleeper_counts() == {("order", 1): 1}


def test_an_upgrade_that_is_killed_at_any_statement_can_be_run_again(stores, monkeypatch) -> None:
    def upgrade() -> None:
        stores.place.open_service("stock", "run").close()

    found = set()
    for point in itertools.count():
        with monkeypatch.context() as patched, suppress(RaytxError, StoreError):
            kill_after(patched, point)
            upgrade()
            break
        found.add(version(stores))
        assert (version(stores) == SCHEMA_VERSION) is (stores.rows(_LAYOUT) == stores.layout)
        upgrade()
        assert (stores.rows(_LAYOUT), digests(stores)) == (stores.layout, stores.digests)
        downgrade(stores)
    assert point > 15
    assert found == {1, SCHEMA_VERSION}


def kill_after(patched, point: int) -> None:
    """Close the connection after a given number of statements, as if its process had died."""
    numbers = itertools.count()

    def dying(run):
        def statement(connection, *arguments):
            result = run(connection, *arguments)
            if next(numbers) == point:
                connection.close()
                raise psycopg.OperationalError("killed")
            return result

        return statement

    # An empty script only probes an idle connection, which is replaced if the probe fails.
    plain = PostgresConnection.script
    script = dying(plain)
    patched.setattr(
        PostgresConnection, "script", lambda one, text: (script if text else plain)(one, text)
    )
    patched.setattr(PostgresConnection, "rows", dying(PostgresConnection.rows))


def test_processes_that_start_together_migrate_once(stores) -> None:
    place = stores.place
    starts = [
        lambda: place.create_stores(["stock"]),
        lambda: place.open_log("run").close(),
        lambda: place.open_service("stock", "run").close(),
    ]
    with ThreadPoolExecutor(6) as threads:
        for _ in range(3):
            for future in [threads.submit(start) for start in 2 * starts]:
                # A store that two processes open at once ends up with one owner.
                with suppress(SupersededError):
                    future.result()
            assert stores.rows(_LAYOUT) == stores.layout
            downgrade(stores)


def test_daily_tables_from_before_the_upgrade_accept_flows_and_expire(stores) -> None:
    stores.rows("UPDATE transactions SET ended_sequence = decided_sequence, ended_ms = 1")
    log = FlowLog(stores.place.open_log)
    txn = log.flow(NOW + DAY)
    log.append(step(txn), wait(txn, 1))
    log.purge(NOW + 4 * DAY)
    assert stores.rows("SELECT txn FROM flow_records") == [(txn,), (txn,)]
    assert stores.rows("SELECT txn FROM transactions") == [(txn,)]
    log.store.close()


@pytest.mark.parametrize("is_read", [False, True])
def test_every_table_and_partition_gets_the_identity_that_a_publication_needs(stores, is_read):
    unidentified = """
    SELECT relname::text FROM pg_class c
    WHERE relnamespace = current_schema()::regnamespace AND relkind IN ('r', 'p')
    AND c.oid NOT IN (SELECT indrelid FROM pg_index WHERE indisprimary OR indisreplident)"""
    with closing(stores.place.read_log()) as reader:
        if not is_read:
            reader.close()
        else:
            reader.rows("SELECT * FROM records")
        log = stores.open(Log)
        log.write(day=2)
        assert (("records_20231114",) in stores.rows(unidentified)) is is_read
    if is_read:
        log.store.purge(NOW, 1)
    assert stores.rows(unidentified) == []


def test_an_upgrade_fences_running_owners_and_reports_no_loss(stores) -> None:
    stores.place.create_stores(["stock", "new"])
    stores.place.open_service("new", "run").close()
    for owner in stores.owners:
        with pytest.raises(SupersededError):
            owner.write(day=2)
    assert stores.losses() == []
    assert len(Log.stored(stores)) == 2


def test_an_older_program_refuses_migrated_tables(stores, monkeypatch) -> None:
    stores.place.open_log("run").close()
    monkeypatch.setattr(schema, "SCHEMA_VERSION", SCHEMA_VERSION - 1)
    for use in (stores.place.read_log, stores.place.exists, lambda: stores.place.open_log("run")):
        with pytest.raises(
            DefiniteError, match=rf"E_STORE_REFUSED.*version {SCHEMA_VERSION}.*upgrade"
        ):
            use()


@pytest.mark.parametrize(
    "older",
    [1, 14, SCHEMA_VERSION - 1],
    ids=["lacks tables", "lacks the newest table", "the previous release"],
)
def test_the_end_of_a_run_fences_its_owners_and_migrates_nothing(stores, older) -> None:
    if older > 1:
        stores.owners = stores.open(Log), stores.open(Service)
        stores.rows(f"UPDATE deployment SET schema = {older}")
    if older == 14:
        stores.rows(_DROP_NEWEST)
    stores.place.end_run(["stock"])
    for owner in stores.owners:
        with pytest.raises(SupersededError):
            owner.tables.confirm()
    assert version(stores) == older
    assert stores.losses() == []


def test_an_actor_of_a_replaced_run_neither_migrates_nor_fences(stores) -> None:
    stores.place.begin_run("of-the-older-release")
    with pytest.raises(DefiniteError, match="has been restarted"):
        stores.place.open_log("replaced")
    stores.owners[0].store.tables.confirm()
    assert version(stores) == 1
