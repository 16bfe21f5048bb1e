"""The present source treats orders no worse than the recorded releases, beyond accepted.toml."""

import pytest

from tests.comparison.releases import COMMITS, read_recording, recording_of
from tests.comparison.rows import QUICK, verdict_of


@pytest.fixture(scope="module")
def releases():
    return {release: read_recording(recording_of(release)) for release in COMMITS}


@pytest.mark.parametrize("row", QUICK)
def test_no_release_treats_these_orders_better(row, releases):
    problems = verdict_of(row, releases).problems
    assert not problems, f"{problems}; see `python -m tests.comparison.run '{row}'`"
