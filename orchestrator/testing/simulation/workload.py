"""The requests of simulated callers, and the answers that they get."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

from raytx.orchestrator.core.messages import OutcomeMessage
from raytx.orchestrator.core.saga import RollbackOrder, Saga, Step
from raytx.orchestrator.runtime.app import App


class Answer(NamedTuple):
    """The answer to one request of a caller; `cancel` = it was a cancel or a lookup."""

    key: str
    input: bytes
    outcome: OutcomeMessage
    cancel: bool


class Workload:
    """A saga of an app, with inputs to test it on.

    Args:
        app: services and sagas.
        saga: name of the saga under test; its `example` makes the inputs.

    Raises:
        DefiniteError: E_UNKNOWN_SAGA; E_SAGA_DEFINITION where it has no example, or one that does
            not fit.
    """

    def __init__(self, app: App, saga: str) -> None:
        self.app = app
        self.saga: Saga = app.saga(saga)
        self._payloads: dict[int, bytes] = {}
        self.payload(0)

    def payload(self, number: int) -> bytes:
        """Return the encoded n-th sample input, from 0."""
        found = self._payloads.get(number)
        if found is None:
            found = self._payloads[number] = self.saga.encode_input(self.saga.sample(number))
        return found


@lru_cache(maxsize=64)
def with_few_attempts(app: App, attempts_max: int) -> App:
    """Return the app with every step given up or parked after so many attempts; 0 = unchanged."""

    def limited(saga: Saga, step: Step) -> Step:
        step = replace(step, prepare_retry=replace(step.prepare_retry, attempts_max=attempts_max))
        # A parked rollback loses its place in the order, on which the app may rely
        if saga.rollback_order is RollbackOrder.REVERSED:
            return step
        return replace(step, finish_retry=replace(step.finish_retry, attempts_max=attempts_max))

    if not attempts_max:
        return app
    sagas = [replace(saga, steps=[limited(saga, one) for one in saga.steps]) for saga in app.sagas]
    return replace(app, sagas=sagas)
