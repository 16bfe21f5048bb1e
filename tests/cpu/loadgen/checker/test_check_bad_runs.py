"""Tests every invariant against known bad runs, since a checker that cannot fail proves nothing.

The good run uses the shop's real code and real databases. Each bad run corrupts a copy of its
stores or its history.
"""

from __future__ import annotations

import copy

import msgspec
import pytest

from raytx.loadgen.checker.report import CheckReport, Invariant
from raytx.loadgen.workloads.workload import Answer
from raytx.orchestrator.transaction_log.reader import StoredRecord
from raytx.wire.messages import Redrive
from raytx.wire.records import Begun, Decided, Decision, Ended, Parked, Resolved
from unit.loadgen.checker.good_run import good_run

UNKNOWN_ID = "f" * 32


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    return good_run(tmp_path_factory.mktemp("run") / "data")


@pytest.fixture
def run(made):
    return copy.deepcopy(made)


def rival_decision(run):
    decided = Decided(run.id_of["k-1"], Decision.ABORT, 0)
    run.log.stored.insert(run.log.of(Ended, run.id_of["k-1"]), StoredRecord(99, 0, decided))


def resolved(run, key, step, decision):
    """Add an operator's resolution of a step, before the transaction's end."""
    record = Resolved(run.id_of[key], step, decision, "ann", "by hand", at_ms=0)
    run.log.stored.insert(run.log.of(Ended, run.id_of[key]), StoredRecord(99, 0, record))


def falling_epoch(run):
    run.log.given.update(dict.fromkeys(range(256), 7))
    run.begin_again("k-0", 7)
    run.begin_again("k-0", 6)


def other_partition(run):
    run.log.replace(Begun, run.id_of["k-0"], key="k-1")


def copied(run, service, key, other):
    run.values(service)[other] = copy.deepcopy(run.values(service)[key])


def bought_by_nobody_known(run):
    run.spoil_row(
        "payment",
        "k-0",
        "authorize",
        request={
            "order_id": "o-0",
            "account": "nobody",
            "amount_minor": 300,
            "currency": "GBP",
            "card_fingerprint": "0" * 32,
        },
    )


