"""The plans of `--chaos`."""

from itertools import pairwise

import pytest

from raytx.errors import DefiniteError
from raytx.loadgen.timeline.random_timeline import RandomTimeline
from raytx.wire.timed_faults import FaultKind

ACTORS = ["log", "payment", "shard-0"]


@pytest.mark.parametrize(
    ("text", "parsed"),
    [
        ("usual", RandomTimeline()),
        ("seed=7", RandomTimeline(seed=7)),
        ("seed=7,seconds=30,faults=kill+stop", RandomTimeline(7, 30.0)),
        ("faults=partition", RandomTimeline(faults=(FaultKind.PARTITION,))),
    ],
)
def test_a_plan_has_the_faults_that_it_names(text, parsed):
    assert RandomTimeline.parse(text) == parsed
    faults = parsed.draw(ACTORS, None)
    assert {fault.kind for fault in faults} == set(parsed.faults)
    assert {fault.actor for fault in faults} == set(ACTORS)


@pytest.mark.parametrize(
    "text", ["", "seed", "seed=x", "minutes=3", "faults=gcs", "faults=all", "seed=1,seed=2"]
)
def test_a_plan_that_cannot_be_read_is_refused(text):
    with pytest.raises(DefiniteError, match="--chaos"):
        RandomTimeline.parse(text)


@pytest.mark.parametrize("load_s", [2, 10, 100])
def test_every_seed_has_its_own_faults_within_the_load(load_s):
    drawn = [RandomTimeline(seed).draw(ACTORS, load_s) for seed in range(50)]
    assert drawn[7] == RandomTimeline(7).draw(ACTORS, load_s) != drawn[8]
    for faults in drawn:
        assert faults[-1].end_s <= min(load_s, 60)
        assert all(first.end_s < second.begin_s for first, second in pairwise(faults))
