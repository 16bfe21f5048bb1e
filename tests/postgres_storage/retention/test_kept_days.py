"""An expired day with many retained rows is rarely rewritten; days follow clock corrections."""

from contextlib import closing

import pytest

from postgres_storage.postgres_log import PostgresLog
from raytx.actors.runtime.steps.ledger import Retention, finished
from raytx.actors.runtime.stored_state.store import Store
from raytx.shared_policy.late_requests import LateRollback
from raytx.storage.engines import place_at
from raytx.wire.messages import Kind
from raytx.wire.records import Ended, Parked
from unit.actors.runtime.store_bench import command, held, put
from unit.orchestrator.transaction_log.clock_machine import ClockMachine
from unit.orchestrator.transaction_log.log_bench import DAY, NOW

# The rows left after each of eight releases. The day is rewritten once, again a day later, and then
# whenever its rows have halved.
LEFT = [7, 7, 5, 5, 5, 2, 1, 0]


@pytest.fixture
def place(postgres_url):
    found = place_at(postgres_url)
    found.create_stores(["vault"])
    return found


def later_ms(number):
    return 3 * DAY + number * 60_000 + (DAY if number >= 2 else 0)


def test_a_daily_ledger_table_is_rewritten_once_a_day_or_when_half_its_rows_expire(place):
    left = []
    with closing(Store(place.open_service("vault", "run"))) as store:
        put(store, [held(number) for number in range(8)])
        for number in range(8):
            row = finished(held(number), command(number, Kind.COMMIT), 9)
            put(store, [row], retention=Retention(later_ms(number)))
            left.append(store.tables.sql.value(f"SELECT count(*) FROM {store.tables.prefix}ledger"))
    assert left == LEFT


def test_a_row_outlasts_the_commit_that_gives_it_a_late_rollback(place):
    """The step of a sleeping flow is not exempt, and the purge follows that commit."""
    with closing(Store(place.open_service("vault", "run"))) as store:
        put(store, [held(1)])
        row = finished(held(1), command(1, Kind.ROLLBACK), 9)
        store.change_late_rollbacks({(row.transaction, row.step): LateRollback(9, 10)})
        put(store, [row], retention=Retention(3 * DAY))
        assert store.tables.sql.value(f"SELECT count(*) FROM {store.tables.prefix}ledger") == 1


def test_the_log_rewrites_daily_tables_like_a_ledger(place):
    log = PostgresLog(place, retention_ms=1_000)
    left = []
    log.take()
    parked = [log.decided(f"key-{number}") for number in range(8)]
    log.append(*(Parked(txn, "pay", "E_X", message="", at_ms=NOW) for txn in parked))
    for number, txn in enumerate(parked):
        now_ms = NOW + later_ms(number)
        log.append(Ended(txn, now_ms), now_ms=now_ms)
        log.append(now_ms=now_ms + 10_000)
        log.purge(now_ms + 10_000)
        left.append(len(log.keys()))
    log.store.close()
    assert left == LEFT


@pytest.mark.parametrize(("error_ms", "days"), [(-30 * DAY, 3), (30 * DAY, 4)])
def test_after_a_clock_correction_only_future_daily_tables_remain(place, error_ms, days):
    log = PostgresLog(place)
    machine = ClockMachine(log, error_ms)
    machine.run(DAY // 2)
    machine.set_right(restart=True)
    found = log.store.tables.sql.value("SELECT count(*) FROM days")
    log.store.close()
    assert found == days
