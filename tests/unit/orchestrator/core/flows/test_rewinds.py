"""A rewind has only the effects that the core may have, such as the log events of the manual."""

from raytx.orchestrator.wire.messages import Kind
from unit.orchestrator.core.chain_bench import ChainBench


def test_opposed_flows_both_commit_after_one_rewind():
    bench = ChainBench()
    bench.core.held_keys.is_watched = True
    bench.holds = lambda command: command.step == "s1"
    bench.submit(
        older=["left: put a 1", "provider: pay", "left: put b 1"],
        younger=["left: put b 2", "provider: pay", "left: put a 2"],
    )
    bench.release()
    bench.wait(2_000)
    finished = [one.kind for service, one in bench.sent if service == "provider" and one.kind]
    assert sorted(finished) == [Kind.COMMIT, Kind.COMMIT, Kind.ROLLBACK]
