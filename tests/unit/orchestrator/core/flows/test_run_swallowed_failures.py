"""A flow never goes on without a `transact_` step whose failure it has not caught by name."""

# ruff: noqa: E722, SIM105 - the mistakes under test

from contextlib import suppress

import pytest

from raytx import App, Flow, Refused, SerializableService, State, StepError
from raytx.testing import given
from raytx.wire.messages import Kind, Status
from unit.orchestrator.core.flows.flow_bench import FlowBench, Number, add, approval, ship, take


async def bare(tx, _):
    try:
        await add(tx, -1)
    except:
        pass


async def around_a_gather(tx, _):
    with suppress(BaseException):
        await tx.gather(add(tx, -1), add(tx))


async def reads_the_error(tx, _):
    try:
        await add(tx, -1)
    except BaseException as error:  # noqa: BLE001
        await take(tx, len(error.code))
    await add(tx)
    await ship(tx)
    await add(tx)


async def before_a_wait(tx, order):
    await bare(tx, order)
    await tx.wait(approval)


async def after_a_named_one(tx, order):
    with suppress(StepError):
        await add(tx, -1)
    await bare(tx, order)


async def undoes_a_sibling(tx, _):
    with suppress(BaseException):
        await tx.gather(add(tx), add(tx, -1))
    await ship(tx)
    await add(tx)


async def reports_the_error(tx, _):
    try:
        await add(tx, -1)
    except BaseException as error:  # noqa: BLE001
        await take(tx, len(repr(error)))


async def drops_the_traceback(tx, _):
    try:
        await add(tx, -1)
    except BaseException as error:  # noqa: BLE001
        error.with_traceback(None)


@pytest.mark.parametrize(
    "function",
    [
        bare,
        around_a_gather,
        reads_the_error,
        before_a_wait,
        after_a_named_one,
        undoes_a_sibling,
        reports_the_error,
        drops_the_traceback,
    ],
)
def test_a_flow_that_catches_everything_fails_with_the_remedy(function) -> None:
    bench = FlowBench(function)
    outcome = bench.answers[bench.submit()]
    assert outcome.code == "E_FLOW_FAILED"
    assert "swallows the failure of wallet.add" in outcome.message
    assert "write `except StepError`" in outcome.message
    assert bench.steps(Kind.COMMIT) == []


def test_a_crash_does_not_hide_the_swallowed_failure() -> None:
    bench = FlowBench(reads_the_error)
    bench.silent = {"ship"}
    bench.submit()
    bench.silent = set()
    bench.restart()
    assert bench.said(bench.submit()) == ("ABORTED", "E_FLOW_FAILED")


async def named_within_a_bare_clause(tx, _):
    try:
        try:
            await add(tx, -1)
        except StepError:
            await add(tx)
    except:
        return


async def named_in_a_function(tx, _):
    async def optional():
        with suppress(StepError):
            await add(tx, -1)

    with suppress(BaseException):
        await optional()


async def at_a_provider(tx, _):
    with suppress(BaseException):
        await take(tx, -1)


@pytest.mark.parametrize(
    "function", [named_within_a_bare_clause, named_in_a_function, at_a_provider]
)
def test_a_named_failure_or_one_that_is_an_exception_may_be_survived(function) -> None:
    bench = FlowBench(function)
    assert bench.said(bench.submit()) == ("COMMITTED", "")


def test_a_failure_that_passes_a_finally_clause_keeps_its_code() -> None:
    async def cleans_up(tx, _):
        try:
            await add(tx, -1)
        finally:
            await take(tx)

    bench = FlowBench(cleans_up)
    assert bench.said(bench.submit()) == ("ABORTED", "NEGATIVE")


def test_a_flow_that_slept_before_this_rule_continues() -> None:
    async def named(tx, _):
        with suppress(StepError):
            await add(tx, -1)
        await tx.wait(approval)

    bench = FlowBench(named)
    assert bench.said(bench.submit()) == ("WAITING", "")
    bench.restart(before_a_wait)
    bench.signal()
    assert bench.said(bench.submit()) == ("COMMITTED", "")


def test_a_loop_of_caught_failures_costs_one_more_run() -> None:
    async def tries(tx, _):
        runs.append(None)
        for _ in range(20):
            with suppress(StepError):
                await add(tx, -1)

    runs = []
    bench = FlowBench(tries)
    assert bench.said(bench.submit()) == ("COMMITTED", "")
    # Each refusal of a locking step runs the function again anyway.
    assert len(runs) == 1 + 20 + 1


def test_a_failure_in_a_second_execution_is_checked_although_the_log_has_a_later_stage() -> None:
    async def receives(tx, _):
        await tx.wait(approval)
        with suppress(BaseException):
            await add(tx)
        await tx.receive(approval)
        await ship(tx)

    bench = FlowBench(receives)
    bench.submit()
    bench.signal(item="early")
    bench.silent = {"ship"}
    bench.signal()
    bench.silent = {"add"}
    bench.restart()
    bench.silent = set()
    bench.reply(bench.sent[-1], Status.NO, code="SOLD_OUT")
    assert bench.steps(Kind.COMMIT) == []
    assert "swallows the failure of wallet.add" in bench.stored().parked[0].message


class Shelf(SerializableService):
    def __init__(self, name):
        self.name = name
        super().__init__()

    def transact_take(self, state: State, count: int) -> Refused | None:
        return Refused("SOLD_OUT") if count else None


@pytest.mark.parametrize(
    ("caught", "outcome"),
    [(StepError, ["COMMITTED"]), (BaseException, ["ABORTED", "E_FLOW_FAILED"])],
)
def test_only_the_failure_that_a_gather_raises_is_checked(caught, outcome) -> None:
    shelves = [Shelf("left"), Shelf("right")]

    async def both_fail(tx, _):
        with suppress(caught):
            await tx.gather(*(tx.step(shelf.transact_take, 1) for shelf in shelves))
        await tx.step(shelves[0].transact_take, 0)

    flow = Flow(name="order", input=Number, run=both_fail, services=shelves)
    given(App(flows=[flow])).submitted(flow, Number(n=1)).expect(*outcome)
