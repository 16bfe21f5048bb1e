"""Shared by the tests of `circuit_breaker.py` in tests/unit and tests/cpu."""

from __future__ import annotations

from raytx.wire.messages import Status
from unit.orchestrator.core.failing_services import PER_SLICE, SLICE_MS, Deployment

OFFERED = PER_SLICE * 1_000 // SLICE_MS


def down(
    answer: Status | None = None, seconds: float = 20, saga: str = "order", service: str = "pay"
) -> Deployment:
    """Run two healthy seconds, then several in which a service fails."""
    world = Deployment()
    world.run(2, saga)
    world.ill = {service}
    world.answer_ill = answer
    world.run(seconds, saga)
    return world
