"""A parent follows its child, and further tries keep the limits on keys."""

from collections import Counter
from datetime import timedelta
from unittest.mock import patch

import pytest

from raytx.shared_policy import tries
from raytx.wire.messages import ActKind
from simulation.box_office import (
    BUG,
    DECLINED_CALL,
    INSERT,
    PAY,
    POLLED_CALL,
    RAISING_CALL,
    SQL_WRITE,
    World,
    box_office,
    sleep_s,
    take_seat,
    take_seat_or_abort,
    with_timeout,
    without_retries,
)
from simulation.engine.checks.subflows import excess_keys

TIMED = {"deadline_ms": 1_000}


@pytest.fixture
def no_pauses():
    with patch.object(tries, "pause_ms", lambda *_: 0):
        yield


@pytest.mark.parametrize(
    ("actions", "kind", "end"),
    [
        ([without_retries(RAISING_CALL)], "submitted", "caught E_SERVICE_UNAVAILABLE"),
        ([with_timeout(POLLED_CALL)], "started", "caught E_TIMEOUT"),
        ([BUG], "submitted", "E_FLOW_FAILED"),
    ],
)
def test_a_failure_after_a_charge_gets_no_second_try(actions, kind, end):
    with box_office() as office:
        office.order([PAY, *actions], kind, catches=True)
        assert office.watch(10).state == end
        assert office.keys() == 1
        office.check()


@pytest.mark.parametrize("trouble", [BUG, RAISING_CALL, without_retries(RAISING_CALL)])
def test_a_parked_child_parks_its_parent_and_both_recover_with_the_same_keys(trouble):
    with box_office(parent={"deadline_ms": 3_000}) as office:
        office.order([PAY, trouble], "started")
        assert office.watch(20).state == "parked"
        assert "KeyError" in office.stored("order").parked[0].message
        assert office.heal() == "booked"
        assert office.keys() == 1


def test_no_timer_reruns_a_child_whose_sql_steps_would_change_its_call():
    with box_office(has_sql=True) as office:
        office.order([INSERT, PAY, BUG], "started", then_s=20)
        assert office.state() == "parked"
        assert office.keys() == 1


@pytest.mark.parametrize("kind", ["woken", "started"])
@pytest.mark.parametrize("actions", [[PAY, SQL_WRITE, BUG], [SQL_WRITE, PAY, BUG]])
def test_a_child_with_sql_steps_outlasts_a_passing_exception(actions, kind):
    with box_office(has_sql=True) as office:
        office.order(actions, kind, then_s=10)
        assert office.state() == "parked"
        World.is_healed = True
        office.run_for(40_000)
        assert office.state() == "booked"
        assert office.keys() == 1


def test_only_an_operator_replaces_a_call_that_rests_on_an_sql_result():
    with box_office(has_sql=True) as office:
        office.order([INSERT, PAY, BUG], "started", then_s=10)
        World.is_healed = True
        office.run_for(20_000)
        (parked,) = office.stored(office.child()).parked
        assert parked.code == "E_FLOW_FAILED"
        assert office.keys() == 1
        assert "KeyError" in parked.message
        rules = (rule for role in office.shard_roles for rule in office.roles[role].core.stopped_by)
        assert (parked.transaction, "changed_data") in rules
        office.retry("order")
        office.run_for(5_000)
        assert office.state() == "booked"
        assert office.keys() == 2


def test_a_caller_learns_what_the_child_was_waiting_for():
    with box_office(parent={"deadline_ms": 3_000}) as office:
        office.order([POLLED_CALL], then_s=4)
        assert office.stored("order").decided.message.endswith("waited for bank: clearing")


@pytest.mark.parametrize("kind", ["started", "late"])
def test_work_without_a_caller_outwaits_a_sleeper_without_new_charges(kind):
    with box_office(has_sql=True, do=TIMED) as office:
        office.rival([take_seat("A"), sleep_s(900_000)])
        office.order([PAY, take_seat("A")], kind, then_s=15)
        stored = office.stored("order")
        assert office.state() == "waits"
        assert "is held by transaction" in stored.waits[0].message
        rules = (rule for role in office.shard_roles for rule in office.roles[role].core.stopped_by)
        assert (stored.begun.transaction, "held_key") in rules
        office.restart(after=timedelta(days=2))
        assert office.heal() == "booked"
        assert office.keys() == 1


def test_a_child_behind_a_sleeper_steps_aside_for_other_orders():
    with box_office() as office:
        office.rival([take_seat("A"), sleep_s(900_000)])
        office.order([take_seat("INVOICE"), PAY, take_seat("A")], "started", then_s=3)
        office.order([take_seat("INVOICE")], key="other", in_subflow=False, then_s=3)
        assert office.state("other") == "booked"
        assert office.state() == "waits"
        assert office.heal() == "booked"
        assert office.keys() == 2


@pytest.mark.parametrize(
    ("kind", "deadline_ms", "after_s"),
    [("woken", 30_000, 27), ("submitted", 600_000, 27), ("submitted", 4_000, 3)],
)
def test_a_parent_with_a_caller_gets_its_fallback_behind_a_running_holder(
    kind, deadline_ms, after_s
):
    with box_office(parent={"deadline_ms": deadline_ms}) as office:
        office.rival([take_seat("A"), sleep_s(1), POLLED_CALL])
        office.order([PAY, take_seat("A")], kind, catches=True)
        end, taken_s = office.watch(35)
        assert end == "caught E_HELD"
        assert office.keys() == 1
        assert after_s <= taken_s <= after_s + 2


