"""New votes that arrive while a transaction has other steps or timers outstanding."""

from __future__ import annotations

from datetime import timedelta

import pytest

from raytx import App, Flow, StepError, Tx
from raytx.actors.runtime.steps.ledger import answer
from raytx.deploy.check.app_definitions import definitions_of, version_key
from raytx.deploy.check.replay_check import NextRequests, Replay
from raytx.orchestrator.core.effects import ReplyTo
from raytx.shared_policy.circuit_breaker import BreakerState
from raytx.wire.messages import Status
from raytx.wire.records import StoredTransaction
from unit.actors.scripted_services import Script
from unit.orchestrator.core.chain_bench import ChainBench, Left, Program, Right, saga_of


def flow_of(run) -> Flow:
    return Flow(name="other", input=Program, run=run, services=[Left(), Right()])


def bench_with_pending(lines: str, *sagas) -> ChainBench:
    """Return a bench in which the transaction "first" has pending writes at the left service."""
    bench = ChainBench(*sagas)
    bench.holds = lambda command: command.step == "s1" and b"slow" in command.request
    bench.submit(first=[f"left: {lines}", "right: get slow"])
    return bench


def with_failing_step(run) -> ChainBench:
    """Run the flow "second" behind a pending write, until its step "run" has failed once."""
    bench = bench_with_pending("put a 1", flow_of(run))
    bench.holds = lambda command: command.step in ("run", "s1")
    bench.submit("other", second=[])
    error = answer(bench.sent[-1][1], Status.ERROR, "E_UNAVAILABLE", retry_after_ms=1_000)
    bench.run(bench.core.receive([error], bench.now_ms))
    return bench


def open_breaker(bench: ChainBench, service: str) -> None:
    """Open a breaker whose probes are used up, so that it holds back the next prepares."""
    breaker = bench.core._protocol.service_limits._services[service].breaker
    for number in range(100):
        breaker.on_not_serving(str(number), "its database is down", bench.now_ms - 2_000)
    breaker.on_not_serving("last", "its database is down", bench.now_ms)
    assert breaker.state is BreakerState.OPEN
    while breaker.may_send(bench.now_ms, finishing=False):
        pass


@pytest.mark.parametrize("kind", ["flow", "saga"])
def test_a_new_refusal_counts_although_a_later_step_at_the_service_has_voted(kind) -> None:
    bench = bench_with_pending("put a 1", saga_of("saga", "left", "left"))
    bench.submit(kind, second=["left: need a", "left: put b 1"])
    bench.cancel("first")
    assert bench.said("second") == "MISSING"
    assert bench.state("left") == {}


def test_a_step_whose_refusal_became_a_yes_does_not_time_out_later() -> None:
    async def run(tx: Tx, _program: Program) -> None:
        timeout = timedelta(milliseconds=200)
        await tx.step("left.run", Script(lines=["need a"]), name="timed", timeout=timeout)
        await tx.step("right.run", Script(lines=["put b 1"]), name="late")

    bench = ChainBench(flow_of(run))
    bench.submit(seed=["left: put a 1"])
    bench.holds = lambda command: command.step == "s1"
    bench.submit(first=["left: del a", "right: get slow"])
    bench.submit("other", second=[])
    bench.holds = lambda command: command.step == "late"
    bench.run(bench.core.cancel(ReplyTo("first", 0), "first", "", bench.now_ms))
    bench.wait(300)
    bench.release()
    assert bench.outcomes["second"].code == ""
    assert bench.state("right") == {"b": 1}


def test_a_refusal_that_only_a_replay_has_seen_does_not_time_out_during_the_commit() -> None:
    async def run(tx: Tx, _program: Program) -> None:
        await tx.step("left.run", Script(lines=["get a"]), name="changed")
        await tx.step("left.run", Script(lines=["put b 1"]), name="void")
        try:
            timeout = timedelta(seconds=3)
            await tx.step("right.run", Script(lines=["need x"]), name="timed", timeout=timeout)
        except StepError as error:
            await tx.step("right.run", Script(lines=[f"put {error.code} 1"]), name="fallback")

    bench = bench_with_pending("put a 1", flow_of(run))
    bench.holds = lambda command: command.step == "timed"
    bench.submit("other", second=[])
    bench.loses = lambda reply: reply.step == "void"
    bench.run(bench.core.cancel(ReplyTo("first", 0), "first", "", bench.now_ms))
    bench.release()
    bench.loses = lambda _: False
    bench.is_log_slow = True
    bench.wait(4_000)
    bench.let_log_catch_up()
    assert bench.state("left") == {"b": 1}
    assert bench.state("right") == {"MISSING": 1}


