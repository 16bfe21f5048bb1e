"""The checks of subflows fail on broken histories, and generated orders pass them."""

import pytest
from msgspec.structs import replace

from diner import app, verdict
from raytx.testing import Options, Simulator, Workload, given
from raytx.testing.simulation.observers.reached import Reached
from raytx.wire.records import Decision
from samples import sample
from simulation import subflow_orders
from simulation.engine.checks.subflows import repeated_dos, wrong_undos
from simulation.engine.observers.situations import Situation


def history_of(*, accepts: bool) -> dict:
    """Return the transactions of one order, by their flow's name."""
    ended = given(app).submitted("dine", {}).signalled(verdict, accepts).run()
    return {stored.begun.flow: stored for stored in ended._stored.values()}


def problems(by_flow: dict, by_hand=()) -> list[str]:
    history = {name: stored for name, stored in by_flow.items() if name != "dine"}
    history[by_flow["dine"].begun.transaction] = by_flow["dine"]
    return [*repeated_dos(history), *wrong_undos(history, {"open_ticket"}, by_hand)]


@pytest.mark.parametrize("accepts", [False, True])
def test_a_second_do_is_found(accepts):
    history = history_of(accepts=accepts)
    assert problems(history) == []
    (found,) = problems(history | {"again": history["open_ticket"]})
    assert "`do` of step 'open_ticket'" in found


def test_an_undo_that_is_missing_repeated_or_needless_is_found():
    history = history_of(accepts=False)
    undo = history["cancel_ticket"]
    parent = history["dine"].begun.transaction
    aborted = replace(undo, decided=replace(undo.decided, decision=Decision.ABORT))
    (missing,) = problems(history | {"cancel_ticket": aborted})
    (repeated,) = problems(history | {"again": undo})
    del history["open_ticket"]
    (needless,) = problems(history)
    assert [missing[-20:], repeated[-20:], needless[-20:]] == [
        f"{count} times instead of {due}" for count, due in ((0, 1), (2, 1), (1, 0))
    ]
    assert problems(history, {(parent, "open_ticket")}) == [needless]


def test_a_commit_with_an_undo_or_without_a_do_is_found():
    history = history_of(accepts=True)
    do = history.pop("open_ticket")
    assert "whose `do` has not committed" in problems(history)[0]
    undo = replace(do, begun=replace(do.begun, called_by=replace(do.begun.called_by, is_undo=True)))
    assert "1 times instead of 0" in problems(history | {"do": do, "undo": undo})[0]


def test_parents_that_fill_their_shard_do_not_keep_their_children_out():
    options = Options(transactions=2, open_max=1, wait_ms=60_000, ticks=False)
    run = Simulator(Workload(app, "dine")).run(0, options)
    assert run.violation is None
    assert run.reached.situations[Situation.SUBFLOW_DO] == 2


def test_generated_orders_break_no_guarantee():
    reached = Reached()
    for seed in range(sample(3, long=40)):
        run = subflow_orders.simulator().run(seed)
        assert run.violation is None, seed
        reached.add(run.reached)
    assert reached.situations[Situation.SUBFLOW_DO]
