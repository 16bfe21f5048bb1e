"""The contract check fails a flow that survives a step's failure without naming it."""

# ruff: noqa: BLE001, E722, SIM105, TRY203 - the mistakes under test

import warnings
from contextlib import suppress

import pytest

from raytx import Abort, App, Flow, StepError, Tx
from raytx.testing import Rule, check_app
from stored_data import theatre
from stored_data.theatre import DAY, Order, cards, hall

EVERYTHING = BaseException


async def bare(tx: Tx, order: Order) -> None:
    try:
        await tx.step(hall.transact_book, order)
    except:
        pass


async def at_a_provider(tx: Tx, order: Order) -> None:
    try:
        await tx.step(cards.prepare_charge, order)
    except BaseException:
        pass


async def with_a_fallback(tx: Tx, order: Order) -> None:
    try:
        await tx.step(hall.transact_book, order)
    except KeyError, EVERYTHING:
        await tx.step(hall.transact_sell, order)


async def after_a_wait(tx: Tx, order: Order) -> None:
    await tx.sleep(DAY)
    with suppress(BaseException):
        await tx.step(cards.prepare_charge, order)
    await tx.sleep(DAY)


BY_A_RETURN = """
async def by_a_return(tx: Tx, order: Order) -> None:
    try:
        await tx.step(hall.transact_book, order)
    finally:
        return
"""
# Python only warns of this mistake, but the warning would fail the import of this file.
with warnings.catch_warnings(action="ignore", category=SyntaxWarning):
    exec(compile(BY_A_RETURN, __file__, "exec"))


async def around_a_gather(tx: Tx, order: Order) -> None:
    try:
        await tx.gather(tx.step(hall.transact_book, order), tx.step(hall.transact_sell, order))
    except:
        pass


async def around_an_attempt(tx: Tx, order: Order) -> None:
    try:
        async with tx.attempt():
            await tx.step(hall.transact_sell, order)
            await tx.step(cards.prepare_charge, order)
    except:
        pass


async def in_a_branch(tx: Tx, order: Order) -> None:
    await tx.gather(bare(tx, order), tx.step(hall.transact_sell, order))


async def by_name(tx: Tx, order: Order) -> None:
    with suppress(StepError):
        await tx.step(hall.transact_book, order)
    with suppress(Exception):
        await tx.step(cards.prepare_charge, order)


async def raises_again(tx: Tx, order: Order) -> None:
    with suppress(StepError):
        try:
            await tx.step(hall.transact_book, order)
        except:
            raise


async def aborts(tx: Tx, order: Order) -> None:
    try:
        await tx.step(hall.transact_book, order)
    except BaseException:
        raise Abort("NO_SEAT") from None


def findings_of(run):
    stock = Flow(name="restock", input=Order, run=theatre.restock, services=[hall])
    flow = Flow(
        name="sale",
        input=Order,
        run=run,
        services=[hall, cards],
        example=lambda n: Order(seat=f"A{n}", guest=f"guest {n}"),
    )
    app = App(flows=[stock, flow], opening=[("restock", {"teas": 1_000})])
    reports = check_app(app, examples=2, cases=1)
    return [finding for report in reports if report.is_flow for finding in report.findings]


@pytest.mark.parametrize(
    "run",
    [
        bare,
        at_a_provider,
        with_a_fallback,
        after_a_wait,
        globals()["by_a_return"],
        around_a_gather,
        around_an_attempt,
        in_a_branch,
    ],
)
def test_a_flow_that_catches_everything_fails(run):
    [finding] = findings_of(run)
    assert finding.rule is Rule.RUNS
    catcher = bare if run is in_a_branch else run
    assert f"{catcher.__name__} swallows the failure of " in finding.told
    assert "test_flows_swallowed_failures.py, line" in finding.told


@pytest.mark.parametrize("run", [by_name, raises_again, aborts])
def test_a_flow_that_names_the_failure_or_ends_with_it_passes(run):
    assert findings_of(run) == []
