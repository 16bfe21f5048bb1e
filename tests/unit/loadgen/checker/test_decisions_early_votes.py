"""Only a carried vote may precede its transaction's Begun record."""

from types import SimpleNamespace

import pytest

from raytx.definitions.service_kind import ServiceKind
from raytx.loadgen.checker.decisions import DecisionCheck
from raytx.loadgen.checker.report import CheckReport
from raytx.loadgen.checker.stores import FlowFacts, Logged, Transactions
from raytx.wire.ids import make_id
from raytx.wire.records import Decision

TXN = make_id(100, 1, 1, 1)


@pytest.mark.parametrize(
    ("services", "stages", "earliest_ms"),
    [(["stock"], None, 100), (["stock", "card"], None, 150), ([], 0, 100), ([], 1, 150)],
    ids=["locking saga", "mixed saga", "flow of one part", "flow with a stage"],
)
@pytest.mark.parametrize("early_ms", [0, 1])
def test_a_stored_vote_must_follow_begun(services, stages, earliest_ms, early_ms) -> None:
    prepares = [SimpleNamespace(service=one) for one in services]
    app = SimpleNamespace(
        services=[SimpleNamespace(name="stock", raytx_kind=ServiceKind.SERIALIZABLE)],
        flows=[SimpleNamespace(name="order", steps=[], prepares=prepares)],
    )
    found = Transactions()
    report = CheckReport()
    flow = None if stages is None else FlowFacts(stages, commits={"take"})
    found.by_id[TXN] = Logged(
        TXN,
        "key",
        "order",
        "key",
        begun_ms=150,
        decision=Decision.COMMIT,
        decided_ms=200,
        flow=flow,
    )
    times = {"prepared_ms": earliest_ms - early_ms, "finished_ms": 200}
    row = SimpleNamespace(transaction=TXN, step="take", state="COMMITTED", **times)
    DecisionCheck(found, 0, app, report, 0).row("stock", row)
    problems = [one.first.text.partition(": ")[2] for one in report.findings.values()]
    assert problems == ["it was written 1 ms before its transaction began"] * early_ms
