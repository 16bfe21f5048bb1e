"""The present source treats orders no worse than the recording, beyond accepted.toml."""

import pytest

from tests.comparison.releases import read_recording
from tests.comparison.rows import QUICK, verdict_of


@pytest.fixture(scope="module")
def releases():
    return read_recording()


@pytest.mark.parametrize("row", QUICK)
def test_no_release_treats_these_orders_better(row, releases):
    problems = verdict_of(row, releases).problems
    assert not problems, f"{problems}; see `python -m tests.comparison.run '{row}'`"
