"""Spares a test the time for which an operator must wait after a restore."""

import time

import pytest

from raytx.retry import CALL_MS_MAX


def skip_lost_calls(patch: pytest.MonkeyPatch) -> None:
    """Set this process's clock past the lost run's calls. The restored deployment must be up."""
    earlier_ns = time.time_ns
    patch.setattr(time, "time_ns", lambda: earlier_ns() + (CALL_MS_MAX + 1_000) * 1_000_000)
