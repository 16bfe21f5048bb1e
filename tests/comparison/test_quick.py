"""The present source treats orders no worse than the recorded releases, beyond accepted.toml."""

import pytest

from tests.comparison.releases import COMMITS, read_recording, recording_of
from tests.comparison.rows import QUICK, verdict_of

# These take the most time, and each has a cheaper relative.
VARIANTS = (
    "20 mixes",
    "opposed, 2 shards, 2 services",
    "random, started, 2 shards",
    "subflow: outage, started",
    "subflow: outage, woken",
)
ROWS = [pytest.param(row, marks=pytest.mark.variant) if row in VARIANTS else row for row in QUICK]


@pytest.fixture(scope="module")
def releases():
    return {release: read_recording(recording_of(release)) for release in COMMITS}


@pytest.mark.parametrize("row", ROWS)
def test_no_release_treats_these_orders_better(row, releases):
    problems = verdict_of(row, releases).problems
    assert not problems, f"{problems}; see `python -m tests.comparison.run '{row}'`"