def test_a_do_that_gives_up_on_a_key_leaves_the_choice_to_its_parent():
    with box_office() as office:
        office.rival([take_seat("A"), sleep_s(900_000)])
        office.order([take_seat_or_abort("A")], "started", catches=True)
        assert office.state() == "caught TAKEN"


@pytest.mark.parametrize("kind", ["submitted", "woken", "started"])
@pytest.mark.parametrize("trouble", [POLLED_CALL, RAISING_CALL])
def test_the_deadline_of_do_ends_each_try(kind, trouble):
    with box_office(do=TIMED) as office:
        office.order([PAY, trouble], kind, then_s=3)
        assert office.keys() > 1
        assert office.heal() == "booked"


@pytest.mark.parametrize(("frees_rows", "keys"), [(False, 11), (True, 5)])
def test_a_submitted_order_aborts_when_its_tries_have_used_up_the_keys(no_pauses, frees_rows, keys):
    with box_office(do={"deadline_ms": 100}, frees_rows=frees_rows) as office:
        office.order([PAY, POLLED_CALL], catches=True)
        assert office.watch(30).state == "E_FINGERPRINT"
        assert office.keys() == keys


def test_each_retry_allows_a_declined_undo_one_more_key(no_pauses):
    with box_office() as office:
        office.order([take_seat("A")], undo=[DECLINED_CALL], then_s=40)
        office.restart()
        assert office.keys("decline") == 11
        office.retry("order")
        office.run_for(10_000)
        assert office.keys("decline") == 12
        history = office.log.contents.transactions
        parent = office.stored("order").begun.transaction
        assert not list(excess_keys(history, {("bank", "call")}, Counter([parent])))
        (found,) = excess_keys(history, {("bank", "call")}, Counter())
        assert found.endswith("has called 'decline' under 12 keys")


def test_pauses_keep_a_short_outage_from_using_up_the_keys():
    with box_office() as office:
        office.order([take_seat("A")], undo=[DECLINED_CALL], then_s=40)
        assert office.keys("decline") == 7


def test_a_slow_undo_keeps_its_key():
    with box_office() as office:
        office.order([take_seat("A")], undo=[POLLED_CALL], then_s=40)
        assert office.heal() == "REJECTED"
        assert office.keys("poll") == 1


def test_an_undo_ends_when_an_operator_has_done_its_work_by_hand():
    with box_office() as office:
        office.order([take_seat("A")], undo=[RAISING_CALL], then_s=75)
        parent = office.stored("order").begun.transaction
        office.run_as(office.client, office.client.act, ActKind.RESOLVE, parent, "book", "ops", "x")
        office.run_for(300)
        assert office.state(office.child("refund")) == "E_CANCELLED"
        office.heal()
        assert len(office.begun("refund")) == 1


@pytest.mark.parametrize("retries_parent", [False, True])
def test_a_retry_moves_a_parked_child_to_the_version_that_fixes_it(retries_parent):
    with box_office(has_fix=True) as office:
        office.pin(1)
        office.order([PAY, BUG], "started", then_s=3)
        office.pin(2)
        office.run_for(8_000)
        assert office.state() == "parked"
        assert office.keys() == 1
        office.retry("order" if retries_parent else office.child())
        office.check()
        assert office.state() == "booked"
        assert office.keys() == 2
        assert [begun.version for begun in office.begun("book")] == [1, 2]


@pytest.mark.parametrize(
    ("versions", "end", "keys"), [((2,), "booked", 2), ((1, 2), "parked", 1), ((1,), "parked", 1)]
)
def test_a_child_moves_by_itself_only_if_a_deploy_replaces_its_version(versions, end, keys):
    with box_office() as office:
        office.order([PAY, BUG], "started", then_s=3)
        office.deploy(*versions)
        office.run_for(10_000)
        assert office.state() == end
        assert office.keys() == keys


def test_a_replaced_child_moves_to_the_pinned_version():
    with box_office() as office:
        office.deploy(1, 2)
        office.run_for(2_000)
        office.pin(1)
        office.order([PAY, BUG], "started", then_s=3)
        office.pin(2)
        office.deploy(2, 3)
        office.check()
        assert [begun.version for begun in office.begun("book")] == [1, 2]


def test_a_child_that_an_outage_has_parked_does_not_move():
    with box_office() as office:
        office.order([PAY, RAISING_CALL], "started", then_s=20)
        office.deploy(2)
        office.run_for(10_000)
        assert office.state() == "parked"
        assert office.keys() == 1


def test_the_deploy_of_a_fix_counts_as_one_retry():
    with box_office() as office, patch.object(tries, "is_out_of_keys", lambda *_, **__: True):
        office.order([take_seat("A")], undo=[PAY, BUG, DECLINED_CALL], then_s=5)
        office.deploy(2)
        office.run_for(20_000)
        assert [begun.version for begun in office.begun("refund")] == [1, 2]


@pytest.mark.parametrize("trouble", [BUG, take_seat("A")])
def test_a_cancel_ends_a_child_that_is_parked_or_waiting(trouble):
    with box_office() as office:
        office.rival([take_seat("A"), sleep_s(900_000)])
        office.order([PAY, trouble], "started", then_s=3)
        office.cancel("order")
        assert office.state() == office.state(office.child()) == "E_CANCELLED"
        office.check()
