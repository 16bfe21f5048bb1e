"""Simulated flows with queries and waits after refusals, and what follows their commits."""

from unittest.mock import patch

import pytest

from raytx.orchestrator.core.commit import direct_order
from raytx.orchestrator.core.flows.run import FlowRun
from raytx.testing import Options
from simulation.generated import BLOCK
from simulation.generated_plain import simulator
from simulation.seed_search import find_bug

SMALL = {"transactions": 3, "delay_ms": 10, "phase_ms": 500, "ticks": False}
FAULTS = {"signal": 1.0, "database_errors": 0.2}
# Each bug has the words of its finding.
BUGS = {
    "follows a commit too early": (
        patch.object(direct_order, "awaits_commits", lambda _: False),
        "whose after-commit step has been sent",
    ),
    "keeps refused steps if the event is early": (
        patch.multiple(
            FlowRun, _end_refused_part=lambda *_: None, _precedes_locks=lambda *_: False
        ),
        "cannot follow or accompany",
    ),
}


def run(seed):
    return simulator().run(seed, Options(first_example=BLOCK * seed, **SMALL, **FAULTS))


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name):
    bug, words = BUGS[name]
    find_bug(bug, run, words)
