from types import SimpleNamespace

import pytest

from raytx.orchestrator.wire.ids import make_id
from raytx.orchestrator.wire.records import Decided, Decision
from raytx.testing.outside import Effect, Outside


@pytest.mark.parametrize("decision", [Decision.COMMIT, Decision.ABORT])
@pytest.mark.parametrize("is_captured", [False, True])
def test_a_payment_is_checked_even_after_its_ledger_row_has_expired(decision, is_captured):
    outside = Outside()
    txn = make_id(1, 0, 1, 1)
    outside.held[Effect("cards", txn, "charge")] = is_captured
    readers = {"cards": SimpleNamespace(rows=lambda _: [])}
    found = list(outside.left(readers, 1_000, {txn: Decided(txn, decision, 2)}))
    assert (found == []) is (is_captured and decision is Decision.COMMIT)
