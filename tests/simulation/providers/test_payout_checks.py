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
from samples import sample
from simulation.engine.operations import lost_orders
from simulation.payouts import plan_of, simulator
from simulation.planted import instead
from simulation.seed_search import find_bug, fixed_draws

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


def first_input(*kinds, booking="", aborts=False, orders=1):
    """Find consecutive inputs with this plan, in which no provider refuses a call."""

    def fits(number):
        plan = plan_of("", number)
        moves = [(move.kind, move.is_refused) for move in plan.moves]
        is_same = (plan.booking, plan.aborts) == (booking, aborts)
        return (
            is_same and moves == [(kind, False) for kind in kinds] and not plan.moves[-1].is_caught
        )

    return next(first for first in count() if all(map(fits, range(first, first + orders))))


def aimed_at(*kinds, booking="", aborts=False, transactions=1, **faults):
    first = first_input(*kinds, booking=booking, aborts=aborts, orders=transactions)
    return Options(first_example=first, transactions=transactions, **faults)


OUTAGE = {"deadline_ms": 1_500, "call_outage_ms": 3_000}
# Each bug has the words of its finding, and the orders and faults that reveal it.
BUGS = {
    "a rewind replaces a pivot": (
        a_rewind_replaces_a_pivot,
        TWICE,
        lambda: aimed_at("hold", "pay", "hold", transactions=2),
    ),
    "the deadline aborts": (
        the_deadline_aborts,
        ABORTED,
        lambda: aimed_at("pay", "call", **OUTAGE),
    ),
    "a refusal aborts": (
        lambda: aborts_for(lambda code: code not in CATALOGUE),
        ABORTED,
        lambda: aimed_at("pay", booking="refused booking"),
    ),
    "a wait's timeout aborts": (
        lambda: aborts_for(ErrorCode.WAIT_TIMEOUT.__eq__),
        ABORTED,
        lambda: aimed_at("pay", "wait"),
    ),
    "a later answer ends the protection": (
        a_later_answer_ends_the_protection,
        ABORTED,
        lambda: aimed_at("pay", "remind", "call", **OUTAGE),
    ),
    "a sleeper can be cancelled": (
        lambda: replaced_code(pivots.protection_of, lambda _stages, _new=(), _harmless=(): None),
        ABORTED,
        lambda: aimed_at("pay", "wait", cancel=1.0),
    ),
    "a redrive pays again": (
        lambda: patch.object(redrive_rules, "kept_pivots", lambda _: []),
        "redriven without",
        lambda: aimed_at("pay", aborts=True, redrive=1.0),
    ),
}


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name: str) -> None:
    """In the long form, the workload draws its own options."""
    plant, text, aimed = BUGS[name]
    options = sample(aimed(), long=None)
    find_bug(plant(), lambda seed: simulator().run(seed, options), text)


def test_a_repeat_of_a_lost_order_that_pays_before_it_looks_for_receipts_is_found() -> None:
    """A listed order is parked at its submit, so the receipts matter only for an unlisted one."""
    # The backup may fall between the two orders, and then the second is lost.
    options = aimed_at(
        "pay", booking="book", transactions=2, spread_ms=2_000, restore_after_ms=60_000
    )
    draws = fixed_draws(lowest=["backup", "backup after"], highest=["last vote"])
    bug = instead(FlowDriver, "delays_pivot")
    with patch.object(lost_orders, "export", export_without_booked_orders), draws:
        find_bug(bug, lambda seed: simulator().run(seed, options), PAID_TWICE)


def export_without_booked_orders(restored, requests):
    """The other orders stay listed, because no receipt would keep them from paying twice."""
    booked = lost_orders.committed(restored)
    return [one.call.reference for one in requests if one.call.transaction not in booked]
