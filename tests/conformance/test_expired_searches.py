"""Neither expired transactions nor the sleepers beside them cost a search anything."""

from __future__ import annotations

from contextlib import closing

import pytest
from msgspec.structs import replace

from conformance.counted_logs import new_place
from conformance.flow_log import FlowLog, flow_begun, wait
from needs import on_postgres
from raytx.admin.health.abort_jumps import abort_jumps
from raytx.console.failures import recent_failures
from raytx.orchestrator.transaction_log.reader import LogReader, TransactionQuery
from raytx.storage.place import DeployedRelease
from raytx.wire.records import Ended
from unit.orchestrator.transaction_log.log_bench import ABORT, COMMIT, DAY, NOW, begun, decided

SLEEPERS = 100
LATER = NOW + 3 * DAY
FRUITLESS = [
    TransactionQuery(code="E_TIMEOUT"),
    TransactionQuery(service="stock"),
    TransactionQuery(flow="refund"),
    TransactionQuery(state="aborted"),
    TransactionQuery(state="committed", flow="order"),
    TransactionQuery(state="committing", flow="order"),
    TransactionQuery(flow="order", sleeping=False),
]


@pytest.fixture(params=["sqlite", on_postgres("postgres")])
def place(request):
    """Each sleeper shares its time bucket with a commit and an abort, which have expired."""
    data = request.getfixturevalue("tmp_path" if request.param == "sqlite" else "postgres_url")
    made = new_place(data)
    log = FlowLog(made.open_log)
    records = []
    for number in range(SLEEPERS):
        sleeper, commit, abort = (log.id(NOW + number * 1_000) for _ in range(3))
        records += [flow_begun(sleeper), wait(sleeper)]
        records += [begun(commit, commit), decided(commit, COMMIT), Ended(commit, NOW)]
        records.append(replace(begun(abort, abort), flow="refund"))
        records.append(replace(decided(abort, ABORT), code="E_TIMEOUT", service="stock"))
        records.append(Ended(abort, NOW))
    log.append(*records)
    log.purge(LATER)
    log.store.close()
    return made


def test_the_time_index_forgets_expired_transactions(place) -> None:
    with closing(place.read_log()) as snapshot:
        terms = snapshot.rows("SELECT facet, count(*) FROM facets GROUP BY facet")
    assert terms == [("saga order", SLEEPERS)]


def test_searches_status_and_the_console_send_no_statements_for_each_sleeper(
    place, monkeypatch
) -> None:
    def statements_of(read) -> int:
        sent.clear()
        assert list(read()) == []
        return len(sent)

    sent = []
    releases = [DeployedRelease("a", "", NOW), DeployedRelease("b", "", LATER)]
    with closing(place.read_log()) as snapshot:
        rows = snapshot.rows
        monkeypatch.setattr(snapshot, "rows", lambda *query: sent.append(query) or rows(*query))
        log = LogReader(snapshot)
        for query in FRUITLESS:
            assert statements_of(lambda: log.find(query)) <= 8, query  # noqa: B023 - called at once
        assert statements_of(lambda: recent_failures(log).groups) <= 12
        assert statements_of(lambda: abort_jumps(log, releases, LATER)) <= 30
        assert len(log.find(TransactionQuery(flow="order", limit=1_000))) == SLEEPERS
