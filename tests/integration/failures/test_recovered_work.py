"""A recovery pays no invoice twice, commits the paid ones, and lists only those that were lost."""

import pytest

from integration.billing import billing, keys  # noqa: F401 - a fixture
from integration.recovery_app import Cards, approved
from integration.recovery_rig import await_committed, await_parked, recovery  # noqa: F401
from needs import on_postgres
from polling import WAIT_S, until
from raytx import TransactionQuery
from samples import sample

pytestmark = pytest.mark.gate_on_postgres

# ruff: noqa: F811 - the tests take the fixtures

ON_SQLITE = pytest.mark.parametrize("billing", ["sqlite"], indirect=True)
RATE_LIMIT = Cards.rate_limit


@pytest.fixture(autouse=True)
def _no_rate_limit(monkeypatch):
    """The tests about queues set the limit again for the recovery. Elsewhere it only takes time."""
    monkeypatch.setattr(Cards, "rate_limit", None)


def lose_child(recovery, **how):
    backup = recovery.back_up_empty()
    with recovery.start() as client:
        recovery.deliver(client, "first", "ann", **how)
        await_committed(client, "bill/ann")
    recovery.billing.restore(backup)


@pytest.mark.parametrize(
    ("billing", "parent"),
    [
        ("sqlite", "deliver_all"),
        on_postgres("postgres", "deliver"),
        *sample([], long=[("sqlite", "deliver"), on_postgres("postgres", "deliver_all")]),
    ],
    indirect=["billing"],
)
def test_a_lost_child_keeps_its_reference_under_another_parent(recovery, parent):
    lose_child(recovery)
    with recovery.start() as client:
        recovery.reconcile()
        recovery.deliver(client, "second", "ann", "bob", parent=parent)
        await_parked(client, "bill/ann")
        await_committed(client, "bill/bob")
        recovery.reconcile("--caught-up")
        recovery.reconcile("--caught-up", "--same-requests")
        await_committed(client, "bill/ann")
    assert recovery.paid() == {"ann": 1, "bob": 1}


@ON_SQLITE
@pytest.mark.parametrize("flow", ["bill_by_id", "bill_all_by_id"])
def test_a_lost_child_may_have_paid_in_a_child_whose_key_has_its_id(recovery, flow):
    backup = recovery.back_up_empty()
    with recovery.start() as client:
        recovery.deliver(client, "first", "ann", flow=flow)
        until(lambda: (len(recovery.paid()), keys(client, state="open")), (1, []))
    recovery.billing.restore(backup)
    with recovery.start() as client:
        recovery.reconcile()
        recovery.deliver(client, "second", "ann", flow=flow)
        until(lambda: len(keys(client, flow="bill")), 1)
        recovery.reconcile("--caught-up")
        recovery.reconcile("--caught-up", "--same-requests")
        until(lambda: len(keys(client, flow="bill", state="committed")), 1)
    assert recovery.paid() == {"ann": 1}


@ON_SQLITE
def test_a_child_that_began_before_the_export_was_passed_is_resolved(recovery):
    lose_child(recovery)
    with recovery.start() as client:
        recovery.deliver(client, "second", "ann", "bob")
        await_parked(client, "bill/ann", "bill/bob")
        found = recovery.reconcile("--caught-up")
        await_committed(client, "bill/bob")
    assert recovery.listed(found) == {"ann": "resolved"}
    assert recovery.paid() == {"ann": 1, "bob": 1}


@ON_SQLITE
def test_a_lost_child_is_recognised_if_a_caller_submits_its_key(recovery):
    lose_child(recovery)
    with recovery.start() as client:
        recovery.reconcile()
        client.submit("bill", recovery.input(name="ann"), key="bill/ann")
        await_parked(client, "bill/ann")
        assert recovery.listed(recovery.reconcile("--caught-up")) == {"ann": "resolved"}
    assert recovery.paid() == {"ann": 1}


@ON_SQLITE
@pytest.mark.parametrize("lost_as", ["a subflow", "a submit"])
def test_a_child_is_unclear_if_its_key_has_paid_in_another_way(recovery, lost_as):
    backup = recovery.back_up_empty()
    flow = "bill_in_subflow" if lost_as == "a subflow" else "bill"
    with recovery.start() as client:
        if lost_as == "a subflow":
            recovery.deliver(client, "first", "ann", flow=flow)
        else:
            client.submit(flow, recovery.input(name="ann"), key="bill/ann")
        await_committed(client, "bill/ann")
    recovery.billing.restore(backup)
    with recovery.start() as client:
        recovery.reconcile()
        recovery.deliver(client, "second", "ann", flow=flow)
        await_parked(client, "bill/ann")
        found = recovery.reconcile("--caught-up")
    assert [one["key"] for one in found["questions"]] == ["bill/ann"]
    assert recovery.paid() == {"ann": 1}


