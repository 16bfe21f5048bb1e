"""The key of an expired transaction stays unusable in both engines, and in copies."""

from contextlib import closing

import pytest
from msgspec.structs import replace

from needs import on_postgres
from postgres_storage.postgres_log import PostgresLog
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.engines import place_at
from raytx.storage.postgres import log_purge
from raytx.wire.log_messages import SpentKey, TakeRequest
from raytx.wire.messages import Redrive, Tick
from raytx.wire.records import CancelledKey, Decided, Decision, Ended, Parked, Woken
from unit.orchestrator.transaction_log.log_bench import DAY, NOW, begun, only, statuses

TODAY = "2023-11-14"
LATER = NOW + 5 * DAY
TICK_KEY = "nightly/2023-11-14T00:00:00Z"


@pytest.fixture(params=["directory", on_postgres("postgresql")])
def place(request, tmp_path):
    is_directory = request.param == "directory"
    found = place_at(tmp_path / "data" if is_directory else request.getfixturevalue("postgres_url"))
    found.prepare()
    found.create_stores([])
    return found


@pytest.fixture
def log(place, monkeypatch):
    monkeypatch.setattr(log_purge, "SPENT_PAGE_ROWS", 3)
    made = PostgresLog(place, retention_ms=DAY)
    made.take()
    yield made
    made.store.close()


def end(log, txn, code="", at_ms=NOW):
    decision = Decided(txn, Decision.ABORT if code else Decision.COMMIT, at_ms, code)
    assert statuses(log.append(decision, Ended(txn, at_ms), now_ms=at_ms)) == ["STORED"] * 2


def spent(place, key):
    with closing(LogReader(place.read_log())) as reader:
        assert reader.by_key(key) is None
        return reader.spent(key)


def test_an_expired_key_can_neither_begin_nor_be_cancelled(log):
    codes = {f"key {number}": "DECLINED" if number % 2 else "" for number in range(10)}
    for key, code in codes.items():
        end(log, log.begin(key), code)
    log.purge(LATER)
    # The first repeat is found by the write itself, and the others by a look-up.
    for key, code in codes.items():
        for record in (begun(log.id(LATER), key), CancelledKey(log.id(LATER), key, LATER)):
            result = only(log.append(record, now_ms=LATER))
            assert (result.status.name, result.spent) == ("SPENT", SpentKey(key, TODAY, code))
    assert log.begin("a new key", LATER)


def test_a_purge_that_is_interrupted_between_its_pages_skips_no_key(log, place):
    keys = [f"key {number}" for number in range(20)]
    for key in keys:
        end(log, log.begin(key))
    for _ in range(3):
        log.store.purge(LATER, 5)
    log.reopen()
    log.purge(LATER + DAY)
    assert [spent(place, key).key for key in keys] == keys


def test_a_transaction_that_outlives_its_day_leaves_its_key_later(log, place):
    for day in range(4):
        end(log, log.begin(f"quick {day}", NOW + day * DAY), at_ms=NOW + day * DAY)
        slow = log.begin(f"slow {day}", NOW + day * DAY)
        log.append(Parked(slow, "", "E_X", message="", at_ms=NOW), now_ms=NOW + day * DAY)
    log.purge(NOW + 9 * DAY)
    assert spent(place, "quick 0")
    end(log, slow, "GAVE_UP", NOW + 9 * DAY)
    log.purge(NOW + 15 * DAY)
    assert spent(place, "slow 3").code == "GAVE_UP"


def test_a_redriven_key_remembers_its_last_attempt(log, place):
    first = log.id()
    log.append(replace(begun(first, "key"), is_flow=True, start_ms=NOW))
    log.append(Woken(first, 0, NOW))
    end(log, first, "E_TIMEOUT")
    second = log.id()
    again = replace(
        begun(second, "key"),
        origin=Redrive(first, "1" * 32, "ann", "fixed", (), was_submitted=True),
        start_ms=NOW,
    )
    assert statuses(log.append(again)) == ["STORED"]
    end(log, second)
    log.purge(LATER)
    assert spent(place, "key").code == ""


def test_a_tick_leaves_no_row_but_a_key_that_resembles_one_does(log, place):
    request = {"schema": 1, "shard": 0, "incarnation": "first", "partitions": [7, 8], "pid": 1}
    log.store.take(
        TakeRequest(**request, deployment_run="run", schedules={"nightly": "r"}), NOW - 1
    )
    tick = log.id()
    record = replace(begun(tick, TICK_KEY), origin=Tick("nightly", NOW, "1" * 32))
    assert statuses(log.append(record)) == ["STORED"]
    end(log, tick)
    end(log, log.begin(f"my {TICK_KEY}"))
    log.purge(LATER)
    assert (spent(place, TICK_KEY), spent(place, f"my {TICK_KEY}").code) == (None, "")


def test_a_copy_in_the_other_engine_has_the_spent_keys(log, place, postgres_url, tmp_path):
    end(log, log.begin("key"), "DECLINED")
    log.purge(LATER)
    copy = place_at(tmp_path / "copy" if place.is_shared else postgres_url)
    copy.prepare()
    with place.read_all() as snapshots:
        copy.load(snapshots, lambda _: None)
    assert spent(copy, "key") == SpentKey("key", TODAY, "DECLINED")
