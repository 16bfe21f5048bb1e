"""Reruns in generated schedules replace their calls, and the checks find a rerun that is wrong."""

from unittest.mock import patch

import pytest
from msgspec.structs import replace

from raytx.orchestrator.core.flows.parts import identity_of, logged_step_of
from raytx.orchestrator.core.flows.run import FlowRun
from raytx.shared_policy import call_budget
from raytx.testing import Options
from simulation import generated, generated_sql
from simulation.generated import BLOCK, FOCUSED, RERUNS
from simulation.seed_search import find_bug

OUTAGE = {"call_outage_ms": 7_000, "random_limits": 0.9, "transactions": 5}
BLOCKS = [first for first in FOCUSED[::BLOCK][:5_000] if generated._subjects(first) is RERUNS]


def reusing_refusals():
    take = FlowRun._take
    start = FlowRun.start
    refusals = {}

    def remember(run, steps, answers, **more):
        for step, answer in zip(steps, answers, strict=True):
            if step.locking and answer.code and run.has_log:
                known = refusals.setdefault(run._begun, {})
                known[identity_of(logged_step_of(step))] = replace(answer, is_left_out=True)
        return take(run, steps, answers, **more)

    def reuse(run, wall_ms):
        run.left_out |= refusals.get(run._begun, {}) if run.has_log else {}
        return start(run, wall_ms)

    return patch.multiple(FlowRun, _take=remember, start=reuse)


@pytest.mark.parametrize(
    ("bug", "workload", "options", "words"),
    [
        (reusing_refusals(), generated, OUTAGE, "a serial run accepts step"),
        (
            reusing_refusals(),
            generated_sql,
            {"transactions": 3, "decline": 0.3, "database_errors": 0.1},
            "commits on a stale answer",
        ),
        (
            patch.object(call_budget, "UNANSWERED_REPLACEMENTS_MAX", 0),
            generated,
            OUTAGE,
            "E_FINGERPRINT",
        ),
    ],
)
def test_a_planted_bug_is_found(bug, workload, options, words) -> None:
    simulator = workload.simulator()

    def run(seed):
        first = BLOCKS[seed % len(BLOCKS)]
        return simulator.run(
            seed, Options(first_example=first, ticks=False, phase_ms=500, **options)
        )

    find_bug(bug, run, words)
