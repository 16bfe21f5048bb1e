"""Nothing counts as not served while a call of the lost run may still take effect."""

import json
import re

import pytest

from integration.billing import billing, keys  # noqa: F401 - a fixture
from integration.recovery_app import approved
from integration.recovery_rig import await_committed, await_parked, recovery  # noqa: F401
from polling import WAIT_S
from raytx import Operator

# ruff: noqa: F811 - the tests take the fixtures

pytestmark = pytest.mark.parametrize("billing", ["sqlite"], indirect=True)


def restore_sleeper(recovery):
    """Restore an order that pays once it is approved. The next start leaves the clock alone."""
    with recovery.start() as client:
        handle = client.submit("bill_chosen_card", recovery.input(name="ann"), key="ann")
        handle.waiting().answer(WAIT_S)
    recovery.billing.restore(recovery.billing.back_up(), lets_calls_end=False)


def wake(client):
    client.signal(approved, True, key="ann").answer(WAIT_S)
    await_parked(client, "ann")


def result_of(recovery, command):
    printed = recovery.billing.run(*command.split(), "--reason", "looked", "--json").stdout
    (result,) = json.loads(printed)["transactions"]
    return result


@pytest.mark.parametrize(
    ("command", "is_awake"),
    [
        ("retry ann --not-served", True),
        ("cancel ann --not-served", True),
        ("cancel ann", True),
        ("retry ann --not-served", False),
        ("retry ann", False),
        ("cancel ann", False),
    ],
)
def test_a_statement_is_refused_until_the_lost_calls_have_ended(recovery, command, is_awake):
    restore_sleeper(recovery)
    with recovery.start() as client:
        if is_awake:
            wake(client)
        refusal = result_of(recovery, command)
        assert (refusal["done"], refusal["code"]) == ("refused", "E_CALL_UNDER_WAY")
        assert 0 < int(re.search(r"(\d+) s", refusal["message"])[1]) <= 60
        recovery.billing.let_calls_end()
        assert result_of(recovery, command)["done"] == "done"


def test_the_wait_does_not_begin_again_with_a_restart(recovery):
    restore_sleeper(recovery)
    with recovery.start() as client:
        wake(client)
    recovery.billing.let_calls_end()
    with recovery.start() as client:
        await_parked(client, "ann")
        assert result_of(recovery, "retry ann --not-served")["done"] == "done"


def test_a_served_order_continues_at_once(recovery):
    restore_sleeper(recovery)
    with recovery.start() as client:
        wake(client)
        Operator(client).retry(["ann"], who="bob", served=["charge"])
        await_committed(client, "ann")


def test_a_planned_move_needs_no_wait(recovery):
    restore_sleeper(recovery)
    with recovery.start() as client:
        wake(client)
        assert recovery.billing.ask("reconcile", "--nothing-lost", "--yes")["freed"] == 1
        await_committed(client, "ann")


def test_an_early_export_never_shows_that_an_order_is_unpaid(recovery):
    restore_sleeper(recovery)
    with recovery.start() as client:
        wake(client)
        early = recovery.export()
        for _ in range(2):
            found = recovery.billing.ask("reconcile", *early, "--caught-up", "--yes")
            assert [one["key"] for one in found["questions"]] == ["ann"]
            assert found["sales_held"]
            assert "again" in found["next"]
            recovery.billing.let_calls_end()
        assert keys(client, parked=True) == ["ann"]
        found = recovery.reconcile("--caught-up")
        assert (found["questions"], found["sales_held"]) == ([], False)
        await_committed(client, "ann")
