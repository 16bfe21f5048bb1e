"""Labels are indexed with the Begun record, searched page by page and purged, on both engines."""

from __future__ import annotations

import random
from contextlib import closing

import pytest
from msgspec.structs import replace

from conformance.flow_log import FlowLog, flow_begun, wait
from needs import on_postgres
from raytx import DefiniteError, TransactionQuery
from raytx.wire.records import Ended
from unit.orchestrator.transaction_log.log_bench import ABORT, COMMIT, DAY, NOW, decided

AWKWARD = ("ann", "Ann", "' OR 1=1 --", "?%s", "", "🛒")


@pytest.fixture(params=["sqlite", on_postgres("postgres")])
def log(request, engine):
    one = engine(request.param)
    found = FlowLog(lambda _: one.open_log())
    found.engine = one
    yield found
    found.store.close()


def labelled(log, at_ms: int = NOW, saga: str = "order", **labels: str):
    return replace(flow_begun(log.id(at_ms)), flow=saga, labels=tuple(sorted(labels.items())))


def pages(reader, query: TransactionQuery) -> list[str]:
    found: list[str] = []
    while page := reader.find(replace(query, after=found[-1] if found else None)):
        found += [one.transaction for one in page]
    return found


def test_pages_of_labelled_transactions_equal_a_filter_over_all(log) -> None:
    rng = random.Random(1)
    records = []
    facts = {}
    for number in range(700):
        labels = {"show": "hamlet", "customer": rng.choices(AWKWARD, [1, 30, 1, 1, 1, 1])[0]}
        saga = rng.choices(["order", "refund"], [50, 1])[0]
        state = rng.choices(["committed", "aborted", "asleep", "awake"], [50, 1, 1, 1])[0]
        begun = labelled(log, NOW + 100 * number, saga, **(labels if number % 7 else {}))
        txn = begun.transaction
        facts[txn] = dict(begun.labels), saga, state
        records.append(begun)
        if state == "asleep":
            records.append(wait(txn))
        if state in ("committed", "aborted"):
            how = (COMMIT,) if state == "committed" else (ABORT, "NO")
            records += [decided(txn, *how), Ended(txn, NOW)]
    log.append(*records)
    filters = [
        ({}, lambda saga, state: True),
        ({"flow": "refund"}, lambda saga, state: saga == "refund"),
        ({"state": "open"}, lambda saga, state: state in ("asleep", "awake")),
        ({"sleeping": True}, lambda saga, state: state == "asleep"),
        ({"code": "NO"}, lambda saga, state: state == "aborted"),
        ({"business_key": "order-1"}, lambda saga, state: True),
    ]
    wanted = [{"customer": one} for one in AWKWARD] + [{"show": "hamlet"}, {"show": "lear"}]
    wanted += [{"show": "hamlet", "customer": one} for one in AWKWARD[:2]]
    with closing(log.engine.read_log()) as reader:
        for labels in wanted:
            for more, matches in filters:
                assert pages(reader, TransactionQuery(labels=labels, limit=130, **more)) == [
                    txn
                    for txn, (own, *rest) in reversed(facts.items())
                    if labels.items() <= own.items() and matches(*rest)
                ], (labels, more)
        newest = reader.find(TransactionQuery(limit=9))
        assert [one.labels for one in newest] == [facts[one.transaction][0] for one in newest]
        assert reader.lookup(txn, TransactionQuery(labels={"show": "lear"})) is None
        assert reader.label_names() == ["customer", "show"]
        assert reader.verify() == []


def test_a_rare_filter_is_found_without_reading_all_of_a_common_label(log) -> None:
    rare = labelled(log, NOW, "refund", a="common", b="rare")
    records = [labelled(log, NOW + 300 + number, a="common") for number in range(2_000)]
    log.append(rare, *records)
    log.append(
        *(
            r
            for one in records
            for r in (decided(one.transaction, COMMIT), Ended(one.transaction, NOW))
        )
    )
    for more in ({"labels": {"a": "common", "b": "rare"}}, {"flow": "refund"}, {"state": "open"}):
        with closing(log.engine.read_log()) as reader:
            statements = []
            rows = reader._sql.rows
            reader._sql.rows = lambda *given, s=statements, r=rows: s.append(given) or r(*given)
            found = reader.find(TransactionQuery(**{"labels": {"a": "common"}} | more))
        assert [one.transaction for one in found] == [rare.transaction]
        assert len(statements) < 20


def test_labels_are_purged_with_their_transaction_and_a_sleeper_keeps_its_own(log) -> None:
    ended = labelled(log, customer="ann")
    asleep = labelled(log, customer="ann")
    txn = ended.transaction
    log.append(ended, asleep, wait(asleep.transaction), decided(txn, COMMIT), Ended(txn, NOW))
    log.purge(NOW + 5 * DAY)
    with closing(log.engine.read_log()) as reader:
        assert reader._sql.rows("SELECT txn FROM raytx_labels") == [(asleep.transaction,)]
        assert reader.verify() == []


@pytest.mark.parametrize(
    "damage",
    [
        "DELETE FROM raytx_labels",
        "UPDATE raytx_labels SET label = 'bob'",
        "INSERT INTO raytx_labels VALUES ('other', 'customer', 'ann')",
    ],
)
def test_verification_reports_an_index_that_disagrees_with_the_records(engine, damage) -> None:
    sqlite = engine("sqlite")
    log = FlowLog(lambda _: sqlite.open_log())
    log.append(labelled(log, customer="ann"))
    log.store.tables.sql.rows(damage)
    log.store.close()
    with closing(sqlite.read_log()) as reader:
        assert "labels" in reader.verify()[0]


@pytest.mark.parametrize("labels", ["ann", {"customer": None}, {"a b": "c"}, {"a": "b" * 257}])
def test_a_search_for_an_impossible_label_is_refused(engine, labels) -> None:
    with (
        closing(engine("sqlite").read_log()) as reader,
        pytest.raises(DefiniteError, match="E_INVALID_INPUT: labels: "),
    ):
        reader.find(TransactionQuery(labels=labels))
