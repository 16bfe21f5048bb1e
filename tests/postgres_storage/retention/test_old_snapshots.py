"""The dead rows that an old snapshot keeps alive cost the log's writer next to nothing."""

import re
from contextlib import closing

import psycopg
import pytest

from conformance.counted_logs import new_place, rows_read
from conformance.flow_log import FlowLog, event, flow_begun, wait
from raytx.wire.records import Ended, Woken
from unit.orchestrator.transaction_log.log_bench import ABORT, COMMIT, DAY, NOW, decided

ENDED = 1_000


@pytest.fixture
def log(postgres_url):
    made = FlowLog(new_place(postgres_url).open_log, 7 * DAY)
    with closing(made.store), psycopg.connect(postgres_url.partition("&schema")[0]) as dump:
        dump.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        yield made


def run_flows(log: FlowLog, cause: str, count: int) -> None:
    """Put flows to sleep, wake them for this cause, and end them."""
    ids = [log.id() for _ in range(count)]
    until_ms = NOW + 1 if cause == "timer" else NOW + DAY
    log.append(*(record for txn in ids for record in (flow_begun(txn), wait(txn, 0, until_ms))))
    if cause != "timer":
        log.append(*(event(txn) if cause == "event" else decided(txn, ABORT) for txn in ids))
    assert log.due(NOW + 1, count) == ids
    log.append(*(Woken(txn, 0, NOW + 1) for txn in ids), now_ms=NOW + 1)
    if cause != "cancel":
        log.append(*(decided(txn, COMMIT) for txn in ids))
    log.append(*(Ended(txn, NOW) for txn in ids))
    assert log.due(NOW + 1) == []


@pytest.mark.parametrize("cause", ["event", "timer", "cancel"])
def test_ended_flows_cost_a_wake_nothing(log, cause):
    def cost() -> int:
        before = rows_read(log.store.tables)
        run_flows(log, cause, 1)
        return rows_read(log.store.tables) - before

    early = cost()
    run_flows(log, cause, ENDED)
    assert cost() < early + ENDED // 10
    # Autovacuum finds the table empty, which changes the plans.
    log.store.tables.rows("VACUUM ANALYZE sleepers")
    assert cost() < early + ENDED // 10


def test_earlier_writes_cost_a_write_nothing(log):
    def cost() -> int:
        before = rows_read(log.store.tables)
        for _ in range(500):
            log.flow()
        return rows_read(log.store.tables) - before

    cost()
    early = cost()
    cost()
    assert cost() < 1.1 * early


def test_an_upgrade_replaces_the_claim_of_an_earlier_release(log):
    source = "SELECT pg_get_functiondef('claim'::regproc)"
    current = log.store.tables.value(source)
    log.store.tables.rows(re.sub(r" AND number >= CASE.*? END;", ";", current, flags=re.DOTALL))
    assert log.store.tables.value(source) != current
    log.store.tables.rows("DROP TABLE raytx_lost_orders")
    log.store.tables.rows("UPDATE deployment SET schema = 14")
    log.store.tables.rows("UPDATE catalog SET table_ids = '{}'")
    log.reopen()
    with closing(log.store):
        assert log.store.tables.value(source) == current


def test_old_claims_are_deleted_even_after_a_deletion_was_missed(log):
    tables = log.store.tables
    ((store, owner, history),) = tables.rows(
        "SELECT store, owner, floor FROM turns, histories ORDER BY number DESC LIMIT 1"
    )
    tables.rows(
        "INSERT INTO turns SELECT ?, number, ?, 0 FROM generate_series(1, 1999) number "
        "ON CONFLICT DO NOTHING",
        [store, owner],
    )
    tables.rows("SELECT claim(?, 2000, ?, 0, ?)", [store, owner, history])
    assert tables.value("SELECT min(number) FROM turns WHERE store = ?", [store]) == 1_500
