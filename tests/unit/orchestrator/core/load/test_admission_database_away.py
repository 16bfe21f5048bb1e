"""While the log waits for its database, a shard neither begins nor rejects transactions."""

from __future__ import annotations

from unit.orchestrator.core.coordinator_bench import CoreBench, answers


def test_during_an_outage_only_submits_of_open_transactions_are_accepted() -> None:
    bench = CoreBench()
    bench.submit(1, "open")
    bench.core.log_waits_for = "the database"
    effects = bench.submit(2, "new")
    assert answers(effects) == [(2, "RETRY", "E_UNAVAILABLE")]
    assert effects.records == []
    assert effects.lookups == []
    assert answers(bench.submit(3, "open")) == []
    bench.core.log_waits_for = ""
    assert bench.submit(2, "new").records
