"""A run counts only if its data passes the audit, and has every reported outcome."""

import sqlite3
import time
from contextlib import closing

import msgspec
import pytest

from benchmarks import orders
from benchmarks.inspection import check_stored
from benchmarks.run_plan import Measured, Plan
from benchmarks.stages import Stages
from benchmarks.stores import SHOP, BaselineStores
from raytx.actors.runtime.stored_state.store import value_crc
from raytx.application.app import load_app
from raytx.storage.data_directory import DataDirectory

ORDERS = 20


@pytest.fixture
def data(tmp_path):
    workload = orders.workload_of(Plan(orders=ORDERS))
    with BaselineStores(tmp_path, lambda: time.time_ns() // 1_000_000) as stores:
        stores.seed(workload)
        Stages(stores).place([workload.work(number).input for number in range(ORDERS)])
    return tmp_path


def checked(data, reported):
    measured = Measured(ok=True, orders=reported, committed=reported, wall_s=1)
    check_stored(measured, data, load_app(SHOP), began_ms=0, committed=reported)
    return measured


def test_a_run_counts_only_if_the_log_has_every_reported_outcome(data):
    assert checked(data, ORDERS).notes == []
    assert checked(data, ORDERS).ok
    assert not checked(data, ORDERS + 1).ok
    assert not checked(data, ORDERS - 1).ok


@pytest.mark.parametrize("damage", ["stock", "row"])
def test_a_run_with_wrong_data_does_not_count(data, damage):
    path = DataDirectory(data).service_path("inventory")
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        if damage == "row":
            connection.execute("DELETE FROM ledger WHERE txn = (SELECT MAX(txn) FROM ledger)")
        else:
            key, value = connection.execute(
                "SELECT key, value FROM state WHERE key LIKE 'sku/%' LIMIT 1"
            ).fetchone()
            units = msgspec.msgpack.decode(value)
            units[0] += 1
            wrong = msgspec.msgpack.encode(units)
            connection.execute(
                "UPDATE state SET value = ?, crc = ? WHERE key = ?",
                (wrong, value_crc(key, wrong), key),
            )
    measured = checked(data, ORDERS)
    assert not measured.ok
    assert "the audit found violations" in measured.notes[0]
