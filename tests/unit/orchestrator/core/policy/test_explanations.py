"""A timeout says what its step was waiting for."""

from datetime import timedelta

import pytest

from raytx.wire.messages import A_CONNECTION, A_ROW, A_WORKER, LockWait, Status
from unit.orchestrator.core.flows.flow_bench import FlowBench, add

HOLDER = "0" * 32


@pytest.mark.parametrize(
    ("lock", "words"),
    [
        (LockWait("seat", HOLDER), f"key 'seat' is locked by transaction {HOLDER}"),
        (LockWait(None, HOLDER), f"its vote rests on transaction {HOLDER}"),
        (LockWait(A_CONNECTION, HOLDER), "all of the service's connections are in use"),
        (LockWait(A_WORKER, HOLDER), "the web app has no free worker"),
        (LockWait(A_ROW, HOLDER), f"a row or table is locked by transaction {HOLDER}"),
        (LockWait(A_ROW, "psql"), "a row or table is locked by psql"),
    ],
)
def test_a_timeout_names_the_lock_and_its_holder(lock, words):
    async def function(tx, _):
        await add(tx, timeout=timedelta(milliseconds=500))

    bench = FlowBench(function)
    bench.silent = {"add"}
    caller = bench.submit()
    bench.reply(bench.sent[-1], Status.WORKING, ticket=1, lock=lock)
    bench.silent = set()
    bench.tick(600)
    assert bench.said(caller) == ("ABORTED", "E_TIMEOUT")
    assert f"while step 'add' waited for wallet: {words}" in bench.answers[caller].message
