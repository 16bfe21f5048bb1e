"""Every engine finds the flows that have begun behind a backlog, and reads that backlog once."""

import random

import pytest
from msgspec.structs import replace

from conformance.counted_logs import CountedPostgres, CountedSqlite, new_place
from conformance.flow_log import FlowLog, event, flow_begun, wait
from needs import on_postgres
from raytx.orchestrator.transaction_log import wake_order
from raytx.wire.log_messages import DueRequest
from raytx.wire.records import Woken
from unit.orchestrator.transaction_log.log_bench import NOW

LATER = NOW + 500


@pytest.fixture(params=["memory", "sqlite", on_postgres("postgres")])
def log(request, engine):
    found = FlowLog(lambda _: engine(request.param).open_log())
    yield found
    found.store.close()


def start(txn: str, at_ms: int = NOW):
    return replace(flow_begun(txn), start_ms=at_ms)


@pytest.mark.parametrize("remembered_max", [2, 1_000])
def test_random_histories_wake_in_order_of_urgency(log, monkeypatch, remembered_max) -> None:
    monkeypatch.setattr(wake_order, "PAGE_ROWS", 3)
    monkeypatch.setattr(wake_order, "REMEMBERED_MAX", remembered_max)
    rng = random.Random(1)
    ranks = {}
    for _ in range(60):
        for rank in rng.choices([0, 1, 2, 2], k=3):
            txn = log.id(NOW)
            at_ms = NOW + rng.randrange(20)
            submitted = [flow_begun(txn), wait(txn, 0, at_ms)]
            begun = [start(txn), Woken(txn, 0, NOW), wait(txn, 1, at_ms)]
            log.append(*(submitted, begun, [start(txn, at_ms)])[rank])
            ranks[txn] = rank
        txn = rng.choice(list(ranks))
        if ranks[txn] in (0, 1) and log.says(event(txn)) == ["STORED"]:
            ranks[txn] = -1
        limit = rng.randint(1, 3)
        starts = rng.randint(0, 2)
        due = log.store.due(DueRequest([7], LATER, limit, starts={start(txn).flow: starts}))
        best = sorted(ranks.values())[:limit]
        expected = [rank for rank in best if rank < 2] + [2] * min(best.count(2), starts)
        assert [ranks[one.transaction] for one in due] == expected
        for one in due[:2]:
            assert log.says(Woken(one.transaction, one.stage, LATER), now_ms=LATER) == ["STORED"]
            del ranks[one.transaction]


@pytest.mark.parametrize("name", ["sqlite", on_postgres("postgres")])
def test_a_backlog_is_read_once_and_in_portions(name, request, monkeypatch) -> None:
    monkeypatch.setattr(wake_order, "PAGES_MAX", 20)
    data = request.getfixturevalue("tmp_path" if name == "sqlite" else "postgres_url")
    counted = (CountedSqlite if name == "sqlite" else CountedPostgres)(new_place(data))
    flows = FlowLog(counted.open_log)
    flows.append(*(start(flows.id(NOW)) for _ in range(2_000)))
    customer = flows.flow()
    flows.append(wait(customer, 0, NOW + 1))
    found = []
    work = [counted.work(flows)]
    for _ in range(3):
        (first,) = flows.store.due(DueRequest([7], LATER, 1, starts={start(customer).flow: 1}))
        found.append(first.transaction == customer)
        work.append(counted.work(flows))
    flows.store.close()
    assert found == [False, True, True]
    assert 100 * (work[3] - work[2]) < work[2] - work[0]
