"""The tests of `circuit_breaker.py` that take seconds of CPU time."""

from __future__ import annotations

import pytest

from raytx.wire.messages import Kind, Status
from unit.orchestrator.core.circuit_breaker_in_coordinator_fixtures import OFFERED, down
from unit.orchestrator.core.failing_services import Deployment


@pytest.mark.parametrize("answer", [Status.NO, Status.NOT_YET, Status.ERROR, Status.WORKING])
def test_errors_about_one_transaction_do_not_open_the_breaker(answer: Status) -> None:
    world = down(answer, seconds=40)
    assert world.turned() == []
    world.ill = set()
    world.run(1, "order")
    assert "E_UNAVAILABLE" not in world.codes


def test_a_handler_that_always_raises_fails_only_its_own_transactions() -> None:
    world = Deployment()
    healthy = Deployment.answer
    bad: set[str] = set()
    world.answer = lambda service, command: (  # type: ignore[method-assign]
        Status.ERROR
        if command.transaction in bad and command.kind is Kind.PREPARE
        else healthy(world, service, command)
    )
    world.submit("order", 100, duration_ms=20_000)
    bad.update(command.transaction for command in world.pending.records)  # type: ignore[attr-defined]
    world.run(40, "order")
    assert world.codes["E_SERVICE_UNAVAILABLE"] == 100
    assert all(world.committed("order", second) >= 0.95 * OFFERED for second in range(1, 40))
