"""One interruption never decides a transaction; only a second one on committed values does."""

from datetime import timedelta
from typing import override

import pytest

from raytx import Saga, Step, StepFailed
from raytx.app_code.time_limit import CALL_S_MAX, SPECULATION_S_MAX, TimeLimit, TookTooLongError
from raytx.wire.messages import Caution, Kind, Status
from raytx.wire.records import TransactionState
from unit.orchestrator.core.flows.flow_bench import FlowBench, Number, add, flow_of, ship, take


class Interrupts(TimeLimit):
    """Interrupts the calls with these numbers, from 0, and all calls with the given limit."""

    def __init__(self, *numbers: int, seconds: float = 0) -> None:
        self.numbers = numbers
        self.seconds = seconds
        self.calls = 0

    @override
    def call(self, seconds, work, *arguments):
        self.calls += 1
        try:
            return work(*arguments)
        finally:
            if self.calls - 1 in self.numbers or seconds == self.seconds:
                raise TookTooLongError(" (here)")


async def everything(tx, _) -> int:
    try:
        await tx.gather(take(tx, name="seat"), ship(tx, -1))
    except StepFailed:
        await tx.sleep(timedelta(seconds=1))
    first = await add(tx, 2)
    second, third = await tx.gather(add(tx, first.n + 1), take(tx, 5))
    return (await ship(tx, second.n + third.n)).n


def step(name: str, *after: str) -> Step:
    return Step(
        name=name, service="wallet", operation="add", request=lambda c: c.input, after=after
    )


async def two_steps(tx, _) -> None:
    await add(tx, name="first")
    await add(tx, name="second")


SAGA = Saga(name="order", input=Number, steps=[step("first"), step("second", "first")])


def run(saga, limit: Interrupts) -> FlowBench:
    bench = FlowBench(saga, limit=limit)
    bench.submit()
    bench.tick(2_000)
    return bench


@pytest.mark.parametrize("saga", [flow_of(everything), SAGA])
def test_one_interruption_at_any_point_changes_nothing(saga) -> None:
    counted = Interrupts()
    calm = run(saga, counted)
    assert calm.stored().state is TransactionState.COMMITTED
    assert counted.calls >= 2
    for number in range(counted.calls):
        bench = run(saga, Interrupts(number))
        assert (bench.sent, bench.records) == (calm.sent, calm.records), number


@pytest.mark.parametrize(
    ("saga", "code"), [(flow_of(two_steps), "E_FLOW_FAILED"), (SAGA, "E_BUILDER_FAILED")]
)
def test_code_that_runs_away_again_fails_with_its_line(saga, code) -> None:
    decided = run(saga, Interrupts(seconds=CALL_S_MAX)).stored().decided
    assert decided.code == code
    assert "(here): end the loop" in decided.message


@pytest.mark.parametrize("saga", [flow_of(two_steps), SAGA])
def test_code_that_runs_away_on_a_pending_value_runs_again_on_committed_ones(saga) -> None:
    bench = FlowBench(saga, limit=Interrupts(seconds=SPECULATION_S_MAX))
    bench.silent = {"first"}
    outcome = bench.submit()
    bench.silent = set()
    (first,) = bench.sent
    bench.reply(first, Status.YES, result=first.request, ticket=2, after=[("0" * 32, 1)])
    assert bench.said(outcome) == ("COMMITTED", "")
    prepares = [(one.step, one.locks.caution) for one in bench.sent if one.kind is Kind.PREPARE]
    assert prepares[1:] == [("first", Caution.STRICT), ("second", Caution.STRICT)]
