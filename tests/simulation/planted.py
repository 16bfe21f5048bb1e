"""Searches small generated schedules for the finding that a planted bug must cause."""

from contextlib import AbstractContextManager, nullcontext
from unittest.mock import patch

from raytx.orchestrator.core.flows.driver import FlowDriver
from raytx.testing import Options
from simulation.generated import BLOCK, simulator
from simulation.seed_search import Schedules, find_bug

_SMALL = {"transactions": 4, "mix": 0.7, "delay_ms": 10, "phase_ms": 500, "ticks": False}


def small_schedules(**options: object) -> Schedules:
    # The app's opening must run before a bug is planted.
    healthy = simulator()
    return lambda seed: healthy.run(seed, Options(first_example=BLOCK * seed, **_SMALL | options))


def assert_found(bug: AbstractContextManager, text: str, **options: object) -> None:
    """Require a schedule that reports the text with the bug, and passes without the bug."""
    find_bug(bug, small_schedules(**options), text)


def instead(owner: type, name: str, wrong=lambda *_, **__: None):
    """Replace a method with a function that gets the real, bound method as its first argument."""
    real = getattr(owner, name)
    return patch.object(owner, name, lambda self, *a, **k: wrong(real.__get__(self), *a, **k))


def sql_before_begun():
    """Plant the bug that a flow sends its SQL steps before its Begun is durable."""

    def obey(real, txn, following):
        is_early = txn.is_early
        txn.is_early = False
        real(txn, following)
        txn.is_early = is_early

    return instead(FlowDriver, "_obey", obey)


def begun_apart():
    """Store Begun by itself, as after a crash, so that a backup can fall before the first stage."""
    return patch.object(FlowDriver, "may_start_early", lambda *_: False)


# The ways in which a flow's Begun reaches the log. Usually, it shares a write with the first stage.
BEGUN_WRITES = {"shared": nullcontext, "apart": begun_apart}
