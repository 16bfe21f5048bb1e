"""The log says which rollback waits for which, and why."""

from contextlib import suppress

import pytest

from raytx import Abort
from raytx.orchestrator.core.commit.rollback_waits import RECORDED_MAX, RollbackWaits
from raytx.wire.messages import ActKind, Kind, Status
from raytx.wire.records import UNANSWERED, Parked
from unit.orchestrator.core.commit.direct_services import North, direct
from unit.orchestrator.core.flows.flow_bench import flow_of, post, ship, take
from unit.orchestrator.core.flows.undo_bench import UndoBench

WAITS = "its rollback waits for that of step machine at post, which "


def aborted(earlier=("gpu", "card")):
    async def function(tx, _):
        for name in earlier:
            await take(tx, name=name)
        await ship(tx, name="machine")
        raise Abort("NO")

    bench = UndoBench(function)
    bench.submit()
    return bench


def count_records(bench):
    return sum(isinstance(one, Parked) and one.is_wait for one in bench.records)


def test_quick_rollbacks_cost_no_record():
    bench = aborted()
    bench.answer("machine", Status.WORKING)
    bench.tick(900)
    bench.rounds()
    assert count_records(bench) == 0


@pytest.mark.parametrize(
    ("status", "code", "why"),
    [
        (Status.WORKING, "", "has not finished"),
        (Status.WORKING, UNANSWERED, "is repeated once its unanswered call can no longer arrive"),
        (Status.ERROR, "E_SERVICE_ERROR", "keeps failing"),
        (Status.NO, "LOCKED", "is parked"),
    ],
)
def test_each_waiting_step_names_the_slow_rollback(status, code, why):
    bench = aborted()
    bench.answer("machine", status, code=code)
    bench.tick(1_100)
    assert bench.recorded_waits() == {"gpu": WAITS + why, "card": WAITS + why}


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_wait_is_recorded_once_for_each_reason_and_ends_with_its_rollback(is_restarted):
    bench = aborted()
    bench.tick(600_000)
    if is_restarted:
        bench.crash()
        bench.tick(60_000)
    assert count_records(bench) == 4
    bench.acknowledge("machine")
    assert bench.recorded_waits() == {}
    bench.tick(1_100)
    assert "step card at stock" in bench.recorded_waits()["gpu"]


def test_a_long_flow_records_only_the_steps_that_are_next():
    names = [f"s{number}" for number in range(100)]
    bench = aborted(names)
    bench.tick(1_100)
    assert set(bench.recorded_waits()) == set(names[-RECORDED_MAX:])


def test_a_wait_names_another_rollback_once_the_first_has_finished():
    async def function(tx, _):
        await take(tx, name="gpu")
        await tx.gather(ship(tx, name="machine"), take(tx, name="disk"))
        raise Abort("NO")

    bench = UndoBench(function)
    bench.submit()
    bench.tick(600_000)
    assert bench.recorded_waits() == {"gpu": WAITS + "is parked"}
    bench.acknowledge("machine")
    bench.tick(1_100)
    assert "step disk at stock" in bench.recorded_waits()["gpu"]


def test_a_wait_ends_with_the_awaited_rollback_even_if_the_flow_has_locked_the_rows():
    async def function(tx, _):
        with suppress(Abort):
            async with tx.attempt():
                await direct(tx, "row")
                await ship(tx, name="machine")
                raise Abort("NO")
        await direct(tx, "pay", "pay")
        await ship(tx, name="slow")

    bench = UndoBench(flow_of(function, services=[North(), post]))
    bench.silent = {"slow"}
    bench.submit()
    bench.tick(1_100)
    assert set(bench.recorded_waits()) == {"row"}
    bench.acknowledge("machine")
    bench.tick(1_100)
    assert bench.undoing() == set()
    assert bench.recorded_waits() == {}


def test_a_step_without_an_undo_is_not_said_to_wait():
    async def function(tx, _):
        await direct(tx, "review", "kept")
        await direct(tx, "row")
        await ship(tx, name="machine")
        raise Abort("NO")

    bench = UndoBench(flow_of(function, services=[North(), post]))
    bench.submit()
    bench.tick(1_100)
    assert set(bench.recorded_waits()) == {"row"}


def test_many_failed_rollbacks_share_one_review(monkeypatch):
    async def function(tx, _):
        await tx.gather(*[ship(tx, name=f"machine{number}") for number in range(50)])
        raise Abort("NO")

    bench = UndoBench(function)
    bench.submit()
    reviews = []
    monkeypatch.setattr(RollbackWaits, "review", reviews.append)
    for command in [one for one in bench.sent if one.kind is Kind.ROLLBACK]:
        bench.reply(command, Status.WORKING)
    bench.tick(200)
    assert len(reviews) == 1


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_wait_keeps_its_start_when_its_reason_changes(is_restarted):
    bench = aborted(["gpu"])
    bench.tick(1_100)
    (first,) = bench.stored().waits
    if is_restarted:
        bench.crash()
    bench.tick(600_000)
    (last,) = bench.stored().waits
    assert (last.at_ms, last.message) == (first.at_ms, WAITS + "is parked")


def test_resolving_a_waiting_step_names_the_rollback_to_resolve():
    bench = aborted()
    bench.tick(600_000)
    answer = bench.answers[bench.act(ActKind.RESOLVE, "gpu")]
    assert answer.message == f"step 'gpu' is not parked: {WAITS}is parked"
