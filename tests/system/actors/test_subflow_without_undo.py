"""With `undo=None`, the changes of `do` survive an abort."""

from datetime import timedelta

import pytest

from diner import Meal, Ticket, tickets, verdict
from raytx import Abort, App, DefiniteError, Flow, Subflow, Tx
from raytx.testing import check_app, given


@Flow.define(services=[tickets])
async def note(tx: Tx, meal: Meal) -> None:
    await tx.step(tickets.transact_open, meal)
    await tx.step(tickets.transact_close, (meal.id, "noted"))


@Flow.define(services=[tickets])
async def number(tx: Tx, meal: Meal) -> Ticket:
    await tx.sleep(timedelta(seconds=5 if meal.dish == "stew" else 0))
    return Ticket(id=meal.id, number=7)


noting = Subflow(do=note, undo=None)
numbering = Subflow(do=number, undo=None)


@Flow.define(services=[noting, numbering], events=[verdict], example=lambda n: Meal(id=f"m{n}"))
async def dine(tx: Tx, meal: Meal) -> tuple[None, int]:
    values = await tx.step(noting.prepare, meal), (await tx.step(numbering.prepare, meal)).number
    if not await tx.wait(verdict, timeout=timedelta(days=1)):
        raise Abort("REJECTED")
    return values


app = App(flows=[dine])
MEAL = given(app).submitted("dine", {}, key="meal")


def notes(ended) -> int:
    return ended.stored("tickets")["events"].count("m1 noted")


def test_the_step_returns_the_value_of_do():
    assert MEAL.signalled(verdict, True).expect("COMMITTED").value() == (None, 7)


@pytest.mark.parametrize("role", ["note", "shard-0", "log"])
def test_an_abort_keeps_the_changes_through_a_crash(role):
    scenario = MEAL.signalled(verdict, False).crash(role, "at a stage")
    assert notes(scenario.expect("ABORTED", "REJECTED", note="ROLLED_BACK")) == 1


def test_a_redrive_runs_do_again():
    redriven = MEAL.redriven("meal", include=["submitted"])
    assert notes(redriven.run()) == 2


def test_a_cancel_stops_a_do_that_is_still_running():
    ended = given(app).submitted("dine", {"dish": "stew"}, cancelled_ms=3_000).run()
    codes = {one.begun.flow: one.decided.code for one in ended._stored.values()}
    assert codes == {"dine": "E_CANCELLED", "note": "", "number": "E_CANCELLED"}


def test_the_contract_check_runs_do():
    reports = {report.service: report.ok for report in check_app(app, examples=2, cases=2)}
    assert [reports[name] for name in ("dine", "note", "number")] == [True] * 3


def test_do_must_return_a_model_or_none_and_undo_must_be_given():
    async def count(tx: Tx, meal: Meal) -> int: ...

    with pytest.raises(DefiniteError, match="'count' with `-> None`, or with a model"):
        Subflow(do=Flow.define(services=[])(count), undo=None)
    with pytest.raises(TypeError, match="undo"):
        Subflow(do=note)