def test_a_flow_never_sends_a_held_back_step_that_it_no_longer_asks_for() -> None:
    async def run(tx: Tx, _program: Program) -> None:
        (value,) = (await tx.step("left.run", Script(lines=["get a"]), name="read")).values
        name = "unpaid" if value is None else "paid"
        await tx.step("right.run", Script(lines=[f"put {name} 1"]), name=name)

    bench = bench_with_pending("put a 1", flow_of(run))
    open_breaker(bench, "right")
    bench.submit("other", second=[])
    bench.cancel("first")
    bench.wait(10_000)
    assert bench.outcomes["second"].code == ""
    assert bench.state("right") == {"unpaid": 1}


def test_the_deploy_check_accepts_a_saga_that_was_stopped_before_its_replay() -> None:
    saga = saga_of("saga", "left", "right")
    bench = bench_with_pending("put a 1", saga)
    bench.submit("saga", second=["left: get a", "right: put b {0}"])
    bench.loses = lambda _: True
    bench.cancel("first")
    # The first step has now read None, but the second step's request still contains 1.
    rows = [
        (name, lock.row) for name in ("left", "right") for lock in bench.runners[name].locks.rows()
    ]
    txn = bench.core._open.by_id[bench.ids["second"]]
    app = App(services=[Left(), Right()], flows=[saga])
    definition = definitions_of(app, "app", "").sagas[version_key(saga.name, saga.version)]
    replay = Replay(app, saga, StoredTransaction(txn.begun, txn.state), rows, definition)
    assert [row.step for _, row in rows] == ["s0", "s1"]
    replay.check(NextRequests(txn.id, {}))


def test_a_step_that_was_out_of_order_is_not_sent_again_after_its_vote() -> None:
    async def run(tx: Tx, _program: Program) -> None:
        await tx.gather(*(tx.step("left.run", Script(lines=[f"put {n} 1"]), name=n) for n in "ab"))

    bench = ChainBench(flow_of(run))
    replies = {}
    bench.holds = lambda command: command.step == "a"
    bench.loses = lambda reply: replies.setdefault((reply.step, reply.status), reply)
    bench.submit("other", second=[])
    bench.release()
    bench.wait(1_000)
    bench.loses = lambda _: False
    bench.is_log_slow = True
    bench.sent = []
    for late in (("b", Status.WORKING), ("b", Status.YES), ("a", Status.YES)):
        bench.run(bench.core.receive([replies[late]], bench.now_ms))
    assert bench.sent == []
    bench.let_log_catch_up()
    assert bench.state("left") == {"a": 1, "b": 1}


@pytest.mark.parametrize(("service", "timeout"), [("left", timedelta(seconds=20)), ("right", None)])
def test_another_step_of_the_same_name_does_not_inherit_a_timeout(service, timeout) -> None:
    async def run(tx: Tx, _program: Program) -> None:
        if (await tx.step("left.run", Script(lines=["get a"]), name="read")).values == [1]:
            await tx.step("right.run", Script(lines=["put x 1"]), timeout=timedelta(seconds=0.3))
        else:
            await tx.step(f"{service}.run", Script(lines=["put y 1"]), timeout=timeout)

    bench = with_failing_step(run)
    bench.run(bench.core.cancel(ReplyTo("first", 0), "first", "", bench.now_ms))
    bench.wait(3_000)
    bench.release()
    assert bench.outcomes["second"].code == ""
    assert bench.state(service) == {"y": 1}


def test_the_abort_of_a_flow_that_has_given_way_stores_no_uncommitted_value() -> None:
    async def run(tx: Tx, _program: Program) -> None:
        await tx.step("left.run", Script(lines=["get a", "put c 1"]), name="read")
        await tx.step("right.run", Script(lines=["put x 1"]), timeout=timedelta(seconds=0.3))

    bench = with_failing_step(run)
    bench.submit(third=["left: get c"])
    bench.wait(400)
    (stored,) = bench.log.tables.stored([bench.ids["second"]])
    assert stored.decided.code == "E_TIMEOUT"
    assert not any(one.result for one in stored.decided.flow.answers)
