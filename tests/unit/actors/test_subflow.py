"""A `Subflow` commits `do` at once, and `undo` if its flow aborts."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import reduce
from typing import Any

import pytest
from pydantic import BaseModel

from diner import Meal, Ticket, app, cancel_ticket, diner, open_ticket, tickets, till, verdict
from raytx import Abort, App, DefiniteError, Flow, RetryPolicy, Saga, Step, StepError, Subflow, Tx
from raytx.definitions.definition import INPUT_BYTES_MAX
from raytx.limits import NESTING_MAX
from raytx.testing import given

OPENING = "open_ticket.prepare"
MEAL = given(app).submitted("dine", {}, key="meal")
HOUR = timedelta(hours=1)


def events(ended) -> list[str]:
    return ended.stored("tickets").get("events", [])


def children(ended, role: str) -> list:
    stored = ended._stored.values()
    return [one for one in stored if (call := one.begun.called_by) and call.role == role]


def test_the_changes_of_do_are_visible_and_unlocked_during_the_wait():
    second = MEAL.submitted("dine", {"id": "m2"}, key="other", after=HOUR)
    ended = second.lasting(2 * HOUR).expect("WAITING", open_ticket="PREPARED")
    assert events(ended) == ["m1 open", "m2 open"]
    assert ended.outcome("other") == "WAITING"


def test_an_accepted_order_gets_the_value_of_do_and_runs_no_undo():
    ended = MEAL.signalled(verdict, True).expect("COMMITTED", open_ticket="COMMITTED")
    assert ended.value() == 1
    assert events(ended) == ["m1 open", "m1 accepted"]
    (child,) = children(ended, "do")
    assert child.begun.key == f"{child.begun.called_by.transaction}-open_ticket/do.1"


@pytest.mark.parametrize(
    ("scenario", "code"),
    [
        (MEAL.signalled(verdict, False), "REJECTED"),
        (MEAL.cancelled("meal", after=HOUR), "E_CANCELLED"),
        # This wait outlasts the retention period.
        (MEAL, "E_WAIT_TIMEOUT"),
        (MEAL.refused_at("hold", "DECLINED"), "DECLINED"),
    ],
)
def test_an_abort_runs_the_undo(scenario, code):
    ended = scenario.expect("ABORTED", code, open_ticket="ROLLED_BACK")
    assert events(ended) == ["m1 open", "m1 cancelled"]


def test_a_refusal_of_do_fails_the_step_and_runs_no_undo():
    ended = given(app).submitted("dine", {"dish": "stone"}).expect("ABORTED", "NOT_SERVED")
    assert len(children(ended, "do")) == 1
    assert children(ended, "undo") == []


def test_a_flow_can_catch_the_refusal_and_run_the_subflow_again():
    async def run(tx: Tx, meal: Meal) -> None:
        with suppress(StepError):
            await tx.step(OPENING, Meal(dish="stone"))
        await tx.step(OPENING, meal)

    assert events(given(diner(run)).submitted("dine", {}).expect("COMMITTED")) == ["m1 open"]


def test_a_cancel_at_any_moment_leaves_no_open_ticket():
    found = set()
    for after_ms in range(0, 30, 2):
        scenario = given(app).submitted("dine", {}, cancelled_ms=after_ms)
        found.add(tuple(events(scenario.expect("ABORTED", "E_CANCELLED"))))
    assert found == {(), ("m1 open", "m1 cancelled")}


def test_a_cancel_stops_a_do_that_is_still_running():
    async def slowly(tx: Tx, meal: Meal) -> Ticket:
        await tx.sleep(timedelta(seconds=20))
        return await open_ticket(tx, meal)

    scenario = given(diner(do=slowly)).submitted("dine", {}, cancelled_ms=5_000)
    ended = scenario.expect("ABORTED", "E_CANCELLED")
    assert [one.decided.code for one in children(ended, "do")] == ["E_CANCELLED"]


def test_several_subflows_are_undone_newest_first():
    async def run(tx: Tx, meal: Meal) -> None:
        for name in "abc":
            await tx.step(OPENING, Meal(id=name))
        raise Abort("NO")

    scenario = given(diner(run)).submitted("dine", {})
    assert events(scenario.expect("ABORTED"))[3:] == ["c cancelled", "b cancelled", "a cancelled"]


def test_a_refusing_undo_parks_its_parent_and_slows_down_until_the_cause_is_gone():
    jammed = MEAL.submitted("jam", {}, after=HOUR / 2).cancelled("meal", after=HOUR)
    fixed = jammed.submitted("jam", {"dish": ""}, after=HOUR + timedelta(minutes=4))
    ended = fixed.expect("ABORTED", hold="ROLLED_BACK", open_ticket="ROLLED_BACK")
    assert events(ended) == ["m1 open", "m1 cancelled"]
    assert [step for _, step in ended._cluster.parked] == ["open_ticket"]
    assert 20 < len(children(ended, "undo")) < 30


def test_a_slow_undo_parks_its_parents_step_until_it_ends():
    async def slowly(tx: Tx, ticket: Ticket) -> None:
        await tx.sleep(timedelta(minutes=3))
        await cancel_ticket(tx, ticket)

    scenario = given(diner(undo=slowly)).submitted("dine", {}).signalled(verdict, False)
    ended = scenario.expect("ABORTED", open_ticket="ROLLED_BACK")
    assert [step for _, step in ended._cluster.parked] == ["open_ticket"]


def test_a_redriven_parent_runs_do_again():
    cancelled = MEAL.cancelled("meal", after=HOUR)
    redriven = cancelled.redriven("meal", include=["cancelled"])
    ended = redriven.lasting(3 * HOUR).run()
    assert events(ended) == ["m1 open", "m1 cancelled", "m1 open"]


def test_a_caller_cannot_take_the_key_of_a_child():
    scenario = given(app).submitted("jam", {}, key=f"{'0' * 32}-open_ticket/undo.1")
    scenario.expect("REJECTED", "E_INVALID_KEY")


def test_an_app_without_subflows_may_use_any_key():
    key = f"{'0' * 32}-page/undo.1"

    async def run(tx: Tx, meal: Meal) -> None:
        tx.start("jam", meal, key=f"{key}0")

    starter = Flow(name="starter", input=Meal, run=run, services=[tickets])
    plain = App([tickets], [starter, app.flow_named("jam")])
    ended = given(plain).submitted("starter", {}, key=key).expect("COMMITTED")
    assert ended.outcome(f"{key}0") == "COMMITTED"


class Scroll(BaseModel):
    id: str
    text: Any


@pytest.mark.parametrize(("size", "depth"), [(INPUT_BYTES_MAX, 0), (1, NESTING_MAX)])
def test_do_cannot_commit_a_value_that_is_too_much_for_undo(size, depth):
    async def do(tx: Tx, meal: Meal) -> Scroll:
        text = reduce(lambda inner, _: [inner], range(depth), "x" * size)
        return Scroll(id=(await open_ticket(tx, meal)).id, text=text)

    async def run(tx: Tx, meal: Meal) -> None:
        await tx.step(OPENING, meal)

    opening = Subflow(
        do=Flow(name="open_ticket", input=Meal, run=do, services=[tickets]),
        undo=Flow(name="cancel_ticket", input=Scroll, run=cancel_ticket, services=[tickets]),
    )
    flows = [Flow(name="dine", input=Meal, run=run, services=[opening]), *opening.raytx_flows]
    scenario = given(App([tickets, opening], flows)).submitted("dine", {}, deadline_ms=2_000)
    ended = scenario.expect("ABORTED")
    assert events(ended) == []
    assert "the input of `undo`" in children(ended, "do")[0].decided.message


def test_a_refused_subflow_does_not_hide_the_undos_of_later_ones():
    async def run(tx: Tx, meal: Meal) -> None:
        with suppress(StepError):
            await tx.step(OPENING, Meal(dish="stone"))
        await tx.step(OPENING, meal)
        raise Abort("NO")

    ended = given(diner(run)).submitted("dine", {}).expect("ABORTED", "NO")
    assert events(ended) == ["m1 open", "m1 cancelled"]


def test_an_undo_that_is_cancelled_is_tried_again():
    async def slowly(tx: Tx, ticket: Ticket) -> None:
        await tx.sleep(timedelta(seconds=20))
        await cancel_ticket(tx, ticket)

    scenario = given(diner(undo=slowly)).submitted("dine", {}, cancelled_ms=5_000)
    (first,) = children(scenario.run(), "undo")
    ended = scenario.cancelled(first.begun.key, after=timedelta(seconds=10)).expect("ABORTED")
    assert [one.decided.code for one in children(ended, "undo")] == ["E_CANCELLED", ""]
    assert events(ended) == ["m1 open", "m1 cancelled"]


async def buggy(tx: Tx, meal: Meal) -> Ticket:
    raise KeyError("no such dish")


def test_a_bug_in_do_is_no_refusal_and_the_outcome_names_it():
    async def run(tx: Tx, meal: Meal) -> None:
        with suppress(StepError):
            await tx.step(OPENING, meal)

    ended = given(diner(run, do=buggy)).submitted("dine", {}).expect("ABORTED")
    assert "KeyError: 'no such dish'" in ended._outcome("").message
    assert len(children(ended, "do")) > 1


def test_a_queued_parent_is_parked_by_a_bug_in_do():
    queued = given(diner(do=buggy)).submitted("dine", {}, at=datetime(2020, 1, 1, tzinfo=UTC))
    with pytest.raises(AssertionError, match=r"(?s)KeyError: 'no such dish'.*not at rest"):
        queued.run()


@pytest.mark.parametrize("at", [None, datetime(2020, 1, 1, tzinfo=UTC)])
def test_children_have_the_priority_of_their_parent(at):
    ended = given(app).submitted("dine", {}, at=at).lasting(HOUR).run()
    assert [one.begun.is_background for one in children(ended, "do")] == [at is not None]


async def after_a_lock(tx: Tx, meal: Meal) -> None:
    await tx.step(tickets.transact_jam, False)
    await tx.step(OPENING, meal)


async def in_an_attempt(tx: Tx, meal: Meal) -> None:
    async with tx.attempt():
        await tx.step(OPENING, meal)


async def in_a_gather(tx: Tx, meal: Meal) -> None:
    await tx.gather(tx.step(OPENING, meal), tx.step(till.prepare_hold, 1))


async def with_a_timeout(tx: Tx, meal: Meal) -> None:
    await tx.step(OPENING, meal, timeout=HOUR)


async def with_retries(tx: Tx, meal: Meal) -> None:
    await tx.step(OPENING, meal, prepare_retry=RetryPolicy(attempts_max=2))


@pytest.mark.parametrize(
    ("run", "remedy"),
    [
        (after_a_lock, "before the flow's first transact_ step"),
        (in_an_attempt, "or use tx.attempt inside its `do`"),
        (in_a_gather, "or use tx.gather inside its `do`"),
        (with_a_timeout, "give `timeout` to the steps inside"),
        (with_retries, "give `prepare_retry` to the steps inside"),
    ],
)
def test_a_forbidden_position_fails_the_flow_and_says_where_the_step_may_stand(run, remedy):
    ended = given(diner(run)).submitted("dine", {}).expect("ABORTED", "E_FLOW_FAILED")
    assert remedy in ended._outcome("").message
    assert children(ended, "do") == []


DO, UNDO = app.by_service["open_ticket"].raytx_flows


@pytest.mark.parametrize(
    ("do", "undo", "problem"),
    [
        (open_ticket, UNDO, "`do` must be a Flow"),
        (DO, cancel_ticket, "`undo` must be a Flow"),
        (app.flow_named("dine"), UNDO, "`do` has events"),
        (DO, DO, "annotate the function of 'open_ticket' with `-> Meal`"),
    ],
)
def test_flows_that_do_not_fit_are_refused(do, undo, problem):
    with pytest.raises(DefiniteError, match=problem):
        Subflow(do=do, undo=undo)


def test_an_app_must_have_both_flows_and_use_the_subflow_in_a_flow():
    with pytest.raises(DefiniteError, match="runs the flow 'cancel_ticket': add that"):
        App(app.services, [app.flow_named("dine"), DO])
    step = Step(name="s", service="open_ticket", operation="open_ticket", request=lambda _: {})
    with pytest.raises(DefiniteError, match="is a Subflow, which only flows can use"):
        App(app.services, [DO, UNDO, Saga(name="old", input=Meal, steps=[step])])


def test_a_child_cannot_run_a_subflow():
    nested = Flow(name="cancel_ticket", input=Ticket, run=cancel_ticket, services=app.services)
    with pytest.raises(DefiniteError, match="which the `do` or `undo` of a subflow cannot use"):
        App(app.services, [DO, nested])
