"""The syntax of `--at`, and the timelines that are refused."""

import pytest

from raytx.errors import DefiniteError
from raytx.loadgen.timeline.schedule import ScheduledFault, check_timeline, parse_timeline
from raytx.wire.timed_faults import FaultKind


def test_faults_are_read_in_any_unit_and_sorted():
    texts = ["1m:kill=log", "500ms..2:partition-replies=shard-0", "10s..20.5s:shipping.hang=0.3"]
    assert parse_timeline(texts) == (
        ScheduledFault(0.5, 2, FaultKind.LOST_REPLIES, "shard-0"),
        ScheduledFault(10, 20.5, FaultKind.SIMULATED, "shipping", {"hang": 0.3}),
        ScheduledFault(60, 60, FaultKind.KILL, "log"),
    )


@pytest.mark.parametrize(
    "text",
    ["30s:kill=log", "1s..2.5s:freeze=log", "0s..2s:partition=payment", "1s..2s:payment.hang=1"],
)
def test_a_fault_is_printed_as_it_is_typed(text):
    assert list(map(str, parse_timeline([text]))) == [text]


def test_the_failures_of_one_service_and_period_are_one_fault():
    (fault,) = parse_timeline(["1..2:payment.tail_ms=900", "1..2:payment.tail_probability=0.1"])
    assert fault.values == {"tail_ms": 900, "tail_probability": 0.1}
    check_timeline([fault], 2, {})


@pytest.mark.parametrize(
    ("texts", "problem"),
    [
        ([""], "write a fault as in"),
        (["kill=log"], "write a fault as in"),
        (["5s:kill="], "write a fault as in"),
        (["soon:kill=log"], "is not a time"),
        (["-1s:kill=log"], "is not a time"),
        (["nan:kill=log"], "is not a time"),
        (["1s..:freeze=log"], "is not a time"),
        (["25h:kill=log"], "is more than"),
        (["1s..2s:kill=log"], "a kill has no end: write 1s:kill=log"),
        (["5s:partition=log"], "as in 5s..15s:partition=log"),
        (["5s..4s:freeze=log"], "an end that is after its beginning"),
        (["1s..2s:explode=log"], "must be kill, freeze, partition"),
        (["1s..2s:payment.declin=1"], "no failure 'declin'"),
        (["1s..2s:payment.decline=2"], "less than or equal to 1"),
        (["1s..2s:payment.decline=0.1,0.2"], "not a single number"),
        (["1s..2s:payment.decline=0"], "would never strike"),
        (["1s..2s:payment.tail_ms=50"], "both tail_ms and tail_probability"),
        (["1s:kill=log", "1s:kill=log"], "overlaps with"),
        (["1..3:payment.hang=0.1", "2..4:payment.hang=0.2"], "overlaps with"),
        (["10s:kill=log"], "placed for only 10 s"),
        (["5s..11s:freeze=log"], "placed for only 10 s"),
    ],
)
def test_a_fault_that_cannot_work_is_refused(texts, problem):
    with pytest.raises(DefiniteError, match="--at") as caught:
        check_timeline(parse_timeline(texts), 10, {})
    assert problem in caught.value.message


def test_half_of_a_tail_may_come_from_the_faults_of_the_whole_run():
    timeline = parse_timeline(["1..2:payment.tail_ms=50"])
    check_timeline(timeline, None, {"payment": {"tail_probability": 0.5}})
    with pytest.raises(DefiniteError, match="both tail_ms"):
        check_timeline(timeline, None, {"shipping": {"tail_probability": 0.5}})
