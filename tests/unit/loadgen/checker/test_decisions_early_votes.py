"""A locking step may vote before its transaction's Begun is stored, but not before the submit."""

import pytest

from raytx.loadgen.checker.decisions import DecisionCheck
from raytx.loadgen.checker.report import CheckReport
from raytx.loadgen.checker.stores import Logged, Transactions
from raytx.orchestrator.runtime.participant import LedgerRow
from raytx.orchestrator.wire.ids import make_id
from raytx.orchestrator.wire.records import Decision
from stored_data import theatre


@pytest.mark.parametrize(
    ("service", "voted_ms", "is_legal"),
    [("hall", 15, True), ("hall", 9, False), ("cards", 15, False)],
)
def test_a_vote_before_the_stored_begun(service, voted_ms, is_legal) -> None:
    found, report = Transactions(), CheckReport()
    txn = make_id(10, 0, 1, 1)
    found.by_id[txn] = Logged(txn, "k", "book", "", 20, Decision.COMMIT, 20, 40)
    row = LedgerRow(txn, "step", "book", "COMMITTED", {}, {}, "", "", 1, voted_ms, 30)
    DecisionCheck(found, 0, theatre.app, report, 0).row(service, row)
    assert report.ok is is_legal
