"""A flow whose lost run may have paid gives up no call in order to end a deadlock."""

from raytx.wire.messages import Kind
from unit.orchestrator.core.chain_bench import ChainBench


def test_a_flow_in_doubt_does_not_rewind():
    bench = ChainBench()
    bench.holds = lambda command: command.step == "s0"
    bench.submit(
        older=["provider: pay", "left: put a 1", "provider: pay", "left: put b 1"],
        younger=["provider: pay", "left: put b 2", "provider: pay", "left: put a 2"],
    )
    bench.fail_over("provider")
    bench.holds = lambda command: command.step == "s2"
    bench.retry("older")
    bench.retry("younger")
    bench.core.held_keys.is_watched = True
    bench.release()
    bench.wait(2_000)
    assert Kind.ROLLBACK not in [one.kind for service, one in bench.sent if service == "provider"]
    (parking,) = bench.log.tables.contents.by_key("younger").parked
    assert parking.code == "E_FAILOVER"
    assert "a deadlock" in parking.message
