"""The benchmarks write the same data as the services, and the audit notices a difference."""

from __future__ import annotations

import shutil
import sqlite3
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from benchmarks import orders
from benchmarks.inspection import check_stored
from benchmarks.paired_runs import run
from benchmarks.run_plan import Measured, Plan, System
from benchmarks.stores import BaselineStores
from benchmarks.systems import floor as history_module
from benchmarks.systems.floor import OrderWriter, write_history
from benchmarks.systems.rivals import Money, Outbox, Parcels, Stock
from raytx.actors.runtime.batches.batch import BatchRunner
from raytx.actors.runtime.steps.ledger import Retention, Row
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store, row_of, value_crc
from raytx.admin.audit.auditor import audit
from raytx.loadgen.workloads.workload import ShopWorkload
from raytx.orchestrator.application.app import load_app
from raytx.orchestrator.definitions.saga import Context, Step, decode_plain, encode_plain
from raytx.orchestrator.storage.data_directory import DataDirectory
from raytx.orchestrator.storage.sqlite.tables import SqliteLogTables
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.orchestrator.wire.messages import Command, Kind

SHOP = load_app("actors.orders:app")
PLAN = Plan(system=System.FLOOR, orders=40, warm_up=5, concurrency=16)


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def opened(stores: BaselineStores, workload: ShopWorkload) -> None:
    for number, books in enumerate(workload.seed_inputs()):
        stores.load_seed_data(f"{workload.run}-books-{number}", books)


def left(store: Store) -> tuple[list[Row], dict[str, bytes]]:
    """Return the rows and values that remain in a service."""
    connection = store.tables.database.connection
    rows = [
        row_of(columns)
        for columns in connection.execute(
            "SELECT * FROM ledger WHERE operation NOT IN ('receive', 'deposit')"
        )
    ]
    values = dict(connection.execute("SELECT key, value FROM state"))
    assert None not in rows
    return [row for row in rows if row is not None], values


def by_the_services(stores: BaselineStores, workload: ShopWorkload) -> None:
    """Place one order through the services' handlers."""
    saga = stores.app.saga("place_order")
    model = saga.validate_input(workload.work(0).input)
    results: dict[str, Any] = {}
    txn = stores.new_id("key", now_ms())

    def handle(step: Step, kind: Kind) -> None:
        request = (
            b"" if kind is Kind.COMMIT else encode_plain(step.request(Context(txn, model, results)))
        )
        service: Any = stores.app.by_service[step.service]
        runner = BatchRunner(step.service, service.bound, stores.services[step.service])
        command = Command(
            txn, step.name, kind, attempt=1, epoch=1, operation=step.operation, request=request
        )
        (outcome,) = runner.run([Work(command, "")], Retention(), now_ms())
        assert outcome.reply is not None
        results[step.name] = decode_plain(outcome.reply.result)

    for kind, steps in (
        (Kind.PREPARE, saga.prepares),
        (Kind.COMMIT, saga.prepares),
        (Kind.PERFORM, saga.performs),
    ):
        for step in steps:
            handle(step, kind)


def test_a_directly_written_order_equals_one_placed_through_the_services(tmp_path: Path) -> None:
    workload = orders.workload_of(PLAN)
    with (
        BaselineStores(tmp_path / "a", now_ms) as direct,
        BaselineStores(tmp_path / "b", now_ms) as theirs,
    ):
        opened(direct, workload)
        opened(theirs, workload)
        OrderWriter(direct).write([workload.work(0).input])
        by_the_services(theirs, workload)
        for service in direct.services:
            mine, values = left(direct.services[service])
            other, other_values = left(theirs.services[service])
            same = [
                [
                    msgspec.structs.replace(row, transaction="", prepared_ms=0, finished_ms=0)
                    for row in rows
                ]
                for rows in (mine, other)
            ]
            assert same[0] == same[1], service
            assert values == other_values, service


def test_the_begun_record_has_the_input_as_a_client_encodes_it() -> None:
    workload = orders.workload_of(PLAN)
    for number in range(PLAN.orders):
        placed = workload.work(number).input
        assert msgspec.msgpack.encode(placed) == SHOP.saga("place_order").encode_input(placed)


