"""`raytx test` accepts a provider that only answers queries."""

import sys

from pydantic import RootModel

from raytx import App, Call, Flow, Service, Tx
from raytx.testing.run_all import CheckPlan, run_all


class Rates(Service):
    name = "rates"

    async def query_rate(self, call: Call, currency: str) -> int:
        return 1


rates = Rates()


@Flow.define(services=[rates], example=lambda _: "EUR")
async def quote(tx: Tx, currency: RootModel[str]) -> int:
    return await tx.step(rates.query_rate, currency.root)


app = App(flows=[quote])


def test_a_provider_without_operations_passes(monkeypatch):
    monkeypatch.setitem(sys.modules, "query_providers", sys.modules[__name__])
    assert run_all(CheckPlan("query_providers:app", seeds=1, seconds=1, workers=1)).ok
