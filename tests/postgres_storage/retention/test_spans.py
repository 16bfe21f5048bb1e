"""The survivors of expired days are merged, so the number of tables does not grow with age."""

from contextlib import closing
from itertools import pairwise

import psycopg
import pytest

from postgres_storage.postgres_log import PostgresLog
from raytx.storage.engines import place_at
from raytx.storage.postgres import expiry, migrations, schema
from raytx.storage.postgres.reader_pool import borrowed
from raytx.storage.postgres.schema import read_catalog
from raytx.storage.postgres.spans import read_layout
from raytx.storage.tables import ServiceChanges
from raytx.wire.ids import make_id
from raytx.wire.records import Decided, Decision, Ended, Parked
from unit.orchestrator.transaction_log.log_bench import DAY, NOW, begun, statuses

TODAY = NOW // DAY
PREPARED = 0
COMMITTED = 1
BY_DAY = ("transactions", "records", "keys", "facets", "flow_records", "raytx_labels")


@pytest.fixture
def place(postgres_url):
    found = place_at(postgres_url)
    found.create_stores(["vault"])
    return found


@pytest.fixture
def log(place):
    made = PostgresLog(place, retention_ms=DAY)
    made.take()
    yield made
    made.store.close()


@pytest.fixture
def ledger(place):
    with closing(place.open_service("vault", "run")) as tables:
        yield tables


def order(log, key: str, day: int, *, stays: bool) -> str:
    now_ms = NOW + day * DAY
    txn = log.begin(key, now_ms)
    last = Parked(txn, "pay", "E_X", message="", at_ms=now_ms) if stays else Ended(txn, now_ms)
    log.append(Decided(txn, Decision.COMMIT, now_ms), last, now_ms=now_ms)
    return txn


def age(log, days: range, *, purges: bool = True) -> list[str]:
    """Each day leaves one parked transaction behind."""
    parked = []
    for day in days:
        order(log, f"ended {day}", day, stays=False)
        parked.append(order(log, f"parked {day}", day, stays=True))
        if purges:
            log.purge(NOW + day * DAY)
    return parked


def layout(place, kind: str = "log") -> list[tuple[int, int]]:
    with borrowed(place.url) as connection:
        store = next(
            one for one in read_catalog(connection, place.url).values() if kind in one.kind
        )
        partitions = read_layout(connection, store).partitions
    return [(one.first - TODAY, one.end - TODAY) for one in partitions]


def step(day: int, number: int, state: int, name: str = "step") -> tuple:
    txn = make_id(NOW + day * DAY, 7, 1, number)
    return txn, name, "reserve", state, b"", b"", b"", "", "", 1, NOW, 0, 0


def write(ledger, *rows, watermark_day: int = 0, exempt=(), finished=()) -> None:
    ledger.begin()
    ledger.purge(NOW + watermark_day * DAY, exempt)
    ends = [(COMMITTED, 1, NOW, 0, *row[:2]) for row in finished]
    ledger.write(ServiceChanges(new=list(rows), finished=ends))
    ledger.commit()


def steps_in(ledger) -> set[tuple[str, str, int]]:
    return set(ledger.rows(f"SELECT txn, step, state FROM {ledger.prefix}ledger"))


def test_a_survivor_from_each_day_adds_no_tables(log, place):
    age(log, range(12))
    assert layout(place) == [(0, 9), (9, 10), (10, 11), (11, 12)]
    parked = {f"parked {day}" for day in range(12)}
    assert log.keys() == parked | {"ended 10", "ended 11"}
    assert statuses(log.append(begun(log.id(NOW + 11 * DAY), "parked 3"))) == ["BOUND"]


