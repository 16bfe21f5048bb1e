"""Tells the user about the minimum of work, which `raytx test` does however short its time is."""

from __future__ import annotations

from contextlib import AbstractContextManager
from enum import IntEnum
from math import ceil
from typing import Final

from raytx.patience import stretched
from raytx.testing.budget import labelled

# Typical durations on an idle machine. A flow in memory adds little to the first.
_START_S: Final = 5
_FLOW_ON_DATABASES_S: Final = 15


class Stage(IntEnum):
    CONTRACT = 1
    WITHOUT_FAULTS = 2
    FIRST_FAULTS = 3


def in_stage(stage: Stage) -> AbstractContextManager[None]:
    return labelled(f"minimum, stage {stage} of {len(Stage)}")


def overrun(seconds: float, flows_on_databases: int, processes: int) -> str:
    """Return a warning if the minimum will probably take longer than `seconds`, or else ""."""
    expected_s = stretched(_START_S + _FLOW_ON_DATABASES_S * flows_on_databases / processes)
    if not flows_on_databases or expected_s <= seconds:
        return ""
    warning = (
        "a pass needs a minimum of work on real databases, so this test may take up to about "
        f"{ceil(expected_s / 10) * 10} s instead of {seconds:g} s"
    )
    return f"{warning}: for a quicker test, name one flow" if flows_on_databases > 1 else warning