ANSWERS = {
    "COMMITTED, aborted": (
        Invariant.KEPT,
        "the log says ABORTED",
        lambda run: run.lie("k-3", Answer.COMMITTED),
    ),
    "ABORTED, committed": (
        Invariant.KEPT,
        "the log says COMMITTED",
        lambda run: run.lie("k-0", Answer.ABORTED),
    ),
    "COMMITTED, unknown": (
        Invariant.KEPT,
        "does not know the key",
        lambda run: run.ask("lost", Answer.COMMITTED, UNKNOWN_ID),
    ),
    "ABORTED, unknown": (
        Invariant.KEPT,
        "does not know the key",
        lambda run: run.ask("lost", Answer.ABORTED, UNKNOWN_ID),
    ),
    "COMMITTED, decision lost": (
        Invariant.KEPT,
        "the log says PREPARING",
        lambda run: run.log.forget(run.id_of["k-0"]),
    ),
    "another transaction": (
        Invariant.KEPT,
        "has bound the key to",
        lambda run: setattr(run.operation("k-0"), "transaction", UNKNOWN_ID),
    ),
    "refused, begun": (
        Invariant.KEPT,
        "nothing may have begun",
        lambda run: run.lie("k-3", Answer.REJECTED),
    ),
    "a conflict that is not": (
        Invariant.KEPT,
        "is bound already",
        lambda run: run.ask("free", Answer.REJECTED, code="E_KEY_CONFLICT"),
    ),
    "another amount": (
        Invariant.KEPT,
        "amount that was logged",
        lambda run: run.operation("k-0").asked.update(amount_minor=299),
    ),
    "two outcomes": (
        Invariant.DECIDED,
        "received COMMITTED, another ABORTED",
        lambda run: run.ask("k-0", Answer.ABORTED, run.id_of["k-0"]),
    ),
    "two transactions": (
        Invariant.EXACTLY_ONCE,
        "received transaction",
        lambda run: run.ask("k-0", Answer.COMMITTED, UNKNOWN_ID),
    ),
}
LOG = {
    "a rival decision": (
        Invariant.DECIDED,
        "decides ABORT, but COMMIT was decided before",
        rival_decision,
    ),
    "ended before its decision": (
        Invariant.LEGAL,
        "ends before a decision",
        lambda run: run.log.drop(Decided, run.id_of["k-3"]),
    ),
    "never begun": (
        Invariant.LEGAL,
        "never began",
        lambda run: run.log.drop(Begun, run.id_of["k-3"]),
    ),
    "begun twice": (
        Invariant.LEGAL,
        "already begun",
        lambda run: run.log.stored.append(run.log.stored[0]),
    ),
    "decided after its end": (
        Invariant.LEGAL,
        "has already ended",
        lambda run: run.log.append(Decided(run.id_of["k-0"], Decision.COMMIT, 0)),
    ),
    "resolved against its decision": (
        Invariant.LEGAL,
        "says ABORT, but its transaction is COMMITTING",
        lambda run: resolved(run, "k-0", "reserve", Decision.ABORT),
    ),
    "resolved after its end": (
        Invariant.LEGAL,
        "has already ended",
        lambda run: run.log.append(
            Resolved(run.id_of["k-0"], "reserve", Decision.COMMIT, "ann", "by hand", at_ms=0)
        ),
    ),
    "acknowledged after its end": (
        Invariant.LEGAL,
        "has already ended",
        lambda run: run.log.append(
            Parked(run.id_of["k-0"], "reserve", code="", message="", at_ms=0)
        ),
    ),
    "ended twice": (
        Invariant.LEGAL,
        "has already ended",
        lambda run: run.log.append(Ended(run.id_of["k-0"], 0)),
    ),
    "a key bound twice": (
        Invariant.EXACTLY_ONCE,
        "is bound to",
        lambda run: run.begin_again("k-0", 1, rename=False),
    ),
    "an epoch that falls": (Invariant.FENCED, "after one in epoch 7", falling_epoch),
    "an epoch never given out": (
        Invariant.FENCED,
        "never assigned",
        lambda run: run.begin_again("k-0", 9),
    ),
    "a partition of another key": (Invariant.FENCED, "its key belongs to", other_partition),
    "a service that heard more": (
        Invariant.FENCED,
        "it has seen epoch 9",
        lambda run: run.ledger("payment").heard.update({3: 9}),
    ),
}
ROWS = {
    "torn": (
        Invariant.ATOMIC,
        "is ROLLED_BACK: the log says COMMITTED",
        lambda run: run.spoil_row("payment", "k-0", "authorize", state="ROLLED_BACK"),
    ),
    "an effect of nothing decided": (
        Invariant.ATOMIC,
        "is COMMITTED: the log says PREPARING",
        lambda run: run.log.forget(run.id_of["k-0"]),
    ),
    "an effect of an abort": (
        Invariant.KEPT,
        "is COMMITTED: the log says ABORTED",
        lambda run: run.spoil_row("inventory", "k-4", "reserve", state="COMMITTED"),
    ),
    "an effect before its decision": (
        Invariant.LEGAL,
        "1 ms before the decision",
        lambda run: run.spoil_row(
            "inventory", "k-0", "reserve", finished_ms=run.record_ms(Decided, "k-0") - 1
        ),
    ),
    "a hold before its begin": (
        Invariant.LEGAL,
        "1 ms before its transaction began",
        lambda run: run.spoil_row(
            "inventory", "k-0", "reserve", prepared_ms=run.record_ms(Begun, "k-0") - 1
        ),
    ),
    "finished, yet not": (
        Invariant.LEGAL,
        "finished at 0 ms",
        lambda run: run.spoil_row("inventory", "k-0", "reserve", finished_ms=0),
    ),
    "a row that stands twice": (
        Invariant.EXACTLY_ONCE,
        "is there twice",
        lambda run: run.ledger("inventory").all_rows.insert(1, run.ledger("inventory").all_rows[0]),
    ),
    "a row of nobody's": (
        Invariant.KEPT,
        "has no such transaction",
        lambda run: run.spoil_row("inventory", "k-0", "reserve", transaction=UNKNOWN_ID),
    ),
    "held for ever": (
        Invariant.NO_ORPHAN,
        "has ended COMMITTED",
        lambda run: run.spoil_row("inventory", "k-0", "reserve", state="PREPARED", finished_ms=0),
    ),
    "less than nothing then": (
        Invariant.NOT_OVERSOLD,
        "available at",
        lambda run: run.spoil_row(
            "inventory", "k-4", "reserve", request={"order_id": "o-4", "lines": [["85123A", 50]]}
        ),
    ),
    "refused though there was enough": (
        Invariant.NOT_OVERSOLD,
        "because 9 were available",
        lambda run: run.spoil_row(
            "inventory", "k-3", "reserve", message="85123A is short by 41 (ordered 50, available 9)"
        ),
    ),
    "refused though there was money": (
        Invariant.NOT_OVERSOLD,
        "because 299 were available",
        lambda run: run.spoil_row(
            "payment", "k-4", "authorize", message="account c-2 is short by 1 GBP minor units"
        ),
    ),
}
STOCK = {
    "out of nothing": (
        Invariant.CONSERVED,
        "the balance is 6, but must be 5",
        lambda run: run.add_units(on_hand=1),
    ),
    "sold beyond the decisions": (
        Invariant.CONSERVED,
        "units sold is 7, but must be 6",
        lambda run: run.add_units(on_hand=-1, sold=1),
    ),
    "received beyond them": (
        Invariant.CONSERVED,
        "units received is 11, but must be 10",
        lambda run: run.add_units(on_hand=1, received=1),
    ),
    "returned beyond them": (
        Invariant.CONSERVED,
        "units returned is 2, but must be 1",
        lambda run: run.add_units(on_hand=1, returned=1),
    ),
    "a SKU lost": (
        Invariant.CONSERVED,
        "inventory does not know it",
        lambda run: run.values("inventory").pop("sku/85123A"),
    ),
    "less than nothing": (
        Invariant.NOT_OVERSOLD,
        "5 on hand, 50 held",
        lambda run: run.add_units(reserved=50),
    ),
    "held for nobody": (Invariant.NO_ORPHAN, "1 held, but", lambda run: run.add_units(reserved=1)),
    "an order still reserved": (
        Invariant.NO_ORPHAN,
        "its stock is held",
        lambda run: run.values("inventory").update({"order/o-0": "RESERVED"}),
    ),
    "an order without goods": (
        Invariant.ATOMIC,
        "inventory has no record",
        lambda run: run.values("inventory").pop("order/o-0"),
    ),
    "goods of an abort": (
        Invariant.KEPT,
        "its stock is sold",
        lambda run: copied(run, "inventory", "order/o-0", "order/o-3"),
    ),
    "sold twice to one": (
        Invariant.EXACTLY_ONCE,
        "units sold is 4",
        lambda run: run.values("inventory")["order/o-0"]["sold"].update({"85123A": 4}),
    ),
    "given back twice": (
        Invariant.EXACTLY_ONCE,
        "units returned is 2",
        lambda run: run.values("inventory")["order/o-1"]["claimed"].update({"85123A": 2}),
    ),
    "a parcel of an abort": (
        Invariant.KEPT,
        "a parcel was shipped",
        lambda run: copied(run, "shipping", "shipment/o-0", "shipment/o-3"),
    ),
    "no parcel": (
        Invariant.ATOMIC,
        "nothing was shipped",
        lambda run: run.values("shipping").pop("shipment/o-0"),
    ),
    "a parcel kept back": (
        Invariant.NO_ORPHAN,
        "its shipment is held",
        lambda run: run.values("shipping")["shipment/o-0"].update(phase="CREATED"),
    ),
    "sent twice": (
        Invariant.EXACTLY_ONCE,
        "units shipped is 4",
        lambda run: run.values("shipping")["shipment/o-0"].update(units=4),
    ),
    "no message": (
        Invariant.ATOMIC,
        "got no message",
        lambda run: run.values("notification").pop("outbox/o-0/email"),
    ),
    "a message of an abort": (
        Invariant.KEPT,
        "got a message by email",
        lambda run: run.values("notification").update({"outbox/o-3/email": []}),
    ),
    "an SMS to nobody": (
        Invariant.EXACTLY_ONCE,
        "an SMS was sent",
        lambda run: run.values("notification").update({"outbox/o-0/sms": []}),
    ),
}
MONEY = {
    "out of nothing": (
        Invariant.CONSERVED,
        "the balance is 99251, but must be 99250",
        lambda run: run.add_money(balance=1),
    ),
    "captured beyond the decisions": (
        Invariant.CONSERVED,
        "captured is 905, but must be 900",
        lambda run: run.add_money(balance=-5, captured=5),
    ),
    "deposited beyond them": (
        Invariant.CONSERVED,
        "deposited is 100005, but must be 100000",
        lambda run: run.add_money(balance=5, deposited=5),
    ),
    "refunded beyond them": (
        Invariant.CONSERVED,
        "refunded is 155, but must be 150",
        lambda run: run.add_money(balance=5, refunded=5),
    ),
    "in floats": (Invariant.CONSERVED, "is a float", lambda run: run.add_money(balance=0.0)),
    "an account lost": (
        Invariant.CONSERVED,
        "payment does not know it",
        lambda run: run.values("payment").pop("account/c-1"),
    ),
    "less than nothing": (
        Invariant.NOT_OVERSOLD,
        "999999 held",
        lambda run: run.add_money(held=999_999),
    ),
    "held for nobody": (Invariant.NO_ORPHAN, "1 held, but", lambda run: run.add_money(held=1)),
    "a payment still held": (
        Invariant.NO_ORPHAN,
        "its money is held",
        lambda run: run.values("payment")["payment/o-0"].update(phase="HELD"),
    ),
    "a wrong capture": (
        Invariant.PAID,
        "captured is 301",
        lambda run: run.values("payment")["payment/o-0"].update(amount_minor=301),
    ),
    "a capture of an abort": (
        Invariant.PAID,
        "are captured, but no order",
        lambda run: copied(run, "payment", "payment/o-0", "payment/o-3"),
    ),
    "a refund nobody decided": (
        Invariant.PAID,
        "captured less refunded",
        lambda run: run.values("payment")["payment/o-0"].update(claimed_minor=10),
    ),
    "another one's": (
        Invariant.PAID,
        "c-2 has paid for c-1",
        lambda run: run.values("payment")["payment/o-0"].update(account="c-2"),
    ),
    "an order without payment": (
        Invariant.ATOMIC,
        "payment has no record",
        lambda run: run.values("payment").pop("payment/o-0"),
    ),
}
REPLAY = {
    "another value": (
        Invariant.REPLAYED,
        "its ledger gives {",
        lambda run: run.values("shipping")["shipment/o-0"].update(tracking="T0"),
    ),
    "a value too many": (
        Invariant.REPLAYED,
        "its ledger gives no value",
        lambda run: copied(run, "shipping", "shipment/o-0", "shipment/o-9"),
    ),
    "a value too few": (
        Invariant.REPLAYED,
        "does not have it",
        lambda run: run.values("shipping").pop("shipment/o-0"),
    ),
    "a row that nothing lets in": (
        Invariant.REPLAYED,
        "cannot have begun step 'authorize'",
        bought_by_nobody_known,
    ),
    "available stock": (
        Invariant.REPLAYED,
        "available in the state is 4, but must be 5",
        lambda run: run.add_units(reserved=1),
    ),
}
TABLES = {
    "answers": ANSWERS,
    "log": LOG,
    "rows": ROWS,
    "stock": STOCK,
    "money": MONEY,
    "replay": REPLAY,
}
BAD = {f"{table}: {name}": bad for table, rows in TABLES.items() for name, bad in rows.items()}


