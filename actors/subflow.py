"""`Subflow`: a compensating service whose step commits another flow, and whose rollback too."""

from typing import Any, Generic, NoReturn, TypeVar

from pydantic import BaseModel

from raytx.actors.runtime.subflows.operation import WAIT_MS_MAX, SubflowOperation
from raytx.actors.service import Call, Service
from raytx.orchestrator.definitions.flow import Flow
from raytx.orchestrator.errors import DefiniteError, ErrorCode

InputT = TypeVar("InputT", bound=BaseModel)
ValueT = TypeVar("ValueT", bound=BaseModel)


class Subflow(Service, Generic[InputT, ValueT]):
    """A step that commits another flow at once, so that its own flow can wait without locks.

    `await tx.step(subflow.prepare, input)` returns the value of `do`, or raises `StepError` if `do`
    aborts. Everybody sees the changes of `do` from then on. List the subflow among the services of
    its flow and of the app, and list both of its flows in the app.

    Args:
        do: the flow that the step runs. The service and the step get its name.
        undo: the flow that runs if the step's flow aborts. Its input is the value of `do`.

    Raises:
        DefiniteError: E_SERVICE_DEFINITION if the two flows do not fit together.
    """

    def __init__(self, *, do: Flow[InputT, ValueT], undo: Flow[ValueT, Any]) -> None:
        _check_flows(do, undo)
        self.name, self.raytx_flows = do.name, (do, undo)
        super().__init__()
        operation = SubflowOperation(
            name=do.name,
            prepares=True,
            request=do.input,
            result=undo.input,
            run=self.prepare,
            is_async=True,
            call_ms_max=WAIT_MS_MAX * 3 // 2,
            has_own_call_ms_max=True,
            do=do,
            undo=undo,
        )
        self._bound = {do.name: operation}

    async def prepare(self, call: Call, request: InputT) -> ValueT:  # noqa: ARG002 - gives `Tx.step` its types
        """The handler to pass to `tx.step`."""
        _refuse(f"pass `prepare` of {self.name!r} to tx.step, instead of calling it")


def _check_flows(do: Flow[Any, Any], undo: Flow[Any, Any]) -> None:
    for field, flow in (("do", do), ("undo", undo)):
        if not isinstance(flow, Flow):
            _refuse(
                f"`{field}` must be a Flow, as in Flow(name=..., input=..., run=..., "
                f"services=[...]); got a {type(flow).__name__}"
            )
        if flow.events:
            _refuse(f"`{field}` has events, which nobody could send: wait in the calling flow")
    if do.value_type is not undo.input:
        _refuse(
            f"the value of {do.name!r} is the input of {undo.name!r}: annotate the function of "
            f"{do.name!r} with `-> {undo.input.__name__}`"
        )


def _refuse(problem: str) -> NoReturn:
    raise DefiniteError(ErrorCode.SERVICE_DEFINITION, f"Subflow: {problem}")
