"""A flow sleeps without waiting for its rollbacks, which go on in their order meanwhile."""

from contextlib import suppress

import pytest
from msgspec.structs import replace

from raytx import Abort
from raytx.orchestrator.core.flows import sleepers_rollbacks
from raytx.orchestrator.core.flows.driver import FlowDriver
from raytx.orchestrator.core.policy.rollbacks import CHECK_MS_MAX
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.log_tables import MemoryLogTables
from raytx.wire.messages import Inquiry, Kind, Status
from raytx.wire.records import TransactionState, Woken
from unit.orchestrator.core.flows.flow_bench import DAY_MS, approval, ship, take
from unit.orchestrator.core.flows.undo_bench import UndoBench


async def gives_up_and_waits(tx, _):
    with suppress(Abort):
        async with tx.attempt():
            await take(tx, name="gpu")
            await ship(tx, name="machine")
            raise Abort("BOOT_FAILED")
    await tx.wait(approval)


@pytest.fixture
def bench():
    bench = UndoBench(gives_up_and_waits)
    caller = bench.submit()
    bench.tick(1_100)
    assert bench.said(caller) == ("WAITING", "")
    bench.tick(1_100)
    return bench


def count_checks(bench):
    return sum(isinstance(one, Woken) for one in bench.records)


def test_the_rollbacks_finish_in_order_and_the_checks_end(bench):
    assert bench.rounds() == [{"machine"}, {"gpu"}]
    bench.wait(DAY_MS)
    assert count_checks(bench) == 1
    assert bench.stored().sleeper.wakes == []
    assert bench.core.open_count == bench.core.wakes == 0
    bench.signal()
    assert bench.stored().state is TransactionState.COMMITTED


def test_a_failed_rollback_is_retried_and_explained(bench):
    for _ in range(4):
        bench.answer("machine", Status.ERROR, code="E_SERVICE_ERROR", calls=1)
        bench.tick(900)
    assert [one.step for one in bench.core.failing_steps] == ["machine"]
    assert "step machine at post, which keeps failing" in bench.recorded_waits()["gpu"]
    assert bench.said(bench.lookup()) == ("WAITING", "")
    bench.crash()
    bench.wait(CHECK_MS_MAX)
    assert bench.rounds() == [{"machine"}, {"gpu"}]
    assert bench.recorded_waits() == {}


def test_a_successor_sends_a_rollback_for_which_no_service_would_ask(bench):
    bench.acknowledge("machine")
    bench.crash()
    bench.wait(CHECK_MS_MAX)
    assert bench.undoing() == {"gpu"}


@pytest.mark.parametrize(
    ("step", "is_finished", "undoing"),
    [
        ("machine", False, {"machine"}),
        ("gpu", False, {"machine"}),
        ("machine", True, set()),
        ("other", False, set()),
    ],
)
def test_an_inquiry_begins_the_checks_of_an_unmarked_sleeper(
    monkeypatch, step, is_finished, undoing
):
    def unmarked(driver, txn, record):
        log_stage(driver, txn, replace(record, has_rollbacks=False))

    log_stage = FlowDriver._log_stage
    monkeypatch.setattr(FlowDriver, "_log_stage", unmarked)
    bench = UndoBench(gives_up_and_waits)
    bench.submit()
    bench.tick(1_100)
    inquiry = Inquiry(bench.id(), step, epoch=1, is_finished=is_finished)
    bench.run(bench.core.check_rollbacks([inquiry], {bench.id(): bench.stored()}, bench.now_ms))
    bench.crash()
    bench.wait(CHECK_MS_MAX)
    assert bench.undoing() == undoing


def test_a_long_outage_is_checked_less_and_less_often_and_adds_no_stage(bench):
    stages = len(bench.stored().flow.stages)
    for _ in range(3_600 // 5):
        bench.wait(5_000)
    assert 30 < count_checks(bench) < 70
    assert len(bench.stored().flow.stages) == stages


@pytest.mark.parametrize(
    ("end", "state"),
    [
        (UndoBench.signal, TransactionState.COMMITTED),
        (UndoBench.cancel, TransactionState.ABORTED),
        (lambda bench: bench.wait(91 * DAY_MS), TransactionState.ABORTED),
    ],
)
def test_the_end_of_the_wait_keeps_the_order(bench, end, state):
    bench.tick(1_100)
    end(bench)
    assert bench.core._sleepers.rollbacks.by_id == {}
    assert bench.rounds() == [{"machine"}, {"gpu"}]
    assert bench.stored().state is state


def test_beyond_the_limit_on_copies_each_sleeper_still_gets_its_turn(bench, monkeypatch):
    monkeypatch.setattr(sleepers_rollbacks, "COPIES_MAX", 1)
    bench.submit("other")
    bench.tick(2_200)
    assert list(bench.core._sleepers.rollbacks.by_id) == [bench.id("other")]
    bench.sent = []
    bench.wait(CHECK_MS_MAX)
    assert bench.id() in {one.transaction for one in bench.sent if one.kind is Kind.ROLLBACK}


@pytest.mark.parametrize("status", [None, Status.WORKING, Status.ERROR])
def test_the_rollbacks_of_sleepers_leave_room_for_new_orders(status):
    bench = UndoBench(gives_up_and_waits, external={("post", "take")})
    for number in range(bench.options["open_max"] + 5):
        caller = bench.submit(f"order-{number}")
        for _ in range(3):
            bench.tick(800)
            latest = {one.transaction: one for one in bench.sent if one.kind is Kind.ROLLBACK}
            bench.sent = []
            for command in latest.values() if status else ():
                bench.reply(command, status, calls=1)
        assert bench.said(caller) == ("WAITING", "")


def test_after_a_failover_the_rollbacks_go_on_and_only_an_overdue_wait_is_held(bench):
    bench.now_ms += 1_000
    tables = MemoryLogTables(Journal("log", bench.log.tables._journal.entries), "run")
    tables.loss_ms = bench.now_ms
    tables.loss_epoch = 2
    bench.log = LogStore(tables, "run", 7 * DAY_MS)
    bench.crash()
    bench.wait(CHECK_MS_MAX)
    assert bench.log.parked_codes() == []
    assert bench.rounds() == [{"machine"}, {"gpu"}]
    bench.wait(91 * DAY_MS)
    assert bench.log.parked_codes() == [["E_FAILOVER"]]
    assert bench.stored().decided is None
