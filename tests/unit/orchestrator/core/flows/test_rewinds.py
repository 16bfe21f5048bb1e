"""A rewind has only the effects that the core may have, such as the log events of the manual."""

from raytx.orchestrator.core.flows.rewinds import plan_rewind
from raytx.wire.messages import Kind
from raytx.wire.records import AnsweredStep, FlowRecords, LoggedStep, Part, Staged, StepAnswer
from raytx.wire.step_names import JOIN, TURNS, WAIT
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


def test_a_rewind_that_repeats_the_earlier_calls_keeps_the_turn():
    """Its rollback would pass the turn on early, and could also remove the flow's new place."""
    held = LoggedStep("put", "left", "put")
    part = Part(execution=1, steps=[AnsweredStep(held, StepAnswer("put"))], unsettled=())
    stages = [
        Staged("t", 0, 0, [], [LoggedStep(JOIN, TURNS, JOIN)]),
        Staged("t", 1, 0, [], [LoggedStep(WAIT, TURNS, WAIT)]),
        Staged("t", 2, 0, [], [LoggedStep("pay", "provider", "pay")]),
        Staged("t", 3, 0, [], [], part=part, abandoned=["pay"]),
    ]
    assert plan_rewind(FlowRecords(stages)) == (2, [held])
