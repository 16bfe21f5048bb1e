"""A flow's abandoned steps are rolled back as soon as a durable stage names them."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import pytest

from raytx import RollbackOrder, StepFailed
from raytx.wire.messages import Kind, Status
from raytx.wire.records import Staged, TransactionState
from unit.orchestrator.core.flows.flow_bench import FlowBench, add, approval, flow_of, ship, take

PREPARE, COMMIT, ROLLBACK, PERFORM = Kind
COMMITTED = ("COMMITTED", "")
WAITING = ("WAITING", "")


async def seat_without_room(tx) -> None:
    with suppress(StepFailed):
        await tx.gather(take(tx, name="seat"), take(tx, -1, name="room"))


async def same_service(tx, _) -> None:
    await seat_without_room(tx)
    await take(tx, name="again")


async def other_service(tx, _) -> None:
    await seat_without_room(tx)
    await ship(tx)


async def then_waits(tx, _) -> None:
    await seat_without_room(tx)
    await tx.wait(approval)
    await take(tx, name="again")


def sent(bench: FlowBench) -> list[str]:
    return [f"{command.kind.name.lower()} {command.step}" for command in bench.sent]


def with_silent_rollback(function, step: str = "seat", **changes) -> FlowBench:
    """A flow whose gather has failed, and whose rollback of one step has no answer."""
    bench = FlowBench(flow_of(function, **changes))
    bench.silent = {step}
    bench.submit()
    prepare = next(one for one in bench.sent if one.step == step)
    if step == "seat":
        bench.reply(prepare, Status.YES, result=prepare.request)
    else:
        bench.reply(prepare, Status.NO, code="FULL")
    return bench


def rollback_of(bench: FlowBench, step: str):
    return [one for one in bench.sent if (one.step, one.kind) == (step, ROLLBACK)][-1]


def test_a_later_step_at_the_same_service_is_sent_once_after_the_rollbacks() -> None:
    bench = FlowBench(same_service)
    assert bench.said(bench.submit()) == COMMITTED
    assert sent(bench)[2:] == ["rollback room", "rollback seat", "prepare again", "commit again"]
    assert bench.stored().state is TransactionState.COMMITTED


def test_a_step_is_not_rolled_back_before_its_abandonment_is_durable() -> None:
    bench = FlowBench(same_service)
    bench.silent = {"room"}
    bench.submit()
    bench.is_log_stopped = True
    bench.reply(bench.sent[-1], Status.NO, code="FULL")
    assert bench.steps(ROLLBACK) == []
    assert bench.inquire("seat") == "PREPARE"
    bench.start_log()
    assert bench.steps(ROLLBACK) == ["room", "seat"]
    assert bench.inquire("seat") == "ROLLBACK"


@pytest.mark.parametrize("status", [Status.WORKING, Status.ERROR, Status.VIOLATION])
def test_a_later_step_waits_until_a_known_hold_is_gone(status: Status) -> None:
    bench = with_silent_rollback(same_service)
    bench.reply(rollback_of(bench, "seat"), status)
    bench.tick(11_000)
    assert "again" not in bench.steps(PREPARE)
    assert bench.marks() == []
    bench.reply(rollback_of(bench, "seat"), Status.ACK)
    assert bench.said(1) == COMMITTED


def test_a_step_that_times_out_while_waiting_for_a_rollback_is_never_prepared() -> None:
    async def impatient(tx, _) -> None:
        await seat_without_room(tx)
        with suppress(StepFailed):
            await take(tx, name="again", timeout=timedelta(seconds=2))
        await ship(tx)

    bench = with_silent_rollback(impatient)
    bench.tick(3_000)
    assert "again" not in bench.steps(PREPARE)
    assert bench.steps(COMMIT) == ["ship"]


def test_a_later_step_does_not_wait_for_the_provider_of_a_step_that_failed() -> None:
    bench = with_silent_rollback(same_service, "room")
    assert "again" not in bench.steps(PREPARE)
    bench.reply(rollback_of(bench, "room"), Status.WORKING, calls=1)
    assert bench.steps(COMMIT) == ["again"]


def test_a_fallback_does_not_wait_for_a_service_that_is_down() -> None:
    bench = with_silent_rollback(other_service)
    assert bench.steps(COMMIT) == ["ship"]
    assert bench.steps(ROLLBACK) == ["room", "seat"]
    bench.silent = set()
    bench.tick(1_100)
    assert bench.stored().state is TransactionState.COMMITTED


def test_steps_are_rolled_back_before_locking_steps_wait() -> None:
    async def then_locks(tx, _) -> None:
        await seat_without_room(tx)
        await add(tx)

    bench = FlowBench(then_locks)
    bench.silent = {"add"}
    bench.submit()
    assert bench.steps(ROLLBACK) == ["room", "seat"]
    bench.silent = set()
    bench.restart()
    assert bench.steps(COMMIT) == ["add"]
    assert bench.stored().state == TransactionState.COMMITTED


def test_abandoned_holds_are_rolled_back_exactly_once_when_a_flow_sleeps() -> None:
    bench = with_silent_rollback(then_waits)
    assert bench.said(1) is None
    bench.reply(rollback_of(bench, "seat"), Status.ACK)
    assert bench.said(1) == WAITING
    bench.restart()
    bench.signal()
    assert bench.steps(ROLLBACK) == ["room", "seat"]
    assert bench.stored().state == TransactionState.COMMITTED


def test_a_flow_sleeps_although_a_rollback_is_not_answered() -> None:
    bench = with_silent_rollback(then_waits)
    bench.tick(1_100)
    assert bench.said(1) == WAITING
    assert bench.inquire("seat") == "ROLLBACK"
    bench.silent = set()
    bench.sent = []
    bench.signal()
    assert sent(bench) == ["rollback seat", "prepare again", "commit again"]


def test_the_wait_for_a_rollback_does_not_use_up_the_deadline() -> None:
    bench = with_silent_rollback(then_waits, deadline_ms=timedelta(milliseconds=500))
    bench.tick(2_000)
    assert bench.said(1) == WAITING


def test_a_cancel_during_the_wait_for_a_rollback_logs_the_last_answers_and_events() -> None:
    async def ships_and_sleeps(tx, _) -> None:
        await tx.wait(approval, item="first")
        await seat_without_room(tx)
        await ship(tx)
        await tx.receive(approval)
        await tx.sleep(timedelta(days=1))

    bench = FlowBench(ships_and_sleeps)
    bench.silent = {"seat"}
    bench.submit()
    bench.signal(item="second")
    bench.signal(item="first")
    bench.reply(bench.sent[0], Status.YES, result=bench.sent[0].request)
    assert bench.said(bench.cancel()) is None
    end = bench.stored().decided.flow
    assert [one.step for one in end.answers] == ["ship"]
    assert end.taken == [("approval", "second")]


def test_a_successor_repeats_the_rollbacks_before_the_later_step() -> None:
    bench = with_silent_rollback(same_service)
    bench.silent = set()
    bench.sent = []
    bench.restart()
    assert sent(bench) == ["rollback room", "rollback seat", "prepare again", "commit again"]


def test_changed_code_cannot_commit_a_step_that_was_rolled_back() -> None:
    async def keeps_the_seat(tx, _) -> None:
        async def room() -> None:
            with suppress(StepFailed):
                await take(tx, -1, name="room")

        await tx.gather(take(tx, name="seat"), room())
        await ship(tx)

    async def drops_the_seat(tx, _) -> None:
        async def room() -> None:
            await take(tx, -1, name="room")

        with suppress(StepFailed):
            await tx.gather(take(tx, name="seat"), room())
        await ship(tx)

    bench = FlowBench(drops_the_seat)
    bench.silent = {"ship"}
    bench.submit()
    bench.silent = set()
    bench.restart(keeps_the_seat)
    assert bench.stored().decided.code == "E_REPLAY"
    assert bench.steps(COMMIT) == []
    assert "kept the step seat" in bench.stored().decided.message


def test_a_stage_records_each_rollback_once() -> None:
    async def twice(tx, _) -> None:
        await seat_without_room(tx)
        await take(tx, name="again")
        await take(tx, name="last")

    bench = FlowBench(twice)
    bench.submit()
    stages = [(one.abandoned, one.released) for one in bench.records if isinstance(one, Staged)]
    assert stages == [([], []), (["room", "seat"], []), ([], ["room", "seat"])]


def test_the_siblings_of_a_refused_step_get_a_second_to_answer() -> None:
    async def gathers(tx, _) -> None:
        await tx.gather(take(tx, -1), ship(tx))

    bench = FlowBench(gathers)
    bench.silent = {"ship"}
    bench.submit()
    bench.tick(999)
    assert bench.stored().decided is None
    bench.tick(1)
    assert bench.stored().decided.code == "NEGATIVE"


def test_a_later_step_that_stays_does_not_hold_up_a_sleepers_rollback() -> None:
    async def falls_back(tx, _) -> None:
        try:
            await take(tx, -1)
        except StepFailed:
            await ship(tx)
        await tx.wait(approval)

    bench = FlowBench(flow_of(falls_back, rollback_order=RollbackOrder.REVERSED))
    bench.submit()
    assert bench.inquire("take") == "ROLLBACK"
    assert bench.inquire("ship") == ""
