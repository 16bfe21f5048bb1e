"""The checker accepts good runs with unknown outcomes, but rejects slow or empty runs."""

from __future__ import annotations

import copy
import dataclasses

import msgspec
import pytest

from raytx.actors.shop import app
from raytx.admin.audit.auditor import AuditReport
from raytx.admin.audit.rules import Check, Violation
from raytx.definitions.settings import FaultSettings
from raytx.loadgen.checker.check import Limits, add_audit, check, count_lost, delays_ms
from raytx.loadgen.checker.report import CheckReport, Invariant
from raytx.loadgen.checker.stores import read_log
from raytx.loadgen.clients.history import History, Note
from raytx.loadgen.workloads.workload import Answer
from raytx.wire.messages import Kind
from raytx.wire.records import Ended
from unit.actors.shop.shop_in_process import Shop, order
from unit.loadgen.checker.good_run import good_run, operation_of


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    path = tmp_path_factory.mktemp("run") / "data"
    return path, good_run(path)


@pytest.fixture
def run(made):
    return copy.deepcopy(made[1])


def broken(report: CheckReport) -> set[str]:
    return {invariant.value for invariant in report.findings}


def test_a_good_run_is_accepted(made):
    path, run = made
    report = check(run.history, path, app, Limits(commits_min=4, aborts_min=2, settle_ms=1_000))
    assert report.findings == {}
    assert report.left_out == []
    assert report.counts["told_committed"] == 5
    assert report.counts["told_aborted"] == 2
    assert report.counts["refusals_compared"] == 2
    assert report.counts["transitions_replayed"] > 0
    # The in-memory copy is accepted too.
    assert run.check().findings == {}


def test_any_result_that_is_consistent_with_unknown_outcomes_is_accepted(run):
    for one in run.history.operations:
        one.outcome = Answer.UNKNOWN
        one.transaction = ""
        one.code = ""
    run.ask("never-arrived", Answer.UNKNOWN)
    run.ask("k-0", Answer.COMMITTED, run.id_of["k-0"])
    run.ask("refused-at-first", Answer.REJECTED, code="E_OVERLOADED")
    # The first request may have begun the transaction.
    run.ask("k-1", Answer.REJECTED, code="E_OVERLOADED")
    run.ask("k-2", Answer.REJECTED, code="E_KEY_CONFLICT")
    report = run.check()
    assert report.findings == {}
    assert report.counts["unknown_committed"] == 4
    assert report.counts["unknown_aborted"] == 2
    assert report.counts["unknown_absent"] == 1
    assert report.counts["duplicates"] == 3


def test_a_transaction_that_ends_late_violates_liveness(run):
    run.history.notes.append(Note(0, run.log.stored[0].at_ms - 1, what="healed"))
    took_ms = run.check().counts["longest_to_end_ms"]
    assert run.check(settle_ms=took_ms).findings == {}
    assert broken(run.check(settle_ms=took_ms - 1)) == {Invariant.LIVE}
    # Only the last "healed" note counts.
    run.history.notes.append(Note(0, run.log.stored[-1].at_ms, what="healed"))
    assert run.check(settle_ms=0).findings == {}


def losing_one_reply(run) -> dict[str, FaultSettings]:
    """Return simulated failures that lose the reply to k-0's commit, and no reply of k-1."""
    messages = [
        (run.id_of[key], "authorize", kind)
        for key in ("k-0", "k-1")
        for kind in (Kind.COMMIT, Kind.PREPARE)
    ]
    seeded = (FaultSettings(seed=seed, lose_reply=0.2) for seed in range(1_000))
    return next(
        {"payment": settings}
        for settings in seeded
        if [count_lost(settings, *message) for message in messages] == [1, 0, 0, 0]
    )


@pytest.mark.parametrize(
    ("key", "took_ms", "is_late"),
    [("k-0", 15_000, False), ("k-0", 15_001, True), ("k-1", 10_000, False), ("k-1", 10_001, True)],
)
def test_a_lost_reply_gives_only_its_transaction_one_more_timeout(run, key, took_ms, is_late):
    healed_ms = run.log.stored[-1].at_ms
    index = run.log.of(Ended, run.id_of[key])
    run.history.notes.append(Note(0, healed_ms, what="healed"))
    run.log.stored[index] = msgspec.structs.replace(
        run.log.stored[index], at_ms=healed_ms + took_ms
    )
    report = run.check(settle_ms=10_000, simulated=losing_one_reply(run))
    assert (Invariant.LIVE in report.findings) == is_late
    assert report.counts["lost_replies_ms"] == (5_000 if key == "k-0" else 0)


