"""The only operation of a `Subflow`, whose provider is the deployment itself."""

import asyncio
from dataclasses import dataclass
from typing import Any, Final

from pydantic import BaseModel

from raytx.actors.runtime.handlers.operation import NotYet, Operation, Refused
from raytx.actors.runtime.subflows.tries import Tries, UnfinishedError, stands
from raytx.orchestrator.definitions.flow import Flow
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.limits import clipped
from raytx.orchestrator.wire.messages import Command, Kind, OutcomeMessage

# A message waits this long for a child. It then gives up its call slot, and is sent again.
WAIT_MS_MAX: Final = 2_000


@dataclass(frozen=True, slots=True, kw_only=True)
class SubflowOperation(Operation):
    """The prepare runs `do`, the rollback runs `undo`, and the commit has nothing left to do."""

    do: Flow[Any, Any]
    undo: Flow[Any, Any]

    async def call_external(
        self, command: Command, request: BaseModel, result: BaseModel | None = None
    ) -> Any:
        if command.kind is Kind.COMMIT:
            return None
        tries = do = Tries(self.do, command, is_undo=False)
        try:
            async with asyncio.timeout(WAIT_MS_MAX / 1_000):
                if command.kind is Kind.PREPARE:
                    end = await do.run(request)
                    return self._value_of(end) if stands(end) else Refused(end.code, end.message)
                if result is None and (committed := await do.stop()):
                    result = self._value_of(committed)
                if result is not None:
                    tries = Tries(self.undo, command, is_undo=True)
                    await tries.run(result)
        except (TimeoutError, UnfinishedError) as error:
            # Each failed try counts once, however long it took, so that the parent gets parked.
            if tries.failure:
                raise DefiniteError(ErrorCode.SERVICE_ERROR, clipped(tries.failure)) from None
            return NotYet(f"flow {tries.flow.name!r}: {str(error) or 'it has not ended'}")
        return None

    def _value_of(self, commit: OutcomeMessage) -> BaseModel:
        if not commit.value:
            raise DefiniteError(
                ErrorCode.FAILOVER,
                f"flow {self.do.name!r} has no value, because an operator has resolved "
                f"{commit.transaction}: finish or undo its parent by hand, and resolve that too",
            )
        value: BaseModel = self.do.read_value(commit.value)
        return value
