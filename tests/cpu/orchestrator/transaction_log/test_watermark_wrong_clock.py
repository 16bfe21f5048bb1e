"""A wrong wall clock that is later corrected makes no key expire early and leaves no offset."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from random import Random

import pytest

from raytx.errors import DefiniteError
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.sqlite.readers import SqliteLogSnapshot
from raytx.storage.sqlite.schema import create_log
from raytx.wire.records import Parked
from unit.orchestrator.transaction_log.clock_machine import PERIOD, STEP, ClockMachine
from unit.orchestrator.transaction_log.log_bench import DAY, NOW, Log

ERRORS = [-NOW + DAY, -30 * DAY, -DAY, DAY, 30 * DAY, 3_650 * DAY]


@pytest.fixture
def log(tmp_path):
    create_log(tmp_path / "log.sqlite")
    made = Log(tmp_path / "log.sqlite")
    yield made
    made.store.close()


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("error_ms", ERRORS)
def test_a_new_log_recovers_from_a_wrong_clock(log, error_ms, restart):
    machine = ClockMachine(log, error_ms)
    machine.run(DAY)
    machine.set_right(restart=restart)


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("error_ms", ERRORS)
def test_a_log_recovers_from_a_restart_with_a_wrong_clock(log, error_ms, restart):
    machine = ClockMachine(log)
    parked = machine.commit()
    machine.append(Parked(parked, "mail", "E_X", message="", at_ms=NOW))
    machine.run(2 * PERIOD)
    machine.error_ms = error_ms
    machine.restart()
    machine.end(parked)
    machine.run(DAY)
    machine.set_right(restart=restart)


@pytest.mark.parametrize("seed", range(4))
def test_retention_holds_under_any_clock_steps_and_restarts(log, seed):
    machine = ClockMachine(log)
    rng = Random(seed)
    for _ in range(12):
        machine.error_ms = rng.choice(ERRORS)
        if rng.random() < 0.5:
            machine.restart(down_ms=rng.choice([0, DAY, 30 * DAY]))
        machine.purge()
        machine.run(rng.choice([STEP, DAY]))
        machine.error_ms = 0
        machine.run(rng.choice([STEP, PERIOD]))
    machine.set_right(restart=False)


def test_with_a_steady_clock_keys_expire_after_one_period_despite_restarts(log):
    machine = ClockMachine(log)
    for _ in range(3 * PERIOD // STEP):
        machine.run(STEP)
        machine.restart()
    assert machine.known() == set(list(machine.ended)[-PERIOD // STEP :])


def test_a_shorter_retention_period_applies_at_once(log):
    machine = ClockMachine(log)
    machine.run(2 * PERIOD)
    log.retention_ms = STEP
    machine.restart()
    assert log.store.watermark_ms == machine.real_ms - STEP


def test_a_transaction_dated_in_the_future_keeps_only_its_own_records_from_the_purge(log):
    machine = ClockMachine(log, 3_650 * DAY)
    machine.run(STEP)
    machine.set_right(restart=False)
    with closing(sqlite3.connect(log.path)) as sql:
        (records,) = sql.execute("SELECT count(*) FROM records").fetchone()
    assert records == 3 * (1 + PERIOD // STEP)
    with closing(LogReader(SqliteLogSnapshot(log.path))) as reader:
        assert reader.verify() == []


def test_a_watermark_of_an_earlier_release_advances_with_the_running_time(log):
    with closing(sqlite3.connect(log.path)) as sql, sql:
        sql.execute("UPDATE meta SET value = ? WHERE name = 'watermark_ms'", (NOW - PERIOD,))
    machine = ClockMachine(log, 30 * DAY)
    machine.run(DAY)
    assert log.store.watermark_ms == machine.real_ms - PERIOD


def test_damaged_readings_of_the_clock_are_refused(tmp_path):
    path = tmp_path / "log.sqlite"
    create_log(path)
    with closing(sqlite3.connect(path)) as sql, sql:
        sql.execute("INSERT INTO meta VALUES ('retention', x'c1')")
    with pytest.raises(DefiniteError, match="its meta value 'retention'"):
        Log(path)
