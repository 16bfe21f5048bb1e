"""Lets a costly test run a small sample by day, and its long form at night.

Set `RAYTX_LONG_FORMS=1` for the long forms, as `.ci/nightly` does.
"""

import os

RUNS_LONG_FORMS = bool(os.environ.get("RAYTX_LONG_FORMS"))


def sample[T](short: T, *, long: T) -> T:
    """Choose between two sizes, or between two lists of a test's parameters."""
    return long if RUNS_LONG_FORMS else short
