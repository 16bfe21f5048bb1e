"""An operator can resolve the failing rollback of an abandoned step before the decision."""

from contextlib import suppress

import pytest

from raytx import Abort
from raytx.orchestrator.core.policy.rollbacks import CHECK_MS_MAX
from raytx.wire.log_messages import AppendStatus
from raytx.wire.messages import ActKind, Inquiry, Kind, Status
from raytx.wire.records import Decision, Resolved, TransactionState
from unit.orchestrator.core.flows.flow_bench import approval, flow_of, ship, take
from unit.orchestrator.core.flows.undo_bench import UndoBench

ACTED = ("ACTED", "")
REFUSED = ("REJECTED", "E_NOT_RESOLVABLE")


async def give_up(tx):
    with suppress(Abort):
        async with tx.attempt():
            await take(tx, name="gpu")
            await ship(tx, name="machine")
            raise Abort("BOOT_FAILED")


async def falls_back(tx, _):
    await give_up(tx)
    await ship(tx, name="other")
    await tx.wait(approval)


async def sleeps(tx, _):
    await give_up(tx)
    await tx.wait(approval)


async def has_a_bug(tx, _):
    await tx.wait(approval)
    await give_up(tx)
    await take(tx, name="other")
    raise KeyError


def begin(function):
    bench = UndoBench(flow_of(function, deadline_ms=3_600_000))
    bench.submit()
    if function is has_a_bug:
        bench.signal()
    bench.tick(1_100)
    bench.tick(1_100)
    return bench


def stuck(function, code="E_KEY_FORGOTTEN"):
    bench = begin(function)
    bench.answer("machine", Status.ERROR, code=code, message="no luck")
    return bench


def resolve(bench, step="machine"):
    return bench.said(bench.act(ActKind.RESOLVE, step))


def resolved_flags(bench):
    return {
        one.resolved for one in bench.sent if (one.step, one.kind) == ("machine", Kind.ROLLBACK)
    }


def assert_ends_settled(bench):
    bench.rounds()
    bench.signal()
    bench.rounds()
    stored = bench.stored()
    assert (stored.state, stored.resolved) == (TransactionState.COMMITTED, [])
    assert bench.core.open_count == 0


@pytest.mark.parametrize("code", ["E_KEY_FORGOTTEN", "E_SERVICE_UNAVAILABLE"])
@pytest.mark.parametrize("function", [falls_back, sleeps])
def test_whatever_has_waited_goes_ahead_before_the_ledger_agrees(function, code):
    bench = stuck(function, code)
    bench.sent = []
    assert resolve(bench) == ACTED
    assert bench.undoing() == {"machine", "gpu"}
    assert resolved_flags(bench) == {True}
    assert bench.steps(Kind.PREPARE) == (["other"] if function is falls_back else [])
    assert bench.recorded_waits() == {}
    assert bench.stored().decided is None
    assert resolve(bench) == ACTED
    assert_ends_settled(bench)


@pytest.mark.parametrize("function", [falls_back, sleeps, has_a_bug])
@pytest.mark.parametrize("event", ["crash", "signal", "cancel", "retry"])
def test_the_resolution_lasts_until_the_ledger_agrees(function, event):
    bench = stuck(function)
    assert resolve(bench) == ACTED
    bench.sent = []
    if event == "retry":
        bench.act(ActKind.RETRY)
    else:
        getattr(bench, event)()
    bench.wait(CHECK_MS_MAX)
    bench.tick(2_200)
    assert resolved_flags(bench) == {True}
    answer = bench.core.answer_loaded(Inquiry(bench.id(), "machine", epoch=1), bench.stored(), 0)
    assert (answer.kind, answer.resolved) == (Kind.ROLLBACK, True)
    bench.rounds()
    assert bench.stored().resolved == []


def test_a_commit_ends_without_the_ledger_and_its_successor_settles_the_step():
    bench = stuck(falls_back)
    resolve(bench)
    bench.acknowledge("gpu")
    bench.tick(1_100)
    bench.signal()
    bench.acknowledge("gpu")
    assert bench.stored().state is TransactionState.COMMITTED
    bench.crash()
    assert resolved_flags(bench) == {True}
    bench.rounds()
    assert bench.stored().resolved == []


def test_a_sleeper_without_a_copy_sends_no_ordinary_rollback():
    bench = stuck(sleeps)
    bench.crash()
    assert resolve(bench) == ACTED
    assert resolved_flags(bench) == {True}
    assert_ends_settled(bench)


@pytest.mark.parametrize("function", [falls_back, sleeps])
def test_an_acknowledgement_may_overtake_the_resolution(function):
    bench = stuck(function)
    bench.is_log_stopped = True
    caller = bench.act(ActKind.RESOLVE, "machine")
    bench.rounds()
    bench.start_log()
    assert bench.said(caller) == ACTED
    assert_ends_settled(bench)


def test_the_flow_may_fall_asleep_before_the_resolution_is_stored():
    bench = UndoBench(sleeps)
    bench.submit()
    bench.answer("machine", Status.ERROR, code="E_KEY_FORGOTTEN", message="no luck")
    bench.is_log_stopped = True
    bench.tick(1_100)
    caller = bench.act(ActKind.RESOLVE, "machine")
    bench.sent = []
    bench.start_log()
    assert bench.said(caller) == ACTED
    assert resolved_flags(bench) == {True}
    assert_ends_settled(bench)


@pytest.mark.parametrize("function", [falls_back, sleeps])
@pytest.mark.parametrize("step", ["machine", "gpu", "other", "unknown"])
def test_a_rollback_that_has_not_failed_cannot_be_resolved(function, step):
    bench = begin(function)
    assert resolve(bench, step) == REFUSED


def test_the_log_refuses_a_step_that_may_still_commit():
    bench = stuck(falls_back)
    record = Resolved(bench.id(), "other", Decision.ABORT, "ann", "", 1, is_abandoned=True)
    results = []
    bench.core.appended = lambda found, _: results.extend(found)
    bench._queue.append(record)
    bench._append()
    assert [result.status for _, result in results] == [AppendStatus.REFUSED]
