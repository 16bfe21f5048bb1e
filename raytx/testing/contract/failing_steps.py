"""Finds the step that keeps a flow from committing, although its handler works for other steps."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from raytx.hazards.rules import Hazard
from raytx.testing.contract.flows import Path
from raytx.testing.contract.suspicions import Suspicion

if TYPE_CHECKING:
    from raytx.testing.contract.databases.lane_harness import LaneHarness


def failing_steps(
    paths: Sequence[Path], databases: Mapping[str, LaneHarness]
) -> Iterator[Suspicion]:
    """`paths` are the runs of one flow. A handler that never works has a warning of its own."""
    if any(path.ending == "returned" for path in paths):
        return
    accepted = {name for path in paths for name, one in path.answers.items() if not one.code}
    for path in paths:
        for name, (service, operation, request) in path.asked.items():
            if name in accepted or service not in databases:
                continue
            errors = databases[service].errors
            if errors.has_accepted(operation) and (raised := errors.mistake_in(operation, request)):
                text = (
                    f"{without_commit(path.begun.saga)}, and its step {name} raised {raised}. An "
                    "unhandled error is no refusal: correct the step, or add the rows that it needs"
                )
                yield Suspicion(service, Hazard.FAILING_HANDLER, "", text)
                return


def without_commit(flow: str) -> str:
    """Return the beginning of such a warning, which a later commit of the flow refutes."""
    return f"no order of {flow} has committed"
