"""Bugs that are planted in the rules for restores, and that the schedules must find."""

from dataclasses import replace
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
from simulation import purchases, repeats
from simulation.engine.observers.situations import Situation
from simulation.engine.operations import restore
from simulation.engine.operations.payments import Payments
from simulation.planted import BEGUN_WRITES
from simulation.purchases import simulator, simulator_without_database
from simulation.seed_search import find_bug, first_run, fixed_draws, pass_until

_CANCELS = {Evidence.UNCHECKED: PERMITTED[Evidence.NOT_DUE]}
_UNPAID = "ends without its captured payment"
_ALLOWS_CANCELS = patch.dict(PERMITTED, _CANCELS)
WAITS = 1
BOOKS = 2
IS_FREE = 32
VOIDS = 64
TWO_BOOKINGS = Options(
    transactions=2, first_example=BOOKS, spread_ms=3_000, phase_ms=500, restore_after_ms=60_000
)
# Each bug has the options of an order that waits, and the draws that are aimed at the bug.
BUGS = {
    "is charged twice": (
        patch.object(loss_rules, "on_commit", lambda *_: None),
        {"first_example": WAITS, "signal": 1.0},
        fixed_draws(
            lowest=["backup", "backup after", "reaction"],
            highest=["disaster", "cancels", "names steps"],
        ),
    ),
    _UNPAID: (
        _ALLOWS_CANCELS,
        {"first_example": WAITS, "signal": 1.0},
        fixed_draws(
            lowest=["backup", "reaction", "cancels", "cancels after"],
            highest=["disaster", "event after"],
        ),
    ),
    "its event may be lost": (
        patch.object(lost_requests, "may_lack_event", lambda *_: False),
        {"first_example": WAITS},
        fixed_draws(lowest=["backup"], highest=["cancels"]),
    ),
    "its authorization is void": (
        patch.object(Payments, "has_voided", lambda *_: False),
        {"first_example": WAITS + VOIDS, "signal": 1.0},
        fixed_draws(lowest=["backup", "backup after", "reaction"], highest=["cancels"]),
    ),
}


@pytest.mark.parametrize("begun", BEGUN_WRITES)
@pytest.mark.parametrize("sign", BUGS)
def test_a_wrong_assumption_about_the_lost_run_is_found(sign, begun, monkeypatch) -> None:
    """The lost run pays with its second card, and the restored run with its first."""
    bug, order, draws = BUGS[sign]
    orders = simulator_without_database()
    options = Options(**order, phase_ms=500, delay_ms=10, restore_after_ms=60_000)
    restored_s = (orders.books.first_ms + options.restore_after_ms) / 1_000
    monkeypatch.setattr(purchases, "_luck", lambda now: int(now.timestamp() < restored_s))
    with BEGUN_WRITES[begun](), draws:
        find_bug(bug, lambda seed: orders.run(seed, options), sign)


def test_a_cancel_of_a_paid_order_whose_backup_has_only_its_first_wait_is_found() -> None:
    """The order's event arrives after the backup, and the next order's vote after its payment."""

    def cancel_all(cluster) -> None:
        for stored in cluster.stores.read_log().transactions.values():
            cluster.plan(0, partial(cluster.cancel, stored.begun.key))

    options = Options(
        transactions=2,
        first_example=WAITS,
        signal=1.0,
        spread_ms=1_000,
        phase_ms=500,
        restore_after_ms=60_000,
    )
    draws = fixed_draws(lowest=["backup", "backup after", "reaction"], highest=["last vote"])
    with patch.object(restore, "_cancel_some", cancel_all), draws:
        run = find_bug(_ALLOWS_CANCELS, lambda seed: simulator().run(seed, options))
    assert _UNPAID in run.violation.text


@pytest.mark.parametrize(("begun", "signal"), [("shared", 1.0), ("apart", 0.0)])
def test_an_operator_settles_the_vote_of_a_restored_sleeper_that_blocks_other_flows(begun, signal):
    """The flow's lost run may have committed, so the services keep the vote while it sleeps."""
    waits_and_books = WAITS + BOOKS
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
        pass_until(lambda seed: simulator().run(seed, options), has_settled_sleeper)


def has_settled_sleeper(run) -> bool:
    return any(what == "operator" and "sleeper" in text for _, what, text in run.trace)


def loses_second_order():
    """The backup follows the first append, and the disaster the last vote."""
    return fixed_draws(
        lowest=["backup", "backup after", "repeated after"], highest=["last vote", "lists after"]
    )


def test_a_second_charge_for_a_lost_order_that_is_submitted_again_is_found() -> None:
    options = TWO_BOOKINGS
    # Without an identity, its references have no mark that an operator could list.
    unparked = patch.object(LostCommits, "_may_repeat_call", lambda *_: False)
    with unparked, patch.object(Repeats, "identity_of", lambda *_: ""), loses_second_order():
        run = first_run(lambda seed: simulator().run(seed, options), lambda run: run.violation)
    assert "charge is sent again unchecked" in run.violation.text
    with unparked, loses_second_order():
        assert simulator().run(run.seed, options).violation is None
    with loses_second_order():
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
    with loses_second_order():
        find_bug(bug, lambda seed: simulator().run(seed, TWO_BOOKINGS), "unchecked")


def test_a_lost_order_is_parked_before_the_close() -> None:
    with loses_second_order():
        pass_until(
            repeats.simulator().run, lambda run: run.reached.situations[Situation.REPEAT_PARKED]
        )


def test_a_lost_order_is_refused_after_the_close() -> None:
    """The loss can be closed only if the provider has not captured that order's payment."""
    options = replace(TWO_BOOKINGS, first_example=0)
    draws = fixed_draws(
        lowest=["backup", "backup after", "closes the loss", "lists after"],
        highest=["repeated after"],
    )
    with draws:
        pass_until(
            lambda seed: simulator_without_database().run(seed, options),
            lambda run: run.reached.situations[Situation.REPEAT_REFUSED],
        )


def test_a_receipt_that_is_named_after_its_input_is_found() -> None:
    options = replace(TWO_BOOKINGS, first_example=BOOKS + IS_FREE)
    bug = patch.object(OrderName, "of", lambda begun: OrderName(begun.receipt_identity))
    with loses_second_order():
        run = find_bug(bug, lambda seed: simulator().run(seed, options))
    assert "commits twice" in run.violation.text
