"""The log checks new keys within its write, and a repeated key still gets the same answer."""

from contextlib import closing
from functools import partial

import pytest

from conformance.engines import PostgresEngine
from conformance.log_groups import run_log
from postgres_storage.cutting_proxy import TO_CLIENT, proxy_before
from postgres_storage.postgres_log import PostgresLog
from raytx.orchestrator.transaction_log import store
from raytx.storage.engines import place_at
from raytx.storage.postgres import log_tables
from raytx.storage.tables import SupersededError
from raytx.wire.records import Decided, Ended
from unit.orchestrator.transaction_log.log_bench import COMMIT, NOW, begun, statuses

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture
def proxy(postgres):
    with proxy_before(postgres) as made:
        yield made


@pytest.fixture
def log(postgres, postgres_url, proxy):
    place = place_at(postgres_url.replace(str(postgres.directory), proxy.directory))
    place.create_stores([])
    made = PostgresLog(place)
    made.take()
    with closing(made.store):
        made.append(Ended(made.decided("old"), NOW))
        yield made


def round_trips_of_a_new_key(log, proxy):
    """Return the least of several, because the log also plans its queries again now and then."""
    return min(proxy.round_trips(partial(log.begin, f"new {log.id()}")) for _ in range(3))


def test_the_other_records_of_a_write_with_a_repeated_key_are_stored_once(log):
    other = log.begin("other")
    records = Decided(other, COMMIT, NOW), begun(log.id(), "old"), begun(log.id(), "new")
    assert statuses(log.append(*records)) == ["STORED", "BOUND", "STORED"]
    assert log.keys() == {"old", "other", "new"}
    assert log.store.last_record == 6


def test_after_a_repeat_keys_are_looked_up_for_a_while(log, proxy, monkeypatch):
    monkeypatch.setattr(log_tables, "LOOK_UPS_AFTER_REPEAT", 4)
    assert round_trips_of_a_new_key(log, proxy) == 1
    assert statuses(log.append(begun(log.id(), "old"))) == ["BOUND"]
    assert round_trips_of_a_new_key(log, proxy) == 2
    assert round_trips_of_a_new_key(log, proxy) == 1


def test_a_log_with_much_to_reload_looks_keys_up(log, proxy, monkeypatch):
    monkeypatch.setattr(store, "RELOADED_MAX", 0)
    log.begin("open")
    assert round_trips_of_a_new_key(log, proxy) == 2


def test_a_write_whose_answer_is_lost_does_not_take_its_own_key_for_a_repeat(log, proxy):
    proxy.cut_after(TO_CLIENT, 0)
    log.begin("new")
    assert proxy.cuts == 1
    assert log.keys() == {"old", "new"}
    assert round_trips_of_a_new_key(log, proxy) == 1


def test_a_replaced_log_that_meets_a_repeated_key_ends_as_replaced(log):
    successor = PostgresLog(log.path)
    with closing(successor.store), pytest.raises(SupersededError):
        log.append(begun(log.id(), "old"))


def test_a_log_that_always_assumes_answers_like_its_model(postgres_url, monkeypatch):
    monkeypatch.setattr(log_tables, "LOOK_UPS_AFTER_REPEAT", 1)
    assert run_log(PostgresEngine(postgres_url), seed=1).seen["BOUND"]