def test_the_smallest_floor_benchmark_runs() -> None:
    measured = run(PLAN)
    assert measured.ok, measured.notes
    assert measured.orders == measured.committed == 40
    assert measured.wall_s > 0
    assert measured.cpu_us_per_order["client"] > 0


@pytest.fixture(name="original", scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> Path:
    data = tmp_path_factory.mktemp("history") / "data"
    write_history(data, 60, plan=PLAN, span_ms=3_600_000)
    return data


@pytest.fixture(name="history")
def copied(original: Path, tmp_path: Path) -> Path:
    """Copy without the ballast file, which is slow to create."""
    return Path(
        shutil.copytree(original, tmp_path / "data", ignore=shutil.ignore_patterns("*.ballast"))
    )


def test_a_generated_history_is_valid_and_a_log_can_continue_it(history: Path) -> None:
    report = audit(history, SHOP)
    assert report.ok, report.to_json()
    assert report.to_json()["committed"] == 60
    log = LogStore(
        SqliteLogTables(DataDirectory(history).log_path, "next", reserved_bytes=0),
        "next",
        3_600_000,
    )
    assert log.open_count == 0
    log.close()


def test_a_deployment_starts_purging_a_generated_history_immediately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history_module, "GROUP", 10)
    write_history(tmp_path / "data", 60, plan=PLAN, span_ms=600_000)
    log = LogStore(
        SqliteLogTables(DataDirectory(tmp_path / "data").log_path, "next"), "next", 600_000
    )
    began_ms = now_ms() - 600_000
    assert abs(log.watermark_ms - began_ms) < 120_000, (
        "a watermark that lies far behind takes its time to catch up"
    )
    log.close()


def test_a_generated_history_covers_the_requested_time(history: Path) -> None:
    with closing(sqlite3.connect(DataDirectory(history).log_path)) as connection:
        first, last = connection.execute(
            "SELECT MIN(began_ms), MAX(began_ms) FROM transactions"
        ).fetchone()
    assert 0 <= now_ms() - first - 3_600_000 < 60_000
    assert last < now_ms()


@pytest.mark.parametrize("damage", ["stock", "row"])
def test_the_audit_notices_a_history_that_is_wrong(history: Path, damage: str) -> None:
    with closing(
        sqlite3.connect(DataDirectory(history).service_path("inventory"), isolation_level=None)
    ) as connection:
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
    assert not audit(history, SHOP).ok


@pytest.mark.parametrize(("told", "counts"), [(60, True), (61, False), (59, False)])
def test_a_run_counts_only_if_the_log_has_every_reported_outcome(
    history: Path, told: int, *, counts: bool
) -> None:
    measured = Measured(ok=True, orders=told, committed=told, wall_s=1)
    check_stored(measured, history, SHOP, began_ms=0, committed=told)
    assert measured.ok is counts
    assert bool(measured.notes) is not counts


LINES = [{"sku": "A", "quantity": 2}, {"sku": "A", "quantity": 1}, {"sku": "B", "quantity": 1}]


def test_the_in_memory_shop_never_oversells() -> None:
    stock = Stock()
    stock.receive([{"sku": "A", "quantity": 4}, {"sku": "B", "quantity": 1}])
    assert stock.take("one", LINES)
    assert not stock.take("two", LINES)
    assert stock.adds_up(1)
    assert not stock.adds_up(2)
    stock.put_back("one")
    assert stock.take("two", LINES)


def test_the_in_memory_shop_never_spends_money_twice() -> None:
    money = Money()
    money.deposit([{"account": "x", "amount_minor": 10}])
    assert money.charge("one", "x", 7)
    assert not money.charge("two", "x", 7)
    assert money.adds_up(1)
    assert not money.adds_up(0)
    money.refund("one")
    assert money.charge("two", "x", 10)


def test_the_in_memory_shop_ships_and_notifies_exactly_once() -> None:
    parcels = Parcels()
    outbox = Outbox()
    assert parcels.create("one", "France")
    assert not parcels.create("one", "France")
    outbox.send("one", "a@example.com", "T1")
    assert parcels.adds_up(1)
    assert outbox.adds_up(1)
    assert not parcels.adds_up(2)
    assert not outbox.adds_up(2)