@pytest.fixture
def found(monkeypatch):
    """All violations that are found, by letter and text."""
    message = []
    add = CheckReport.add

    def note_and_add(self, invariant, about, text, **more):
        message.append((invariant.value, text))
        add(self, invariant, about, text, **more)

    monkeypatch.setattr(CheckReport, "add", note_and_add)
    return message


@pytest.mark.parametrize("name", BAD)
def test_a_bad_run_is_rejected(run, found, name):
    letter, message, spoil = BAD[name]
    spoil(run)
    report = run.check()
    assert any(one == letter and message in text for one, text in found), found
    assert not report.ok
    assert letter in {invariant.value for invariant in report.findings}


@pytest.mark.parametrize("name", [name for name in BAD if not name.startswith("answers: ")])
def test_a_violation_from_an_earlier_run_is_still_found_after_a_later_run(run, found, name):
    letter, message, spoil = BAD[name]
    spoil(run)
    run.history.operations.clear()
    run.ask("of the later run", Answer.REJECTED, code="E_OVERLOADED")
    run.check()
    assert any(one == letter and message in text for one, text in found), found


@pytest.mark.parametrize("name", [name for name in ANSWERS if "amount" not in name])
def test_an_outcome_is_checked_against_the_earlier_run_that_bound_its_key(run, found, name):
    letter, message, spoil = ANSWERS[name]
    run.log.stored = [
        msgspec.structs.replace(one, at_ms=1_000 + one.sequence) for one in run.log.stored
    ]
    spoil(run)
    run.check()
    assert any(one == letter and message in text for one, text in found), found