def test_a_span_loses_its_rows_page_by_page_and_then_goes(log, place, monkeypatch):
    monkeypatch.setattr(expiry, "PAGE_ROWS", 2)
    first, *others = age(log, range(7))
    log.append(*(Ended(txn, NOW + 8 * DAY) for txn in others), now_ms=NOW + 8 * DAY)
    log.purge(NOW + 8 * DAY + DAY // 2)
    assert log.keys() == {f"parked {day}" for day in range(7)}
    log.purge(NOW + 10 * DAY)
    assert log.keys() == {"parked 0"}
    counts = [log.store.tables.value(f"SELECT count(*) FROM {table}") for table in BY_DAY]
    assert counts == [1, 3, 1, 2, 0, 0]
    log.append(Ended(first, NOW + 12 * DAY), now_ms=NOW + 12 * DAY)
    log.purge(NOW + 14 * DAY)
    assert layout(place) == []


def test_old_data_recovers_in_small_steps(log, place):
    age(log, range(30), purges=False)
    now_ms = NOW + 40 * DAY
    log.store.purge(now_ms, 5)
    counts = [len(layout(place))]
    while log.store.purge(now_ms, 5):
        counts.append(len(layout(place)))
    assert max(before - after for before, after in pairwise(counts)) <= 8
    assert layout(place) == [(0, 30)]
    assert log.keys() == {f"parked {day}" for day in range(30)}


def test_an_idle_purge_reads_no_old_partition(log, monkeypatch):
    age(log, range(7))
    for day in (20, 21):
        log.purge(NOW + day * DAY)
    monkeypatch.setattr(expiry, "read_layout", None)
    assert log.store.purge(NOW + 21 * DAY + 2_000, 5) == 0
    assert log.store.purge(NOW + 21 * DAY + 4_000, 5) == 0


def test_large_partitions_stay_apart_until_they_have_shrunk(log, place, monkeypatch):
    monkeypatch.setattr(expiry, "SPAN_ROWS_MAX", 3)
    parked = age(log, range(6))
    log.purge(NOW + 10 * DAY)
    assert layout(place) == [(0, 3), (3, 6)]
    now_ms = NOW + 10 * DAY
    log.append(*(Ended(txn, now_ms) for txn in parked[1:-1]), now_ms=now_ms)
    for day in (12, 13):
        log.purge(NOW + day * DAY)
    assert layout(place) == [(0, 6)]


def test_a_reader_delays_a_merge_and_a_starting_dump_fails(log, place):
    age(log, range(2), purges=False)
    with closing(place.read_log()):
        log.purge(NOW + 9 * DAY)
    assert layout(place) == [(0, 1), (1, 2)]
    with borrowed(place.url) as dump:
        dump.script("BEGIN ISOLATION LEVEL REPEATABLE READ")
        query = (
            "SELECT inhrelid::regclass::text FROM pg_inherits WHERE inhparent = 'keys'::regclass"
        )
        names = [name for (name,) in dump.rows(query)]
        log.purge(NOW + 10 * DAY)
        with pytest.raises(psycopg.errors.UndefinedTable):
            dump.script(f"LOCK TABLE {names[0]} IN ACCESS SHARE MODE")
    assert layout(place) == [(0, 2)]


@pytest.mark.parametrize("has_span", [False, True])
def test_a_reader_ends_the_purge_until_its_next_round(log, place, monkeypatch, has_span):
    """Orders wait 200 ms for each step that a reader blocks, so such steps must not repeat."""
    monkeypatch.setattr(expiry, "PAGE_ROWS", 2)
    if has_span:
        age(log, range(10))
    for day in range(10, 30):
        order(log, f"parked {day}", day, stays=True)
    now_ms = NOW + 40 * DAY
    with closing(place.read_log()):
        log.store.purge(now_ms, 5)
        assert log.store.purge(now_ms, 5) == 0
    log.purge(now_ms + DAY)
    assert len(layout(place)) == 1


def test_a_copy_puts_the_survivors_into_one_span(log, ledger, place, postgres_url):
    """With tables for every day, a copy of a year's data would have thousands of them."""
    age(log, range(12))
    write(ledger, *(step(day, day, PREPARED) for day in range(12)))
    target = place_at(f"{postgres_url}_copy")
    with place.read_all() as snapshots:
        target.load(snapshots, lambda _: None)
    assert layout(target) == layout(target, "vault") == [(-TODAY, 9), (9, 10), (10, 11), (11, 12)]
    with closing(target.open_service("vault", "run")) as copied:
        assert steps_in(copied) == steps_in(ledger)
    copy = PostgresLog(target, retention_ms=DAY)
    with closing(copy.store):
        assert copy.keys() == log.keys()
        copy.purge(NOW + 20 * DAY)
        assert layout(target) == [(-TODAY, 12)]


def test_a_later_migration_gives_each_span_its_new_tables(log, place, monkeypatch):
    age(log, range(5))
    added = schema.Migration("CREATE TABLE raytx_new (txn text) PARTITION BY RANGE (txn);", "")
    monkeypatch.setattr(schema, "MIGRATIONS", (*schema.MIGRATIONS, added))
    for module in (schema, migrations):
        monkeypatch.setattr(module, "SCHEMA_VERSION", module.SCHEMA_VERSION + 1)
    with borrowed(place.url) as connection:
        migrations.migrate(connection, place.url, "run")
        connection.script("INSERT INTO raytx_new SELECT txn FROM transactions")


def test_a_ledger_merges_its_open_steps_and_takes_the_new_steps_of_old_flows(ledger, place):
    held = [step(day, day, PREPARED) for day in range(8)]
    for day, row in enumerate(held):
        write(ledger, row, step(day, 100 + day, COMMITTED), watermark_day=day - 1)
    for day in (10, 11, 12):
        write(ledger, watermark_day=day)
    assert layout(place, "vault") == [(0, 8)]
    late = [step(day, day, COMMITTED, "late") for day in (1, 2, 3)]
    write(ledger, *late, finished=held[1:3], watermark_day=12)
    assert layout(place, "vault") == [(0, 8)]
    write(ledger, watermark_day=13, exempt={held[2][0]})
    left = {(row[0], row[1]) for row in (held[0], *held[2:], *late[1:])}
    assert {row[:2] for row in steps_in(ledger)} == left
