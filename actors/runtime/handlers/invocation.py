"""Calls one handler: decodes its request, encodes its result, and classifies its errors."""

from __future__ import annotations

import traceback
from typing import Any, Final

import msgspec
from msgspec.structs import replace
from pydantic import BaseModel, ValidationError

from raytx.actors.runtime.handler_state.quantities import AmountError, TooLittle
from raytx.actors.runtime.handler_state.state import OperationState
from raytx.actors.runtime.handlers.operation import NotYet, Operation, Refused
from raytx.app_code.user_code import describe_failure, is_app_error, traceback_end
from raytx.app_code.write_guard import CodeWriteError
from raytx.definitions.definition import describe
from raytx.definitions.no_result import NOT_AN_EXCEPTION
from raytx.definitions.tx import Abort
from raytx.errors import DefiniteError, ErrorCode, RaytxError
from raytx.limits import RESULT_BYTES_MAX, clipped
from raytx.storage.tables import StoreError, SupersededError
from raytx.telemetry.event_log import log_event
from raytx.wire.messages import Command, Kind
from raytx.wire.step_names import StepKind, pivot_method

RETURN_REFUSED: Final = "a handler refuses with `return Refused(code)`, and cannot raise"
_NO_RESULTS: Final = (Refused, NotYet)


class RefusedRequest(Exception):  # noqa: N818 - becomes a vote, not an error
    """A request that can never be prepared or performed. Its arguments are (code, message)."""


class _WrongResultError(DefiniteError, TypeError):
    """A handler has returned a value that does not match its annotation."""


def incurable_mistake(error: BaseException) -> RefusedRequest | None:
    """Explain a mistake that no retry cures: a raised `Abort` or `Refused`, or a refused write."""
    if isinstance(error, CodeWriteError):
        return RefusedRequest(ErrorCode.SERVICE_DEFINITION, clipped(describe_failure(error)))
    if isinstance(error, BaseExceptionGroup):
        mistakes = [incurable_mistake(member) for member in error.exceptions]
        return mistakes[0] if all(mistakes) else None
    if isinstance(error, Abort):
        wrong = "Abort"
    elif type(error) is TypeError and error.args == (NOT_AN_EXCEPTION,):
        # Python discards the raised object. A retry is just what `raise NotYet()` asks for.
        if "NotYet" in (traceback.extract_tb(error.__traceback__, -1)[0].line or ""):
            return None
        wrong = "Refused"
    else:
        return None
    return RefusedRequest(
        ErrorCode.SERVICE_DEFINITION,
        clipped(f"{RETURN_REFUSED} {wrong}: {describe_failure(error)}"),
    )


def describe_raised(error: BaseException) -> str:
    """Describe the exception of a handler that could have returned `Refused`."""
    mistake = incurable_mistake(error)
    return mistake.args[1] if mistake else describe_failure(error)


def log_failure(
    service: str, command: Command, error: BaseException, handler: object = None
) -> str:
    """Log a handler's exception, and return its description."""
    message = describe_failure(error, handler)
    log_event(
        "handler_failed",
        level="ERROR",
        transaction=command.transaction,
        service=service,
        step=command.step,
        status=command.kind.name,
        attempt=command.attempt,
        code=ErrorCode.SERVICE_ERROR,
        message=message,
        traceback=traceback_end(error),
    )
    return message


def is_fatal(error: BaseException) -> bool:
    """Whether an error raised by a handler must fail the whole round."""
    if isinstance(error, RaytxError):
        return error.code == ErrorCode.STORE_REFUSED
    return isinstance(error, StoreError | SupersededError) or not is_app_error(error)