BEHIND = {
    "answers": (
        Invariant.KEPT,
        "received ABORTED, but the log says COMMITTED",
        lambda run: run.lie("k-2", Answer.ABORTED),
    ),
    "lost": (
        Invariant.KEPT,
        "the log says PREPARING",
        lambda run: run.log.forget(run.id_of["k-2"]),
    ),
    "duplicated": (
        Invariant.EXACTLY_ONCE,
        "is bound to",
        lambda run: run.begin_again("k-2", 1, rename=False),
    ),
    "never begun": (
        Invariant.LEGAL,
        "never began",
        lambda run: run.log.drop(Begun, run.id_of["k-2"]),
    ),
    "torn": (
        Invariant.ATOMIC,
        "is ROLLED_BACK: the log says COMMITTED",
        lambda run: run.spoil_row("payment", "k-2", "authorize", state="ROLLED_BACK"),
    ),
    "another amount": (
        Invariant.KEPT,
        "amount that was logged",
        lambda run: run.operation("k-2").asked.update(amount_minor=299),
    ),
}


@pytest.mark.parametrize("name", BEHIND)
def test_transactions_of_a_shard_with_a_slow_clock_are_checked_like_others(run, found, name):
    run.begin_long_ago("k-2")
    assert run.check().ok
    letter, message, spoil = BEHIND[name]
    spoil(run)
    run.check()
    assert any(one == letter and message in text for one, text in found), found


