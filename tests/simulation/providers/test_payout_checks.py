"""The workload `payouts.py` finds a bug that is planted in each rule for pivots."""

from contextlib import ExitStack, contextmanager
from itertools import count
from unittest.mock import patch

import pytest

from raytx.errors import CATALOGUE, ErrorCode
from raytx.orchestrator.core.flows.driver import FlowDriver
from raytx.orchestrator.core.flows.pivots import Pivots
from raytx.orchestrator.core.policy import pivots, redrive_rules
from raytx.orchestrator.core.policy.pivots import Protection
from raytx.orchestrator.core.state import views
from raytx.shared_policy import call_budget
from raytx.testing import Options
from simulation.engine.operations import lost_orders
from simulation.payouts import plan_of, simulator
from simulation.planted import instead

SEEDS_MAX = 1_000
TWICE = "takes effect twice"
PAID_TWICE = "pay is performed twice"
ABORTED = "was served, with"


def stages_to_wait(stages):
    return next((stage.number + 1 for stage in reversed(stages) if stage.wait), 0)


def a_rewind_replaces_a_pivot():
    return replaced_code(call_budget.count_to_wait, stages_to_wait)


@contextmanager
def replaced_code(function, wrong):
    """Unlike a patch, this also reaches the modules that have imported the function by name."""
    real = function.__code__
    function.__code__ = wrong.__code__
    try:
        yield
    finally:
        function.__code__ = real


def aborts_for(is_cause):
    real = pivots.instead_of_abort

    def wrong(protection, abort, *more, **facts):
        return None if is_cause(abort.code) else real(protection, abort, *more, **facts)

    return patch.object(pivots, "instead_of_abort", wrong)


def the_deadline_aborts():
    stack = ExitStack()
    stack.enter_context(aborts_for(lambda code: code in ("E_TIMEOUT", "E_SERVICE_UNAVAILABLE")))
    stack.enter_context(replaced_code(views.standing, standing_without_protection))
    return stack


def standing_without_protection(txn):
    """This code runs with the globals of the function that it replaces."""
    kind = kind_of(txn.begun, has_woken=txn.woken_ms > 0)  # noqa: F821
    return Standing(kind, txn.lost_run.is_in_doubt)  # noqa: F821


def a_later_answer_ends_the_protection():
    def note_answer(real, answer):
        tracked = real.__self__
        if tracked.unanswered is not None and tracked.unanswered.name == answer.step:
            tracked.protection = Protection(answer.step)
        real(answer)

    return instead(Pivots, "note_answer", note_answer)


BUGS = {
    "a rewind replaces a pivot": (a_rewind_replaces_a_pivot, TWICE),
    "the deadline aborts": (the_deadline_aborts, ABORTED),
    "a refusal aborts": (lambda: aborts_for(lambda code: code not in CATALOGUE), ABORTED),
    "a wait's timeout aborts": (lambda: aborts_for(ErrorCode.WAIT_TIMEOUT.__eq__), ABORTED),
    "a later answer ends the protection": (a_later_answer_ends_the_protection, ABORTED),
    "a sleeper can be cancelled": (
        lambda: replaced_code(pivots.protection_of, lambda _stages, _new=(), _harmless=(): None),
        ABORTED,
    ),
    "a redrive pays again": (
        lambda: patch.object(redrive_rules, "kept_pivots", lambda _: []),
        "redriven without",
    ),
}


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name: str) -> None:
    plant, text = BUGS[name]
    with plant():
        runs = (simulator().run(seed) for seed in range(SEEDS_MAX))
        found = next(run for run in runs if run.violation and text in run.violation.text)
    assert simulator().run(found.seed).violation is None


def test_a_repeat_of_a_lost_order_that_pays_before_it_looks_for_receipts_is_found() -> None:
    """A listed order is parked at its submit, so the receipts matter only for an unlisted one."""
    first = next(n for n in count() if pays_and_books(n) and pays_and_books(n + 1))
    # The backup may fall between the two orders, and then the second is lost.
    options = Options(transactions=2, first_example=first, spread_ms=2_000, restore_after_ms=60_000)
    with patch.object(lost_orders, "export", export_without_booked_orders):
        with instead(FlowDriver, "delays_pivot"):
            runs = (simulator().run(seed, options) for seed in range(SEEDS_MAX))
            found = next(run for run in runs if run.violation and PAID_TWICE in run.violation.text)
        assert simulator().run(found.seed, options).violation is None


def pays_and_books(number):
    plan = plan_of("", number)
    moves = [(move.kind, move.is_refused) for move in plan.moves]
    return moves == [("pay", False)] and plan.booking == "book" and not plan.aborts


def export_without_booked_orders(restored, requests):
    """The other orders stay listed, because no receipt would keep them from paying twice."""
    booked = lost_orders.committed(restored)
    return [one.call.reference for one in requests if one.call.transaction not in booked]