@ON_SQLITE
def test_after_the_close_no_parent_starts_a_lost_child(recovery):
    lose_child(recovery)
    with recovery.start() as client:
        assert recovery.reconcile("--caught-up", "--close")["closed"]
        recovery.deliver(client, "second", "ann")
        await_parked(client, "second")
        (parent,) = client.transactions(TransactionQuery(parked=True)).answer(WAIT_S)
        assert [step.code for step in parent.parked_steps] == ["E_KEY_LOST"]
        recovery.deliver(client, "third", "ann", "bob", parent="deliver_all")
        until(lambda: keys(client, state="open"), ["second"])
        await_committed(client, "bill/bob")
    assert recovery.paid() == {"ann": 1, "bob": 1}


def test_orders_that_have_expired_before_the_backup_are_not_listed(recovery, monkeypatch):
    monkeypatch.setattr("raytx.orchestrator.transaction_log.actor.PURGE_EVERY_S", 0.1)
    with recovery.start(retention_ms=1_000) as client:
        recovery.bill(client, "ordered")
        recovery.deliver(client, "parcel", "started")
        recovery.deliver(client, "crate", "nested", flow="bill_in_subflow")
        until(lambda: (len(recovery.paid()), keys(client, state="open")), (3, []))
    # PostgreSQL deletes whole days.
    recovery.billing.days_ahead = 3
    with recovery.start(retention_ms=1_000) as client:
        until(lambda: keys(client), [])
        backup = recovery.billing.back_up()
        recovery.bill(client, "lost")
    recovery.billing.restore(backup)
    with recovery.start():
        assert recovery.listed(recovery.reconcile()) == {"lost": "lost"}


@ON_SQLITE
@pytest.mark.parametrize(
    ("flow", "is_submitted"),
    [("bill_quickly", False), ("bill_in_turn", True), *sample([], long=[("bill_quickly", True)])],
)
def test_paid_work_outwaits_its_deadline_in_a_queue(recovery, monkeypatch, flow, is_submitted):
    names = [f"n{number}" for number in range(18)]
    backup = recovery.back_up_empty()
    with recovery.start() as client:
        if is_submitted:
            for name in names:
                recovery.bill(client, name, flow)
        else:
            recovery.deliver(client, "night", *names, flow=flow)
        until(lambda: len(keys(client, state="committed", flow=flow)), len(names))
        expected = keys(client, flow=flow)
    recovery.billing.restore(backup)
    monkeypatch.setattr(Cards, "rate_limit", RATE_LIMIT)
    with recovery.start() as client:
        recovery.reconcile()
        if is_submitted:
            for name in names:
                client.submit(flow, recovery.input(name=name), key=name)
        else:
            recovery.deliver(client, "night", *names, flow=flow)
        await_parked(client, *expected)
        recovery.reconcile("--caught-up")
        assert recovery.reconcile("--caught-up", "--same-requests")["questions"] == []
        await_committed(client, *expected)
    assert recovery.paid() == dict.fromkeys(names, 1)


def lose_batch(recovery, flow, names):
    backup = recovery.back_up_empty()
    with recovery.start() as client:
        recovery.deliver(client, "night", *names, flow=flow)
        until(lambda: len(keys(client, state="committed", flow=flow)), len(names))
    recovery.billing.restore(backup)


def start_batch_again(recovery, client, flow, names):
    """Stop at the point where the operator must compare the requests."""
    recovery.reconcile()
    recovery.deliver(client, "night", *names, flow=flow)
    await_parked(client, *(f"bill/{name}" for name in names))
    assert len(recovery.reconcile("--caught-up")["to_compare"]) == len(names)


@ON_SQLITE
def test_paid_work_outwaits_the_limit_on_locks_in_a_queue(recovery, monkeypatch):
    names = [f"n{number}" for number in range(18)]
    lose_batch(recovery, "book_and_bill", names)
    monkeypatch.setattr(Cards, "rate_limit", RATE_LIMIT)
    with recovery.start() as client:
        start_batch_again(recovery, client, "book_and_bill", names)
        monkeypatch.setattr("raytx.orchestrator.core.state.execution.LOCK_MS_MAX", 1_000)
        assert recovery.reconcile("--caught-up", "--same-requests")["questions"] == []
        await_committed(client, *(f"bill/{name}" for name in names))
    assert recovery.paid() == dict.fromkeys(names, 1)