def test_a_resolved_step_may_be_acknowledged_after_its_transaction_has_ended(run):
    resolved(run, "k-0", "reserve", Decision.COMMIT)
    run.log.append(Parked(run.id_of["k-0"], "reserve", code="", message="", at_ms=0))
    assert run.check().ok


@pytest.mark.parametrize(
    ("key", "redriven", "is_legal"),
    [("k-3", "k-3", True), ("k-0", "k-0", False), ("k-0", "k-3", False)],
)
def test_only_an_aborted_attempt_hands_its_key_to_a_redrive(run, found, key, redriven, is_legal):
    run.begin_again(key, 1, rename=False)
    origin = Redrive(
        run.id_of[redriven], identity="", who="ann", reason="", include=(), was_submitted=True
    )
    run.log.replace(Begun, run.log.stored[-1].record.transaction, origin=origin)
    run.check()
    assert any("is bound to" in text for _, text in found) is not is_legal


def test_every_invariant_is_tested_with_a_run_that_breaks_it():
    # These invariants are covered in test_check, test_thresholds, test_isolation and
    # test_serializability.
    elsewhere = {
        Invariant.LIVE,
        Invariant.ENOUGH,
        Invariant.BOUNDED,
        Invariant.ISOLATED,
        Invariant.ACYCLIC,
        Invariant.SERIAL,
    }
    assert {letter for letter, _, _ in BAD.values()} | elsewhere == {
        invariant.value for invariant in Invariant
    }