def test_a_serializable_service_loses_both_replies_to_a_commit(run):
    found = read_log(run.stores, CheckReport(), lambda *_: None)
    delays = delays_ms(found.by_id, run.stores.ledgers, losing_one_reply(run), {"payment"})
    assert delays[run.id_of["k-0"]] == 10_000


def test_a_transaction_that_never_ends_violates_liveness(run):
    run.log.drop(Ended, run.id_of["k-0"])
    assert broken(run.check(settle_ms=1_000_000)) == {Invariant.LIVE}
    # No liveness limit was requested, so there is no finding.
    assert run.check().findings == {}
    assert run.check().counts["open"] == 1


def test_open_transactions_are_not_reported_as_violations(tmp_path):
    shop = Shop(tmp_path / "data")
    shop.submit(
        "books",
        "open_books",
        {
            "stock": [{"sku": "85123A", "quantity": 10}],
            "accounts": [{"account": "c-1", "amount_minor": 100_000}],
        },
    )
    shop.submit("k-1", "place_order", order(1))
    # This order stays open, so its holds may never be released.
    assert shop.submit("k-2", "place_order", order(2), until="shipping") is None
    history = History([operation_of(shop, "k-1", 300), operation_of(shop, "k-2", 300)])
    shop.close()
    report = check(history, shop.path, app)
    assert report.findings == {}
    assert report.counts["open"] == 1
    assert report.counts["unknown_open"] == 1
    assert report.left_out == ["audit: the holds and outcomes of 1 open transaction"]


def test_transactions_that_advanced_while_the_stores_were_opened_are_skipped(run):
    """Inventory is read before the last commit of k-2, the log after its transaction ended."""
    row = run.ledger("inventory").replace(
        lambda row: row.transaction == run.id_of["k-2"], state="PREPARED", finished_ms=0
    )
    run.values("inventory")["order/o-2"] = "RESERVED"
    run.add_units(on_hand=2, reserved=2, sold=-2)
    assert row.state == "COMMITTED"
    assert Invariant.NO_ORPHAN in {invariant.value for invariant in run.check().findings}
    settled = run.log.stored[run.log.of(Ended, run.id_of["k-2"])].sequence - 1
    run.stores = dataclasses.replace(run.stores, settled_sequence=settled)
    assert run.check().findings == {}


def test_a_killed_process_may_have_sent_unrecorded_requests(run):
    run.lie("k-3", Answer.REJECTED)
    run.history.killed.append("driver")
    report = run.check()
    assert report.findings == {}
    assert "driver" in report.left_out[0]


def test_purged_rows_are_not_a_violation(run):
    for name in ("inventory", "payment", "shipping", "notification"):
        ledger = run.ledger(name)
        ledger.let_go = True
        ledger.all_rows = [row for row in ledger.all_rows if row.transaction > run.id_of["k-1"]]
    del run.log.stored[:4]
    run.log.watermark_ms = int(run.id_of["k-1"][:12], 16) + 1
    run.history.operations = [
        one for one in run.history.operations if run.id_of[one.key] > run.id_of["k-1"]
    ]
    report = run.check()
    assert report.findings == {}
    assert len(report.left_out) > 3


def test_audit_violations_also_fail_the_check():
    audited = AuditReport()
    for _ in range(12):
        audited.add(Violation(Check.ATOMICITY, "t", "torn"))
    audited.add(Violation(Check.ORPHAN_HOLD, "t", "held"))
    report = CheckReport()
    add_audit(audited, report)
    assert {invariant.value: found.count for invariant, found in report.findings.items()} == {
        Invariant.ATOMIC: 12,
        Invariant.NO_ORPHAN: 1,
    }
    assert str(report.worst) == "A t: audit, atomicity: torn"


def test_an_app_other_than_the_shop_is_checked_without_shop_totals(run):
    del run.stores.ledgers["notification"]
    report = run.check()
    assert "stock and money: the app is not the shop" in report.left_out
    assert report.findings == {}
