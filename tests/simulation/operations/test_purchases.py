"""Bugs that are planted in the rules for restores, and that the schedules must find."""

from functools import partial
from unittest.mock import patch

import pytest

from raytx.definitions.definition import encode_plain
from raytx.orchestrator.core.policy import loss_rules, lost_requests
from raytx.orchestrator.core.policy.loss_rules import PERMITTED, Evidence
from raytx.orchestrator.core.recovery.lost_commits import LostCommits
from raytx.orchestrator.core.recovery.repeats import Repeats
from raytx.orchestrator.transaction_log import store
from raytx.orchestrator.transaction_log.lost_orders import LostOrders
from raytx.testing import Options
from raytx.wire.receipt_names import OrderName
from simulation import repeats
from simulation.engine.observers.situations import Situation
from simulation.engine.operations import restore
from simulation.engine.operations.payments import Payments
from simulation.planted import BEGUN_WRITES
from simulation.purchases import simulator

SEEDS_MAX = 1_000
_CANCELS = {Evidence.UNCHECKED: PERMITTED[Evidence.NOT_DUE]}
_UNPAID = "ends without its captured payment"
BUGS = {
    "is charged twice": patch.object(loss_rules, "on_commit", lambda *_: None),
    _UNPAID: patch.dict(PERMITTED, _CANCELS),
    "its event may be lost": patch.object(lost_requests, "may_lack_event", lambda *_: False),
    "its authorization is void": patch.object(Payments, "has_voided", lambda *_: False),
}


# The first seed only shortens the search.
@pytest.mark.parametrize(
    ("sign", "begun", "first_seed"),
    [
        ("is charged twice", "shared", 1_108),
        ("is charged twice", "apart", 770),
        (_UNPAID, "apart", 366),
        ("its event may be lost", "shared", 5),
        ("its event may be lost", "apart", 5),
        ("its authorization is void", "shared", 74),
        ("its authorization is void", "apart", 1_708),
    ],
)
def test_a_wrong_assumption_about_the_lost_run_is_found(sign, begun, first_seed) -> None:
    seeds = range(first_seed, first_seed + SEEDS_MAX)
    with BEGUN_WRITES[begun]():
        with BUGS[sign]:
            runs = (simulator().vary(seed, "") for seed in seeds)
            run = next(run for run in runs if run.violation and sign in run.violation.text)
        assert simulator().vary(run.seed, "").violation is None


def test_a_cancel_of_a_paid_order_whose_backup_has_only_its_first_wait_is_found() -> None:
    """The order's event arrives after the backup, and the next order's vote after its payment."""
    waits = 1

    def cancel_all(cluster) -> None:
        for stored in cluster.stores.read_log().transactions.values():
            cluster.plan(0, partial(cluster.cancel, stored.begun.key))

    options = Options(
        transactions=2,
        first_example=waits,
        signal=1.0,
        spread_ms=1_000,
        phase_ms=500,
        restore_after_ms=60_000,
    )
    with patch.object(restore, "_cancel_some", cancel_all):
        with BUGS[_UNPAID]:
            runs = (simulator().run(seed, options) for seed in range(SEEDS_MAX))
            run = next(run for run in runs if run.violation)
        assert _UNPAID in run.violation.text
        assert simulator().run(run.seed, options).violation is None


@pytest.mark.parametrize(("begun", "signal"), [("shared", 1.0), ("apart", 0.0)])
def test_an_operator_settles_the_vote_of_a_restored_sleeper_that_blocks_other_flows(begun, signal):
    """The flow's lost run may have committed, so the services keep the vote while it sleeps."""
    waits_and_books = 3
    payload = encode_plain({"number": waits_and_books})

    def submit_rival(_lost, cluster) -> None:
        cluster.plan(0, lambda: cluster.client.submit("payout", "rival", payload, 0))

    options = Options(
        transactions=1,
        first_example=waits_and_books,
        signal=signal,
        phase_ms=500,
        restore_after_ms=60_000,
    )
    with BEGUN_WRITES[begun](), patch.object(restore, "_resend_events", submit_rival):
        for seed in range(100):
            run = simulator().run(seed, options)
            assert run.violation is None, seed
            if any(what == "operator" and "sleeper" in text for _, what, text in run.trace):
                return
    pytest.fail("no such vote has blocked a flow")


def test_a_second_charge_for_a_lost_order_that_is_submitted_again_is_found() -> None:
    books = 2
    options = Options(
        transactions=2, first_example=books, spread_ms=3_000, phase_ms=500, restore_after_ms=60_000
    )
    # Without an identity, its references have no mark that an operator could list.
    unparked = patch.object(LostCommits, "_may_repeat_call", lambda *_: False)
    with unparked, patch.object(Repeats, "identity_of", lambda *_: ""):
        runs = (simulator().run(seed, options) for seed in range(SEEDS_MAX))
        run = next(run for run in runs if run.violation)
    assert "charge is sent again unchecked" in run.violation.text
    with unparked:
        assert simulator().run(run.seed, options).violation is None
    assert simulator().run(run.seed, options).violation is None


@pytest.mark.parametrize(
    "bug",
    [
        patch.object(store, "holds_sales", lambda *_: False),
        patch.object(LostOrders, "identity_of_lost_run", lambda *_: ""),
    ],
    ids=["sales are not held", "the list is ignored"],
)
def test_a_repeat_that_reaches_its_provider_unchecked_is_found(bug) -> None:
    with bug:
        runs = (repeats.simulator().vary(seed, "") for seed in range(SEEDS_MAX))
        run = next(run for run in runs if run.violation and "unchecked" in run.violation.text)
    assert repeats.simulator().vary(run.seed, "").violation is None


def test_a_lost_order_is_parked_before_the_close_and_refused_after_it() -> None:
    missing = {Situation.REPEAT_PARKED, Situation.REPEAT_REFUSED}
    for seed in range(SEEDS_MAX):
        run = repeats.simulator().vary(seed, "")
        assert run.violation is None, seed
        missing = {one for one in missing if not run.reached.situations[one]}
        if not missing:
            return
    pytest.fail(f"no schedule has reached {missing}")


def test_a_receipt_that_is_named_after_its_input_is_found() -> None:
    books_for_free = 34
    options = Options(
        transactions=2,
        first_example=books_for_free,
        spread_ms=3_000,
        phase_ms=500,
        restore_after_ms=60_000,
    )
    with patch.object(OrderName, "of", lambda begun: OrderName(begun.receipt_identity)):
        runs = (simulator().run(seed, options) for seed in range(SEEDS_MAX))
        run = next(run for run in runs if run.violation)
    assert "commits twice" in run.violation.text
    assert simulator().run(run.seed, options).violation is None
