"""SmallBank behaves the same on both systems, and its checks detect lost money."""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack, closing

import psycopg
import pytest

from benchmarks import comparisons
from benchmarks.run_plan import Measured, Plan, System
from benchmarks.smallbank import on_postgres
from benchmarks.smallbank.app import NOT_COVERED, app
from benchmarks.smallbank.on_raytx import openings, work_of
from benchmarks.smallbank.workload import MIX, OPENING_MINOR, BankRequest, calls_of, check_run
from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.loadgen.clients.measurements import Tally
from raytx.loadgen.workloads.workload import Answer
from raytx.orchestrator.errors import DefiniteError
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.wire.messages import OutcomeStatus
from unit.actors.shop.shop_in_process import Shop

# Each call, and whether it commits. The first call empties the accounts of customer 0.
CALLS = [
    (BankRequest("amalgamate", 0, 1, 0), True),
    (BankRequest("balance", 0, 1, 0), True),
    (BankRequest("send_payment", 0, 1, 500), False),
    (BankRequest("transact_savings", 0, 1, 2_020), False),
    (BankRequest("write_check", 0, 1, 500), True),
    (BankRequest("deposit_checking", 0, 1, 130), True),
    (BankRequest("send_payment", 1, 0, 500), True),
    (BankRequest("transact_savings", 1, 0, 2_020), True),
    (BankRequest("write_check", 1, 0, 500), True),
]
BALANCES = {
    "savings": [0, OPENING_MINOR - 2_020],
    "checking": [-600 + 130 + 500, 3 * OPENING_MINOR - 1_000],
}


def test_the_smallbank_transactions_work_on_raytx(tmp_path) -> None:
    with closing(Shop(tmp_path, app)) as bank:
        for work in openings(2):
            bank.submit(work.key, work.saga, work.input)
        for number, (call, commits) in enumerate(CALLS):
            work = work_of(number, call)
            outcome = bank.submit(work.key, work.saga, work.input)
            assert outcome.code == ("" if commits else NOT_COVERED)
            assert (outcome.status is OutcomeStatus.COMMITTED) is commits
    for name, balances in BALANCES.items():
        snapshot = place_at(tmp_path).read_service(name)
        with closing(StoreReader(snapshot, app.by_service[name].audit)) as store:
            assert dict(store.state().items()) == dict(zip("01", balances, strict=True))
            assert store.audit().totals == {
                f"{name}_minor": sum(balances),
                f"{name}_penalties": name == "checking",
            }


@pytest.mark.parametrize("system", [System.POSTGRES, System.POSTGRES_FUNCTIONS])
def test_the_smallbank_transactions_work_on_postgresql(system: System, postgres) -> None:
    database = system.value.replace("-", "_") + "_smallbank"
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {database}")
    url = psycopg.conninfo.make_conninfo(postgres.url, dbname=database)
    on_postgres.create_tables(url, 2)
    with closing(on_postgres.Teller(url, system)) as teller:
        results = [teller.run(call) for call, _ in CALLS]
    assert [result != on_postgres.ABORTED for result in results] == [ok for _, ok in CALLS]
    assert results.count(on_postgres.OVERDRAWN) == 1
    with psycopg.connect(url) as connection:
        for name, balances in BALANCES.items():
            rows = connection.execute(f"SELECT balance FROM {name} ORDER BY id").fetchall()
            assert [balance for (balance,) in rows] == balances


@pytest.mark.parametrize(("zipf", "top_share"), [(0.0, 0.012), (0.99, 0.189)])
def test_the_workload_has_the_specified_mix_and_skew(zipf: float, top_share: float) -> None:
    plan = Plan(orders=10_000, customers=100, zipf=zipf)
    calls = calls_of(plan)
    assert calls == calls_of(plan)
    assert all(call.customer != call.other for call in calls)
    kinds = Counter(call.kind for call in calls)
    assert {kind: count / 100 for kind, count in kinds.items()} == pytest.approx(MIX, abs=1.5)
    ((_, most),) = Counter(call.customer for call in calls).most_common(1)
    assert most / len(calls) == pytest.approx(top_share, rel=0.1)


@pytest.mark.parametrize(
    ("missing_minor", "code", "note"),
    [(0, NOT_COVERED, ""), (1, NOT_COVERED, "the accounts hold"), (0, "E_TIMEOUT", "E_TIMEOUT")],
)
def test_lost_money_and_other_aborts_make_a_run_invalid(
    missing_minor: int, code: str, note: str
) -> None:
    warm_up, tally = Tally(frozenset(MIX)), Tally(frozenset(MIX))
    warm_up.by_saga["deposit_checking"].add(Answer.COMMITTED, "")
    tally.by_saga["write_check"].add(Answer.COMMITTED, "")
    tally.by_saga["transact_savings"].add(Answer.ABORTED, code)
    measured = Measured(ok=True, orders=2, committed=1, wall_s=0.5)
    held_minor = 4 * OPENING_MINOR + 130 - 600 - missing_minor
    plan = Plan(orders=2, customers=2)
    check_run(measured, plan, warm_up, tally, held_minor=held_minor, penalties=1)
    assert (measured.ok, measured.value("commits_per_s")) == (not note, 2)
    assert note in "".join(measured.notes)


def test_each_system_runs_at_its_best_concurrency(monkeypatch) -> None:
    best, tried = {System.RAYTX: 1_024, System.POSTGRES: 4}, []

    def run(plan: Plan) -> Measured:
        tried.append(plan.concurrency)
        rate = min(plan.concurrency / best[plan.system], best[plan.system] / plan.concurrency)
        return Measured(ok=True, orders=1, committed=1, wall_s=1, figures={"commits_per_s": rate})

    monkeypatch.setattr(comparisons, "execute", run)

    def sides(only: System) -> dict[str, int]:
        asked = comparisons.BenchmarkOptions(name="smallbank", only=[only])
        found = comparisons.smallbank(asked, ExitStack()).sides
        return {name: plan.concurrency for name, plan in found.items()}

    assert sides(System.POSTGRES) == {"raytx": 1_024, "postgres": 4}
    assert tried == [64, 256, 1_024, 2, 4, 8]
    with pytest.raises(DefiniteError, match="does not run on plain-ray; it supports postgres, "):
        sides(System.PLAIN_RAY)
