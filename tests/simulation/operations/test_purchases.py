"""Bugs that are planted in the rules for restores, and that the schedules must find."""

from functools import partial
from unittest.mock import patch

import pytest

from raytx.admin.data import lost_payments
from raytx.orchestrator.core.policy import loss_rules, lost_requests
from raytx.orchestrator.core.policy.loss_rules import PERMITTED, Evidence
from raytx.orchestrator.core.recovery.lost_commits import LostCommits
from raytx.orchestrator.core.recovery.recovery import Repeats
from raytx.orchestrator.definitions.definition import encode_plain
from raytx.orchestrator.wire.messages import Kind
from raytx.orchestrator.wire.receipt_names import OrderName
from raytx.testing import Options
from simulation import repeats
from simulation.engine.observers.situations import Situation
from simulation.engine.operations import immediate_charges, restore
from simulation.engine.operations.payments import Payments
from simulation.engine.place import SimulatedPlace
from simulation.hunt import run_case
from simulation.planted import BEGUN_WRITES
from simulation.purchases import simulator

SEEDS_MAX = 1_000
PAYS_WITH_A_REPLACEMENT = 393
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
        ("is charged twice", "shared", 206),
        ("is charged twice", "apart", 488),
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_second_charge_for_a_lost_order_that_is_submitted_again_is_found() -> None:
    books = 2
    options = Options(
        transactions=2, first_example=books, spread_ms=3_000, phase_ms=500, restore_after_ms=60_000
    )
    # The repeat's keys protect it even if it is not parked.
    unparked = patch.object(LostCommits, "_may_repeat_call", lambda *_: False)
    with unparked, patch.object(Repeats, "identity_of", lambda *_: ""):
        runs = (simulator().run(seed, options) for seed in range(SEEDS_MAX))
        run = next(run for run in runs if run.violation)
    assert "charge twice" in run.violation.text
    with unparked:
        assert simulator().run(run.seed, options).violation is None
    assert simulator().run(run.seed, options).violation is None


@pytest.mark.parametrize(
    ("bug", "sign"),
    [
        (patch.object(Repeats, "identity_of", lambda *_: ""), "pays for"),
        (patch.object(immediate_charges, "orders_of_payments", lambda *_: []), "commits unpaid"),
    ],
    ids=["a repeat gets new keys", "reconcile misses a refund"],
)
def test_a_bug_in_the_repeats_from_other_processes_is_found(bug, sign) -> None:
    with bug:
        runs = (repeats.simulator().vary(seed, "") for seed in range(SEEDS_MAX))
        run = next(run for run in runs if run.violation and sign in run.violation.text)
    assert repeats.simulator().vary(run.seed, "").violation is None


def test_the_payment_of_a_lost_replacement_is_found() -> None:
    """The lost run's `charge` never arrives, so its key does not protect the repeat."""
    run = run_case(PAYS_WITH_A_REPLACEMENT)
    assert run.violation is None
    assert run.reached.situations[Situation.SECOND_PAYMENT_FOUND]
    with patch.object(lost_payments, "_may_commit", lambda *_: True):
        assert "pays for" in run_case(PAYS_WITH_A_REPLACEMENT).violation.text


def test_an_order_relies_on_the_replacement_that_it_has_committed() -> None:
    """The cluster that is about to be lost still has its whole log."""
    found = []

    def look_up(disaster, _run):
        calls = [one.call for one in disaster._requests if one.kind is Kind.COMMIT]
        paid = [call.reference for call in calls if ".r" in call.step]
        found.extend(lost_payments.orders_of_payments(SimulatedPlace(disaster._lost.stores), paid))

    with patch.object(restore.BackupAndRestore, "restore", look_up):
        run_case(PAYS_WITH_A_REPLACEMENT)
    assert found
    assert all(one.is_relied_on for one in found)


def test_advice_to_refund_the_repeats_own_payment_is_found() -> None:
    with patch.object(lost_payments.PaymentOrder, "is_surplus", True):
        assert "advises a refund" in run_case(PAYS_WITH_A_REPLACEMENT).violation.text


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
