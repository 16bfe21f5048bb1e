"""The order in which a timeline lists a flow's steps."""

from raytx.admin.timeline.steps import StepView, _in_flow_order
from raytx.wire.records import FlowRecords


def test_a_locking_step_follows_a_stage_that_voted_in_the_same_millisecond() -> None:
    staged = StepView("draft", "mail", "draft", prepared_ms=102, stage=0, started_ms=101)
    locking = StepView("book", "rooms", "book", prepared_ms=102)
    for steps in ([staged, locking], [locking, staged]):
        assert [one.step for one in _in_flow_order(steps, FlowRecords(), 100)] == ["draft", "book"]
