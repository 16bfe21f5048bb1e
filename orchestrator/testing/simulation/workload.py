"""The requests of simulated callers, and the answers that they get."""

from __future__ import annotations

from typing import NamedTuple

from raytx.orchestrator.core.messages import OutcomeMessage
from raytx.orchestrator.core.saga import Saga
from raytx.orchestrator.runtime.app import App


class Answer(NamedTuple):
    """The answer to one request of a caller; `cancel` = the request was a cancel."""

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