@ON_SQLITE
def test_paid_work_is_answered_again_after_a_restart(recovery, monkeypatch):
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    lose_batch(recovery, "bill", ["ann"])
    with recovery.start() as client:
        start_batch_again(recovery, client, "bill", ["ann"])
        recovery.billing.ask("pause", "--service", "cards", "--reason", "outage")
        recovery.reconcile("--caught-up", "--same-requests", "--timeout", "2")
    with recovery.start() as client:
        await_parked(client, "bill/ann")
        recovery.billing.ask("resume", "--service", "cards", "--reason", "over")
        assert recovery.reconcile("--caught-up")["questions"] == []
        recovery.reconcile("--caught-up", "--same-requests")
        await_committed(client, "bill/ann")
    assert recovery.paid() == {"ann": 1}


def lose_order(recovery, steps):
    backup = recovery.back_up_empty()
    with recovery.start() as client:
        recovery.bill(client, "ann", steps=steps)
    recovery.billing.restore(backup)


def submit_again(recovery, client, steps):
    recovery.reconcile()
    client.submit("bill", recovery.input(name="ann", steps=steps), key="ann")
    await_parked(client, "ann")


@ON_SQLITE
@pytest.mark.parametrize(
    ("steps", "text"),
    [
        (["pay"], "ment"),
        (["charge", "charge_rest"], ""),
        (["deposit", "rest"], "_1042"),
        *sample(
            [],
            long=[
                (["charge"], "_1042"),
                (["charge"], "1042"),
                (["charge"], ".1042"),
                (["charge_rest"], ""),
            ],
        ),
    ],
)
def test_text_after_a_reference_is_no_part_of_its_step(recovery, steps, text):
    lose_order(recovery, steps)
    with recovery.start() as client:
        submit_again(recovery, client, steps)
        found = recovery.reconcile("--caught-up", text=text)
        assert (found["questions"], found["by_hand"]) == ([], [])
        await_committed(client, "ann")
    assert recovery.paid() == {"ann": len(steps)}


@ON_SQLITE
def test_an_order_is_unclear_if_two_of_its_steps_fit_a_row(recovery):
    steps = ["charge", "charge_rest"]
    lose_order(recovery, steps)
    (recovery.books / min(recovery.payments())).unlink()
    with recovery.start() as client:
        submit_again(recovery, client, steps)
        found = recovery.reconcile("--caught-up", text="_1042")
        assert [one["key"] for one in found["questions"]] == ["ann"]


@ON_SQLITE
@pytest.mark.parametrize("text", sample(["_1042"], long=["", "_1042"]))
def test_no_step_is_sent_for_the_row_of_an_operation_with_a_longer_name(recovery, text):
    with recovery.start() as client:
        handle = client.submit("bill_chosen_card", recovery.input(name="ann"), key="ann")
        handle.waiting().answer(WAIT_S)
        backup = recovery.billing.back_up()
        client.signal(approved, False, key="ann").answer(WAIT_S)
        await_committed(client, "ann")
    recovery.billing.restore(backup)
    with recovery.start() as client:
        client.signal(approved, True, key="ann").answer(WAIT_S)
        await_parked(client, "ann")
        found = recovery.reconcile("--caught-up", text=text)
    assert [one["key"] for one in found["questions"]] == ["ann"]
    assert recovery.paid() == {"ann": 1}


@ON_SQLITE
def test_an_order_is_unclear_if_its_refund_has_another_text_than_its_payment(recovery):
    lose_order(recovery, ["charge"])
    (reference,) = recovery.payments()
    refunds = recovery.folder / "refunds.csv"
    refunds.write_text(f"Reference,Status,Amount\n{reference}_credit7,Refunded,5\n")
    with recovery.start() as client:
        submit_again(recovery, client, ["charge"])
        found = recovery.reconcile("--caught-up", "--payments", refunds, text="_1042")
    assert ([one["key"] for one in found["questions"]], found["by_hand"]) == (["ann"], [])


@ON_SQLITE
def test_text_may_follow_a_step_that_the_backup_has(recovery):
    with recovery.start() as client:
        handle = client.submit("bill_and_wait", recovery.input(name="ann"), key="ann")
        handle.waiting().answer(WAIT_S)
    recovery.billing.restore(recovery.billing.back_up())
    with recovery.start() as client:
        recovery.reconcile("--caught-up", text="_1042")
        client.signal(approved, True, key="ann").answer(WAIT_S)
        await_committed(client, "ann")
        assert recovery.reconcile("--caught-up", text="_1042")["by_hand"] == []


@ON_SQLITE
def test_held_sales_come_with_the_advice_for_a_planned_move(recovery):
    recovery.billing.restore(recovery.back_up_empty())
    with recovery.start():
        for command in "status", "reconcile":
            text = " ".join(recovery.billing.run(command).output.split())
            assert "--nothing-lost" in text
            assert "stopped before" in text
