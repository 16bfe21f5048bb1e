"""Sleepers cost the log no memory and no work; SLEEPERS=100000 makes a long run."""

from __future__ import annotations

import os
from contextlib import closing

import pytest

from conformance.counted_logs import CountedPostgres, CountedSqlite, new_place, rows_read
from conformance.flow_log import FlowLog, event, flow_begun, step, wait
from needs import on_postgres
from raytx.admin.data.backup import back_up, loaded
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.contents import digest_of
from raytx.storage.engines import place_at
from raytx.storage.postgres.days import MANY_KEPT
from raytx.storage.tables import ServiceChanges, lock_row
from raytx.wire.ids import make_id
from raytx.wire.log_messages import DueRequest
from raytx.wire.records import Ended, Woken
from unit.orchestrator.transaction_log.log_bench import (
    ABORT,
    COMMIT,
    DAY,
    NOW,
    begun,
    decided,
    only,
)

SLEEPERS = int(os.environ.get("SLEEPERS", MANY_KEPT + 100))


@pytest.mark.parametrize("name", ["sqlite", on_postgres("postgres")])
def test_sleepers_do_not_slow_down_orders_or_restarts(name, request, monkeypatch) -> None:
    # Skip these two startup checks. Their cost is bounded, and equal for all sufficiently long
    # logs.
    monkeypatch.setattr("raytx.storage.sqlite.database.QUICK_CHECK_BYTES_MAX", 0)
    monkeypatch.setattr("raytx.storage.sql_tables.TAIL_RECORDS", 100)
    is_sqlite = name == "sqlite"
    data = request.getfixturevalue("tmp_path" if is_sqlite else "postgres_url")
    counted = (CountedSqlite if is_sqlite else CountedPostgres)(new_place(data))
    log = FlowLog(counted.open_log, 7 * DAY)

    def work() -> int:
        before = counted.work(log)
        log.reopen()
        assert log.take().open == log.store.due(DueRequest([7], NOW, 10)) == []
        log.sequence = log.counter
        ids = [log.id() for _ in range(200)]
        log.append(*(begun(txn, txn) for txn in ids))
        log.append(*(decided(txn, COMMIT) for txn in ids))
        reply = log.reply(*(Ended(txn, NOW) for txn in ids), now_ms=NOW)
        assert (log.store.open_count, reply.exempt, log.store.may_be_due(NOW)) == (0, [], False)
        return counted.work(log) - before

    work()
    without = work()
    log.sleepers(SLEEPERS)
    # PostgreSQL's first scan of the index of open transactions removes dead index entries.
    work()
    assert 0 < work() <= 1.1 * without
    log.store.close()


@pytest.mark.parametrize("name", ["sqlite", on_postgres("postgres")])
def test_sleepers_are_counted_without_reading_them(name, request, monkeypatch) -> None:
    place = new_place(request.getfixturevalue("tmp_path" if name == "sqlite" else "postgres_url"))
    log = FlowLog(place.open_log)
    signalled, cancelled, again, *_ = log.sleepers(5)
    brief = log.id()
    log.append(event(signalled), Woken(signalled, 1, NOW))
    log.append(decided(cancelled, ABORT), Ended(cancelled, NOW))
    # One flow wakes and sleeps in the same group, and another sleeps and wakes
    log.append(event(again), Woken(again, 1, NOW), wait(again, 2))
    log.append(flow_begun(brief), step(brief), wait(brief, 1), event(brief), Woken(brief, 1, NOW))
    assert log.store.sleeper_counts == log.store.tables.count_sleepers() == {("order", 1): 3}
    assert [log.store.tables.oldest_sleeper("order", version) for version in (1, 2)] == [
        again,
        None,
    ]
    monkeypatch.setattr("raytx.orchestrator.transaction_log.sleeper_counts.count_queues", None)
    with closing(LogReader(place.read_log())) as reader:
        assert reader.sleeper_counts() == reader.backlog(NOW).sleepers == {("order", 1): 3}
    log.store.close()


def test_purging_does_not_rewrite_an_expired_daily_table_that_is_full_of_sleepers(
    postgres_url,
) -> None:
    log = FlowLog(new_place(postgres_url).open_log)
    first, *others = log.sleepers(SLEEPERS)
    log.append(decided(first, ABORT), Woken(first, 1, NOW), Ended(first, NOW))
    log.purge(NOW + 3 * DAY)
    assert log.store.tables.rows("SELECT rewrites FROM days") == [(0,)]
    log.store.close()
    with closing(LogReader(place_at(postgres_url).read_log())) as reader:
        assert reader.verify() == []
        assert reader.by_key(first) is None
        assert sum(1 for _ in reader.records()) == 3 * len(others)
        assert reader.sleeper_counts() == {("order", 1): len(others)}


def test_sleepers_and_lock_rows_survive_copies_and_backups(tmp_path, postgres_url) -> None:
    first = new_place(tmp_path / "first")
    log = FlowLog(first.open_log)
    asleep, signalled = log.sleepers(2)
    log.append(event(signalled))
    log.store.close()
    lock = lock_row(asleep, "take", 1 << 55, 0, b"\0held")
    with closing(first.open_service("stock", "run")) as tables:
        tables.begin()
        tables.write(ServiceChanges(locked=[lock]))
        tables.commit()
    server = place_at(postgres_url)
    with loaded(first, server, lambda _: None):
        back_up(server, tmp_path / "back", lambda *_: None)
    back_up(place_at(tmp_path / "back"), tmp_path / "again", lambda *_: None)
    for place in (server, place_at(tmp_path / "again")):
        with first.read_all() as originals, place.read_all() as copies:
            assert all(digest_of(k, one) == digest_of(k, copies[k]) for k, one in originals.items())
        with closing(place.open_service("stock", "run")) as tables:
            assert tables.lock_rows() == [lock]
        log = FlowLog(place.open_log)
        assert log.store.sleeper_counts == {("order", 1): 2}
        log.sequence = 100
        log.append(event(asleep))
        assert log.due() == [asleep, signalled]
        assert only(log.append(Woken(signalled, 1, NOW))).stored.flow.wakes[0].by_event
        log.store.close()


@pytest.mark.parametrize("name", ["sqlite", on_postgres("postgres")])
def test_the_cost_of_a_page_depends_only_on_its_size(name, request) -> None:
    data = request.getfixturevalue("tmp_path" if name == "sqlite" else "postgres_url")
    ids = [make_id(NOW, 7, 1, number) for number in range(3_000)]
    # Every hundredth row is open
    rows = [
        (txn, "a", "take", int(at % 100 > 0), b"", b"", b"", "", "", 1, 0, 0, 0)
        for at, txn in enumerate(ids)
    ]
    with closing(new_place(data).open_service("stock", "run")) as tables:
        tables.begin()
        tables.write(ServiceChanges(new=rows, values=[(txn, b"", 0) for txn in ids]))
        tables.commit()
        ticks = []
        if name == "sqlite":
            tables.database.connection.set_progress_handler(lambda: ticks.append(1), 5)
        before = 0 if name == "sqlite" else rows_read(tables)
        assert len(tables.open_keys((ids[1_000], "a"), 10)) == 10
        assert len(tables.scan(ids[0][:8], ids[1_000], 10, reverse=False)) == 10
        assert len(tables.scan(ids[0][:8], ids[1_000], 10, reverse=True)) == 10
        assert tables.scan("0!", None, 10, reverse=False) == []
        assert 0 < (len(ticks) if name == "sqlite" else rows_read(tables) - before) < 150
