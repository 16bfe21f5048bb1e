"""A simulated service that adds each call of the app's handlers to the run's story."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from pydantic import BaseModel

from raytx.actors.runtime.handler_state.state import State
from raytx.actors.runtime.handlers.call import Call
from raytx.actors.runtime.handlers.operation import Operation, Refused
from raytx.actors.runtime.under_test.fault_injection import REFUSED_BY_TEST
from raytx.application.participant import Participant
from raytx.definitions.flow import flows_run_by
from raytx.testing.simulation.observers.story import HandlerRun, Story
from raytx.testing.simulation.processes.service import SimulatedService
from raytx.wire.messages import Command, Kind


class NarratedService(SimulatedService):
    def load_operations(self, service: Participant) -> Mapping[str, Operation]:
        operations = super().load_operations(service)
        # The story tells a subflow as a flow of its own.
        return operations if flows_run_by(service) else narrated(operations, self)

    def _with_observed_handlers(self, operation: Operation) -> Operation:
        """A provider's handlers also run if their answer is lost, so they need a wrapper each."""
        observed = super()._with_observed_handlers(operation)
        story = self.cluster.story
        role = self.role

        async def tell(
            kind: Kind, handler: Callable[..., Awaitable[Any]], call: Call, *arguments: Any
        ) -> Any:
            run = partial(HandlerRun, call.transaction, role, operation, kind, arguments[:2])
            try:
                returned = await handler(call, *arguments)
            except Exception as error:
                story.add(run(error))
                raise
            story.add(run(returned))
            return returned

        first = Kind.PREPARE if operation.prepares else Kind.PERFORM
        return replace(
            observed,
            run=partial(tell, first, observed.run),
            commit=observed.commit and partial(tell, Kind.COMMIT, observed.commit),
            rollback=observed.rollback and partial(tell, Kind.ROLLBACK, observed.rollback),
        )


def narrated(
    operations: Mapping[str, Operation], process: SimulatedService
) -> dict[str, Operation]:
    story = process.cluster.story
    return {
        name: _NarratedOperation(**inner.parts(), inner=inner, service=process.role, story=story)
        for name, inner in operations.items()
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class _NarratedOperation(Operation):
    inner: Operation
    service: str
    story: Story

    async def call_external(
        self, command: Command, request: BaseModel, result: BaseModel | None = None
    ) -> Any:
        self.story.caller = command.transaction
        answer = await self.inner.call_external(command, request, result)
        if isinstance(answer, Refused) and answer.message == REFUSED_BY_TEST:
            self._tell(command, (request,), answer)
        return answer

    def start(self, command: Command, state: State, request: BaseModel, answer: Any) -> Any:
        if self.is_async:
            return self.inner.start(command, state, request, answer)
        try:
            returned = self.inner.start(command, state, request, answer)
        except Exception as error:
            self._tell(command, (request,), error)
            raise
        self._tell(command, (request,), returned)
        return returned

    def finish(self, command: Command, state: State, request: BaseModel, result: BaseModel) -> None:
        try:
            self.inner.finish(command, state, request, result)
        except Exception as error:
            self._tell(command, (request, result), error)
            raise
        self._tell(command, (request, result), None)

    def _tell(self, command: Command, arguments: tuple[Any, ...], outcome: Any) -> None:
        self.story.add(
            HandlerRun(command.transaction, self.service, self, command.kind, arguments, outcome)
        )
