"""Validates and encodes inputs for clients that do not have the app.

The client then submits the encoded input like any other, so a request that is sent twice has the
same fingerprint both times, even if a default varies.
"""

from collections.abc import Mapping
from typing import Any, Final

from pydantic import BaseModel, ValidationError

from raytx.app_code.time_limit import TimeLimit, TookTooLongError
from raytx.app_code.user_code import describe_failure, fresh_context, is_app_error
from raytx.definitions.definition import Definition
from raytx.errors import (
    PASSING_ERRORS,
    DefiniteError,
    ErrorCode,
    RaytxError,
    invalid_input,
    unreachable_error,
)
from raytx.orchestrator.core.load.admission import flow_named
from raytx.values.class_names import class_named
from raytx.values.codec import decode_data
from raytx.values.readers import misfit
from raytx.wire.raw_inputs import RawInput, ValidatedInput

# The CPU time for one input, which may have several megabytes.
VALIDATION_S_MAX: Final = 5.0


def validate(
    raw: RawInput,
    newest: Mapping[str, Definition],
    chosen: Mapping[str, Definition],
    limit: TimeLimit,
) -> ValidatedInput:
    """Encode an input as a client with the deployed code would, or say why that fails.

    `chosen` has the version that each flow's new transactions run.
    """
    try:
        running = flow_named(chosen, raw.flow)
        return limit.call(VALIDATION_S_MAX, _validate, raw, newest[raw.flow], running)
    except TookTooLongError as error:
        why = f"{raw.flow}: validation took longer than {VALIDATION_S_MAX:g} s {error.where}"
        return _refusal(invalid_input(why.rstrip()))
    except PASSING_ERRORS as error:
        why = f"{raw.flow}: validation raised {describe_failure(error)}"
        return _refusal(unreachable_error(f"{why}: try again"))
    except DefiniteError as error:
        return _refusal(error)
    except BaseException as error:
        if not is_app_error(error):
            raise
        return _refusal(invalid_input(f"{raw.flow}: validation raised {describe_failure(error)}"))


def _validate(raw: RawInput, newest: Definition, running: Definition) -> ValidatedInput:
    """A client with the app uses the newest version, even if an older one is pinned."""
    try:
        return _encode(raw, newest, running)
    except DefiniteError:
        if running is newest:
            raise
    return _encode(raw, running, running)


def _encode(raw: RawInput, flow: Definition, running: Definition) -> ValidatedInput:
    if field := _unknown_field(raw):
        why = (
            f"{flow.name}: {field!r} is a field of the input in this process but not in the "
            "deployment. Deploy this process's code, or restart it with the deployed code"
        )
        return ValidatedInput(b"", ErrorCode.INVALID_INPUT, why, field, code_differs=True)
    payload = flow.encode_input(_data_of(raw, flow))
    if running is not flow:
        running.decode_input(payload)
    return ValidatedInput(payload)


def _data_of(raw: RawInput, flow: Definition) -> Any:
    try:
        return fresh_context().run(decode_data, raw.data, flow.input)
    except ValidationError as error:
        raise misfit(flow.name, error) from None


def _unknown_field(raw: RawInput) -> str:
    """Name a field that the client has set, but that the deployed class would silently drop."""
    for module, name, fields in raw.given_fields:
        model = class_named(module, name)
        is_model = isinstance(model, type) and issubclass(model, BaseModel)
        if not is_model or model.model_config.get("extra") == "allow":
            continue
        if unknown := [field for field in fields if field not in model.model_fields]:
            return unknown[0]
    return ""


def _refusal(error: RaytxError) -> ValidatedInput:
    return ValidatedInput(b"", error.code, error.message, error.field)
