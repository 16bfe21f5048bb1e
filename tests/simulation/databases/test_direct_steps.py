"""Generated flows with direct steps are clean, planted bugs are found, and fakes stand in."""

from datetime import timedelta
from unittest.mock import patch

import pytest
from pydantic import BaseModel

from raytx import Abort, AbortReason, App, DatabaseService, DefiniteError, Flow, Service, State
from raytx.actors.runtime.databases.protocol import direct_calls
from raytx.actors.runtime.databases.protocol.barriers import Stage
from raytx.actors.runtime.databases.protocol.direct_calls import DirectCall
from raytx.orchestrator.core.commit import direct_order
from raytx.testing import Options, check_app, given, with_fakes
from raytx.testing.simulation.schedule import Run
from simulation.engine.observers.situations import Situation
from simulation.generated import BLOCK, FOCUSED
from simulation.generated_direct import simulator
from simulation.hunt import run_case
from simulation.planted import instead
from simulation.seed_search import find_bug

SMALL = {"transactions": 3, "delay_ms": 10, "phase_ms": 500, "ticks": False}
ERRORS = {"database_errors": 0.1}


def run(seed, **options) -> Run:
    chosen = Options(first_example=FOCUSED.start + BLOCK * seed, **SMALL | options)
    return simulator().run(seed, chosen)


def _without_tombstone(real, barrier):
    """A rollback that finds no barrier writes none."""
    call = real.__self__
    if call._row is None and barrier.stage is Stage.UNDONE:
        call._reply(direct_calls.Status.ACK)
    else:
        real(barrier)


def _as_if_applied(real, found):
    is_finished = found is not None and found.stage in (Stage.COMMITTED, Stage.UNDONE)
    real(found._replace(stage=Stage.APPLIED) if is_finished else found)


BUGS = {
    "applies": (instead(DirectCall, "_prepare", lambda real, _found: real(None)), ERRORS),
    "after its end": (instead(DirectCall, "_store", _without_tombstone), ERRORS | {"cancel": 0.5}),
    "finishes step": (instead(DirectCall, "_finish", _as_if_applied), ERRORS),
    "out of turn": (patch.object(direct_order, "_waits_for", lambda *_: False), ERRORS),
}


@pytest.mark.parametrize("words", BUGS)
def test_a_planted_bug_is_found(words):
    bug, options = BUGS[words]
    find_bug(bug, lambda seed: run(seed, **options), words)


def test_a_redrive_takes_over_its_lost_step_although_a_later_redrive_was_lost_too():
    found = run_case(6_000_010)
    assert found.reached.situations[Situation.REDRIVEN_IN_DOUBT]
    assert found.violation is None


class Order(BaseModel):
    steps: list[str] = []


class Shop(DatabaseService):
    name = "shop"

    def prepare_take(self, db, count: int) -> None: ...

    def rollback_take(self, db, count: int, result: None) -> None: ...

    def prepare_fee(self, db, count: int) -> None: ...

    rollback_fee = None

    def transact_ship(self, db, count: int) -> None: ...


class FakeShop(Service):
    name = "shop"

    def prepare_take(self, state: State, count: int) -> None:
        state["lines"] = [*state.get("lines", []), "take"]

    def rollback_take(self, state: State, count: int, result: None, reason: AbortReason) -> None:
        state["lines"] = [*state["lines"], reason.code]

    def prepare_fee(self, state: State, count: int) -> None:
        state["fees"] = state.get("fees", 0) + count

    def prepare_ship(self, state: State, count: int) -> None:
        state["shipped"] = state.get("shipped", 0) + count

    def rollback_ship(self, state: State, count: int, result: None) -> None:
        state["shipped"] -= count

    commit_take = None
    commit_fee = None
    commit_ship = None
    rollback_fee = None


async def place(tx, order: Order) -> None:
    for step in order.steps:
        if step == "abort":
            raise Abort("SOLD_OUT")
        await (tx.sleep(timedelta(days=1)) if step == "sleep" else tx.step(f"shop.{step}", 1))


def faked(fake):
    example = {"steps": ["take", "fee", "sleep", "ship"]}
    flow = Flow(name="place", input=Order, run=place, services=[Shop()], example=lambda _: example)
    return with_fakes(App(flows=[flow]), fake)


@pytest.mark.parametrize(
    ("steps", "contents", "words"),
    [
        ("take fee ship", "['take'] 1 1", ""),
        ("take fee ship abort", "['take', 'SOLD_OUT'] 1 0", ""),
        ("ship take", "None None 0", "before the flow's first transact_ step"),
        ("ship sleep", "None None 0", "cannot wait after step 'ship'"),
    ],
)
def test_one_fake_stands_in_for_both_kinds_of_step(steps, contents, words):
    ended = given(faked(FakeShop())).submitted("place", Order(steps=steps.split())).run()
    stored = ended.stored("shop")
    assert " ".join(str(stored.get(key)) for key in ("lines", "fees", "shipped")) == contents
    assert words in ended._outcome("").message


def test_the_contract_check_lets_a_fake_keep_traces_and_fees():
    assert [str(one) for one in check_app(faked(FakeShop()), cases=5) if not one.ok] == []


def test_only_a_fake_may_leave_out_a_handler_and_only_one_that_has_nothing_to_do():
    with pytest.raises(DefiniteError, match="commit_fee is missing"):
        App([FakeShop()], [])
    with pytest.raises(DefiniteError, match="rollback_take is missing"):
        faked(type("Forgetful", (FakeShop,), {"rollback_take": None})())
