"""Stands in for a web service while SQL steps race, since a test may commit nothing there."""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from raytx.actors.runtime.handlers.operation import Operation, Refused
from raytx.actors.service import SerializableService
from raytx.orchestrator.wire.records import StepAnswer


def recorded_service(real: Any, answers: Mapping[tuple[str, bytes], StepAnswer]) -> Any:
    """Repeat the contract check's answers, which are keyed by operation and request."""

    def answer(operation: Operation, _state: object, request: Any) -> Any:
        own = {encoded: one for (name, encoded), one in answers.items() if name == operation.name}
        same = (one for encoded, one in own.items() if operation.read_request(encoded) == request)
        # A request with a transaction's id never recurs.
        accepted = (one for one in own.values() if not one.code)
        found = next(same, None) or next(accepted, None)
        if found is None or found.code:
            return Refused("NOT_RECORDED" if found is None else found.code.removeprefix("E_"))
        return operation.read_result(found.result)

    class Recorded(SerializableService):
        name = real.name

        def transact_nothing(self, _state: Any, _request: int) -> None: ...

    service = Recorded()
    vars(service)["_bound"] = {
        name: replace(operation, run=partial(answer, operation))
        for name, operation in real.bound.items()
    }
    return service
