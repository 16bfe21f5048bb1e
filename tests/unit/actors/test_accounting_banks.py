"""The bank's handlers and audit, and the load checker's model of the bank."""

from __future__ import annotations

import pytest

from raytx.actors.models import RefusalCode
from raytx.actors.service import Refused
from raytx.errors import DefiniteError
from raytx.testing.benches import ServiceBench
from two_banks import app, sample_transfer, transfer
from two_banks.accounts import Accounts, Promised


def opening(*lines, **extra):
    return {
        "lines": [
            {"account": account, "amount_minor": amount, **extra} for account, amount in lines
        ]
    }


def move(amount, account="ada"):
    return {"account": account, "amount_minor": amount}


@pytest.fixture
def bench():
    bench = ServiceBench(Accounts("a_bank"))
    bench.done("t0", "open", opening(("ada", 1_000), ("bob", 0)))
    return bench


def money(bench, account="ada"):
    found = bench.state[f"account/{account}"]
    return tuple(
        found[f"{what}_minor"] for what in ("balance", "held", "announced", "sent", "received")
    )


def test_a_debit_is_held_at_prepare_and_taken_at_commit(bench):
    assert bench.prepare("t1", "withdraw", move(600)) == Promised(amount_minor=600)
    assert money(bench) == (1_000, 600, 0, 0, 0)
    bench.commit("t1", "withdraw")
    assert money(bench) == (400, 0, 0, 600, 0)
    assert bench.audit().violations == []


def test_a_credit_can_be_spent_only_after_commit(bench):
    bench.prepare("t1", "deposit", move(600, "bob"))
    assert money(bench, "bob") == (0, 0, 600, 0, 0)
    refused = bench.prepare("t2", "withdraw", move(1, "bob"))
    assert isinstance(refused, Refused)
    assert refused.code == RefusalCode.INSUFFICIENT_FUNDS
    assert refused.message == "account bob is short by 1 minor units"
    bench.commit("t1", "deposit")
    assert money(bench, "bob") == (600, 0, 0, 0, 600)


@pytest.mark.parametrize(
    ("operation", "request_"),
    [
        ("withdraw", move(600)),
        ("deposit", move(600)),
        ("open", opening(("new", 5))),
        ("open", opening(("ada", 5), ("ada", 6))),
    ],
)
def test_a_rollback_leaves_no_trace(bench, operation, request_):
    before = bench.state.snapshot()
    bench.prepare("t1", operation, request_)
    assert bench.state.snapshot() != before
    bench.rollback("t1", operation)
    assert bench.state.snapshot() == before


def test_holds_add_up_and_cannot_be_spent_twice(bench):
    bench.prepare("t1", "withdraw", move(600))
    assert isinstance(bench.prepare("t2", "withdraw", move(401)), Refused)
    assert isinstance(bench.prepare("t3", "withdraw", move(400)), Promised)


@pytest.mark.parametrize("operation", ["withdraw", "deposit"])
def test_unknown_and_blocked_accounts_neither_pay_nor_are_paid(bench, operation):
    assert bench.prepare("t1", operation, move(1, "eve")).code == RefusalCode.UNKNOWN_ACCOUNT
    bench.prepare("t2", "open", opening(("new", 5)))
    # The transaction that opens this account is still undecided.
    assert bench.prepare("t3", operation, move(1, "new")).code == RefusalCode.UNKNOWN_ACCOUNT
    bench.done("t4", "open", opening(("bob", 5), blocked=True))
    assert bench.prepare("t5", operation, move(1, "bob")).code == RefusalCode.ACCOUNT_BLOCKED


@pytest.mark.parametrize("amount", [0, -1, True, 1.5, "1"])
def test_amounts_are_positive_integers(amount):
    with pytest.raises(DefiniteError, match="amount_minor"):
        transfer.validate_input({**sample_transfer(0), "amount_minor": amount})


@pytest.mark.parametrize(
    ("what", "told"),
    [
        ("balance", "opened + received vs. balance + sent"),
        ("held", "amount held vs. prepared rows"),
        ("announced", "amount announced vs. prepared rows"),
        ("sent", "the ledger's rows add up to 0"),
        ("received", "the ledger's rows add up to 0"),
        ("opened", "the ledger's rows add up to 1000"),
    ],
)
def test_the_audit_detects_a_surplus_of_one_penny(bench, what, told):
    account = bench.state["account/ada"]
    bench.state["account/ada"] = account | {f"{what}_minor": account[f"{what}_minor"] + 1}
    assert any(told in text for text in bench.audit().violations)


def test_the_audit_detects_an_overdraft_and_a_missing_account(bench):
    account = bench.state["account/ada"]
    bench.state["account/ada"] = account | {"balance_minor": -1, "sent_minor": 1_001}
    assert (
        "account ada: amount held, limited by the balance: 0 is not between 0 and -1"
        in bench.audit().violations
    )
    del bench.state["account/ada"]
    assert bench.audit().violations == [
        "account ada: it appears in ledger rows, but does not exist"
    ]


def test_the_sample_transfers_cover_every_refusal_and_the_rest_commit():
    numbers = range(16)
    odd = [
        n
        for n in numbers
        if "poor" in sample_transfer(n)["payer"]
        or sample_transfer(n)["payee"] not in {f"account-{m}" for m in range(4)}
    ]
    assert odd == [3, 7, 11]
    assert [saga.name for saga, _ in app.opening_inputs()] == ["open_accounts"]
