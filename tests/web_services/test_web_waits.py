"""A flow may wait after a web service has refused it, but cannot await a query there."""

from contextlib import suppress
from datetime import timedelta

from raytx import StepError


def test_a_flow_may_wait_after_a_refusal(rig):
    async def order(tx):
        with suppress(StepError):
            await tx.step("east.add", (0, -500))
        await tx.sleep(timedelta(milliseconds=1))
        return await tx.step("east.add", (0, -1))

    assert rig.run(order).value == 99
    assert rig.balances() == [99, 100]
    assert rig.prepared() == [0, 0]


def test_a_query_is_refused_with_the_alternative(rig, monkeypatch):
    def query_balance(self, web, account: int) -> int: ...

    async def order(tx):
        await tx.step(rig.east.query_balance, 0)

    monkeypatch.setattr(type(rig.east), "query_balance", query_balance, raising=False)
    assert "which has no queries: read in a transact_ handler" in rig.run(order).message