def read_request(operation: Operation, command: Command, *, accepted: bool) -> BaseModel:
    """Decode the request of a prepare or perform; raises `RefusedRequest` if it is invalid.

    `accepted` means that `ask_x` may already have been called with this request. The request then
    stays valid even if a date that had to be in the future has since passed.
    """
    read = operation.read_stored_request if accepted else operation.read_request
    try:
        return read(command.request)
    except ValidationError as error:
        raise RefusedRequest(
            ErrorCode.INVALID_INPUT, f"{operation.name}: {describe(error)}"
        ) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        message = f"{operation.name}: the request is not msgpack: {error}"
        raise RefusedRequest(ErrorCode.INVALID_INPUT, message) from None


async def call_outside(operation: Operation, command: Command, result: bytes | None) -> Any:
    """Make the external call; raises `RefusedRequest` if the request no longer fits its model."""
    request = read_request(operation, command, accepted=True)
    returned = None if result is None else operation.read_result(result)
    try:
        return await operation.call_external(command, request, returned)
    except Exception as error:
        mistake = None if command.kind is Kind.ROLLBACK else incurable_mistake(error)
        if mistake is None:
            raise
    if not operation.is_async:
        # Only the prepare can undo the effect of an `ask_x`, which is therefore always retried.
        raise mistake
    # Unlike a refusal, this answer to a prepare is followed by a rollback; see `encode_result`.
    return Refused(*mistake.args) if command.kind is Kind.COMMIT else mistake


def run_handler(
    operation: Operation, command: Command, state: OperationState, request: BaseModel, answer: Any
) -> tuple[Any, bytes | None, BaseModel | None]:
    """Run a prepare or perform, and keep its writes unless it returns `Refused` or `NotYet`.

    Returns:
        The handler's return value, and what `encode_result` makes of it. The encoding is None for
        `Refused` and `NotYet`.

    Raises:
        RefusedRequest: the result cannot be stored, or the handler has used an invalid amount or
            raised its refusal.
    """
    try:
        result = operation.start(command, state, request, answer)
    except (TooLittle, AmountError) as error:
        # An external call's effect is undone only after a result, or a refusal by the handler.
        if operation.calls_outside:
            raise
        if isinstance(error, AmountError):
            raise RefusedRequest(ErrorCode.INVALID_INPUT, describe_failure(error)) from error
        result = Refused(ErrorCode.TOO_LITTLE, str(error))
    except Exception as error:
        if (mistake := incurable_mistake(error)) is None:
            raise
        if operation.calls_outside:
            raise DefiniteError(ErrorCode.SERVICE_ERROR, mistake.args[1]) from error
        raise mistake from error
    if isinstance(result, Refused if operation.locks else _NO_RESULTS):
        return result, None, None
    try:
        encoded, decoded = encode_result(operation, result)
    except RefusedRequest:
        # The step will be refused, so the effect of its `ask_x` is undone at once.
        if command.kind is Kind.PREPARE and operation.calls_outside and not operation.is_async:
            operation.finish(replace(command, kind=Kind.ROLLBACK), state, request, result)
            state.merge()
        raise
    state.merge()
    return result, encoded, decoded


def _name_of(operation: Operation) -> str:
    return pivot_method(operation.name) if operation.kind is StepKind.PIVOT else operation.name


def encode_result(operation: Operation, result: Any) -> tuple[bytes, BaseModel | None]:
    """Encode a result. Return the bytes and, for a prepare, the decoded result for the commit."""
    if type(result) is RefusedRequest:
        raise result
    try:
        encoded, decoded = operation.encode_result(result)
    except TypeError as error:
        raise _WrongResultError(ErrorCode.SERVICE_ERROR, str(error)) from None
    except ValueError as error:
        # A result that cannot be decoded could never be committed.
        raise RefusedRequest(
            ErrorCode.SERVICE_DEFINITION,
            clipped(f"{_name_of(operation)} returned a result that cannot be stored: {error}"),
        ) from None
    if len(encoded) > RESULT_BYTES_MAX:
        problem = f"returned {len(encoded)} bytes; the limit is {RESULT_BYTES_MAX}"
        raise RefusedRequest(ErrorCode.TOO_LARGE, f"{_name_of(operation)} {problem}")
    return encoded, decoded
