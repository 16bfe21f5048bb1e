"""Bugs in the time that a flow sees."""

from __future__ import annotations

from typing import Final

from seeded.patching import Bug, Edit

_RUN = "raytx.orchestrator.core.flows.run:FlowRun"

TIME: Final = (
    Bug(
        "tx.now stands still between waits",
        "the answer of a step leaves the time as it was",
        (Edit(f"{_RUN}._take", "self._asked.advance_to(answer.at_ms)", "pass"),),
        "generated",
    ),
    Bug(
        "the time of an answer is not logged",
        "a replay has an earlier tx.now than the run that made a call",
        (
            Edit(
                f"{_RUN}.answer", "= list(answers)", "= [replace(one, at_ms=0) for one in answers]"
            ),
        ),
        "generated",
    ),
    Bug(
        "a locking step advances tx.now",
        "each rerun has another time, and so may change a call that was made",
        (
            Edit(
                f"{_RUN}.answer",
                "if sent[0].locking:",
                "if sent[0].locking:\n        self._asked.advance_to(wall_ms)",
            ),
        ),
        "generated",
    ),
)
