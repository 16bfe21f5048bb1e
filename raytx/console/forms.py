"""What the forms of all actions share: the operator's name, the reason, and a failure's text."""

from typing import Final

from starlette.requests import Request

from raytx.console.security import NAME_DEFAULT, checked_name
from raytx.orchestrator.errors import IndefiniteError, RaytxError, invalid_input
from raytx.orchestrator.limits import has_control_characters
from raytx.orchestrator.values.redaction import redact

REASON_LENGTH_MAX: Final = 500


def operator_of(request: Request) -> str:
    """Return the name in a form, and keep it for the session if the operator has changed it."""
    known: str = request.state.user or NAME_DEFAULT
    name = checked_name(request.state.form.get("who", known))
    if name != known:
        request.session["user"] = name
        request.state.user = name
    return name


def reason_of(request: Request) -> str:
    reason = " ".join(request.state.form.get("reason", "").split())
    if not reason or len(reason) > REASON_LENGTH_MAX or has_control_characters(reason):
        raise invalid_input(
            f"Enter a reason of 1 to {REASON_LENGTH_MAX} characters, without control characters"
        )
    return reason


def describe_error(error: RaytxError) -> str:
    """Say either that a failed action was not done, or that it may have been."""
    message = redact(error.message).removeprefix("nothing was done: ").rstrip(".")
    if isinstance(error, IndefiniteError):
        return f"It may have been done, so check the Actions page: {message} ({error.code})."
    return f"Nothing was done. {message[:1].upper()}{message[1:]} ({error.code})."
