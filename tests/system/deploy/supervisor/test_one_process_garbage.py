"""A single provider makes all of `raytx up --in-process` keep Python's thresholds."""

from pathlib import Path

import pytest

from polling import WAIT_S
from raytx import connect
from raytx.runtime.actor import Process

APP = Path(__file__).with_name("thresholds_app.py")


@pytest.mark.parametrize("has_provider", [False, True])
def test_garbage_is_collected_rarely_only_without_a_provider(up, tmp_path, has_provider):
    up(tmp_path / "data", WITH_PROVIDER="1" if has_provider else "")
    with connect(tmp_path / "data", start=False, lazy=True) as client:
        threshold = client.submit("read", {}).outcome(WAIT_S).value
    assert (threshold < Process.new_objects_max) == has_provider
