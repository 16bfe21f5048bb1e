"""`raytx test` runs SQL steps on scratch databases, and finds what would fail in production."""

import sys
from types import ModuleType

import pytest

from databases.banks import SCHEMA, Bank, Cards, Points, Script, transfer
from raytx import App, DefiniteError, Flow
from raytx.orchestrator.storage.postgres.url import find_url
from raytx.testing.contract import flows
from raytx.testing.contract.report import Rule
from raytx.testing.run_all import CheckPlan, run_all

NEW_ID = "INSERT INTO entries DEFAULT VALUES RETURNING id"


@pytest.fixture
def check(server, tmp_path, monkeypatch):
    monkeypatch.setattr(flows, "HASH_SEEDS", ())
    for name in ("east", "west"):
        (tmp_path / f"{name}.sql").write_text(SCHEMA)

    def run(statement, *, sends_result=False, **options):
        async def order(tx, _):
            await transfer(tx, 1)
            result = await tx.step("east.run", [statement])
            await tx.step("cards.charge", result if sends_result else tx.transaction)

        async def earn(tx, script):
            await tx.step("points.earn", 1)
            tx.start("order", script, key=tx.transaction)

        def flow(function, services):
            name, example = function.__name__, lambda _: {"name": ""}
            return Flow(name=name, input=Script, run=function, services=services, example=example)

        services = [Bank("east", pytest.fail), Bank("west", pytest.fail), Cards(), Points()]
        monkeypatch.setitem(sys.modules, "banks_app", module := ModuleType("banks_app"))
        module.app = App(services, [flow(order, services), flow(earn, services[3:])])
        options = {"postgres": find_url(server.url), "schema": tmp_path, "seeds": 3, **options}
        return run_all(CheckPlan("banks_app:app", ignore_attributes=["calls"], **options))

    yield run
    assert server.sql("SELECT count(*) FROM pg_database WHERE datname ~ '^raytx_test'") == 0


def test_a_sound_flow_passes_and_the_other_flows_are_simulated(check):
    results = check(NEW_ID, parts=("contract", "simulator"))
    assert results.ok, [str(one) for one in results.contracts]
    assert (results.unsimulated, list(results.explored)) == (["order"], ["earn"])


@pytest.mark.parametrize(
    ("statement", "rule"), [("NOTIFY jobs", Rule.PREPARES), ("SELECT missing", Rule.ANSWERS)]
)
def test_a_mistake_is_found(check, statement, rule):
    results = check(statement, sends_result=True, parts=("contract",))
    assert rule in {found.rule for report in results.contracts for found in report.findings}


def test_the_error_names_what_is_missing(check, postgres):
    with pytest.raises(DefiniteError, match="add --schema FILE"):
        check(NEW_ID, schema=None)
    with pytest.raises(DefiniteError, match="max_prepared_transactions"):
        check(NEW_ID, postgres=find_url(postgres.url))
