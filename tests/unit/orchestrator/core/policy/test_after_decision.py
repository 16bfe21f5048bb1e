"""A step that is refused after the decision is parked, and the order stays committed."""

import pytest

from raytx.wire.messages import Kind, Status
from unit.orchestrator.core.flows.flow_bench import FlowBench, Number, stock, take


@pytest.mark.parametrize(("code", "is_retried"), [("NO_MAILBOX", True), ("E_KEY_ABORTED", False)])
def test_only_an_operator_retries_a_step_whose_key_is_aborted(code, is_retried):
    async def function(tx, _):
        await take(tx)
        tx.after_commit(stock.perform_mail, Number())

    bench = FlowBench(function)
    bench.silent = {"mail"}
    caller = bench.submit()
    bench.reply(bench.sent[-1], Status.NO, code=code)
    bench.tick(600_000)
    assert bench.said(caller) == ("COMMITTED", "")
    assert bench.marks() == [("mail", code)]
    assert (len(bench.steps(Kind.PERFORM)) > 1) == is_retried
