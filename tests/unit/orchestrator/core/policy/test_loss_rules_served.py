"""A retry after a restore commits only with all the steps that providers have served."""

import pytest

from raytx.wire.messages import ActKind
from unit.orchestrator.core.flows.flow_bench import FlowBench, take
from unit.orchestrator.core.lost_commits import lose_commits


@pytest.mark.parametrize(("served", "commits"), [("pay", True), ("pay_later", False)])
def test_a_commit_needs_every_served_step(served, commits):
    async def function(tx, _):
        await take(tx, name="pay")

    bench = FlowBench(function, external={("stock", "take")})
    bench.silent = {"pay"}
    bench.submit()
    lose_commits(bench).silent = set()
    bench.act(ActKind.RETRY, served=(served,))
    assert (bench.stored().decided is not None) == commits
    assert bench.marks() == ([] if commits else [("", "E_FAILOVER")])
