"""The contract check runs the children of subflows."""

from contextlib import suppress
from dataclasses import replace

from diner import Meal, Ticket, dine, diner, open_ticket, tickets, till
from raytx import Abort, App, StepError, Tx
from raytx.testing import check_app

OPENING = "open_ticket.prepare"


def findings(checked: App) -> dict[str, list[str]]:
    reports = check_app(checked, examples=2, cases=2)
    assert {"dine", "open_ticket", "cancel_ticket"} <= {report.service for report in reports}
    return {
        one.service: [found.rule.name for found in one.findings] for one in reports if not one.ok
    }


def test_the_contract_check_runs_the_children():
    assert findings(diner()) == {}


def test_the_contract_check_finds_an_undo_that_refuses_after_its_do():
    async def undo(tx: Tx, ticket: Ticket) -> None:
        await tx.step(tickets.transact_close, (str(ticket.number), "cancelled"))

    assert findings(diner(undo=undo)) == {"cancel_ticket": ["UNDOES"]}


def test_the_contract_check_finds_a_bug_in_an_undo():
    async def undo(tx: Tx, ticket: Ticket) -> None:
        raise KeyError(ticket.id)

    assert findings(diner(undo=undo)) == {"cancel_ticket": ["RUNS"]}


def test_the_contract_check_takes_back_the_steps_of_a_refused_do():
    async def do(tx: Tx, meal: Meal) -> Ticket:
        ticket = await open_ticket(tx, meal)
        await tx.step(till.prepare_hold, 1)
        if meal.dish == "cold":
            raise Abort("COLD")
        return ticket

    async def run(tx: Tx, meal: Meal) -> int:
        with suppress(StepError):
            await tx.step(OPENING, Meal(id=meal.id, dish="cold"))
        return await dine(tx, meal)

    # The undo leaves the till's hold alone.
    assert findings(replace(diner(run, do=do), allow=["cancel_ticket.partial_undo"])) == {}
