"""The form that sends an event to a flow.

A model whose fields are all scalars gets one input per field. So does such a dataclass, and a
scalar gets a single input. Anything else is entered as JSON.
"""

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from pydantic import ValidationError
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from raytx.admin.transactions.repeated_events import describe_repeat, earlier_event
from raytx.client.conversions import conversions_in
from raytx.client.spelling import typo_in_event
from raytx.console.pages import Site, operator_of
from raytx.console.schemas import Schema, options_of, schema_of, skeleton_of
from raytx.console.security import RequestRefused
from raytx.definitions.event import Event
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, RaytxError, invalid_input
from raytx.limits import clipped
from raytx.values.boxes import Box, boxed
from raytx.values.codec import describe
from raytx.values.json_documents import read_document, read_model
from raytx.values.redaction import is_secret_name, redact
from raytx.wire.records import FlowRecords, StoredTransaction

# This prefix separates the model's fields from the form's own fields, such as `item`.
PREFIX = "field."
# The key of an error that belongs to no field.
WHOLE = ""
_SCALARS = frozenset({"string", "integer", "number", "boolean"})
_EXAMPLES = {
    "date": "2026-12-18",
    "date-time": "2026-12-18T10:00:00Z",
    "time": "10:00:00",
    "duration": "P3DT12H",
}
_CONFLICTS = (ErrorCode.EVENT_CONFLICT, ErrorCode.TOO_LATE)


class Field(NamedTuple):
    """One input; `kind` is "choice", "number", "secret" or "text"."""

    name: str
    label: str
    about: str
    kind: str
    # The JSON text of each choice, with its label.
    choices: dict[str, str]
    default: str
    placeholder: str
    is_nullable: bool
    # Whether an empty input means the empty string.
    may_be_empty: bool
    is_required: bool
    has_default: bool
    # Whether the input is the whole body, and not one of its members.
    is_body: bool = False

    def read(self, text: str) -> dict[str, Any]:
        """Return this field's entry for the event body; empty for an untouched or blank input."""
        if self.has_default and text == self.default:
            return {}
        if not text.strip() and self.is_nullable:
            return {self.name: None}
        if not text.strip() and not self.may_be_empty:
            return {}
        if self.kind in ("choice", "number"):
            # If the text is not JSON, pass it to the model unchanged, so that the model's error
            # names the expected type.
            with suppress(DefiniteError):
                return {self.name: read_document(text.encode())}
        return {self.name: text}


def event_page(site: Site, request: Request) -> Response:
    """Show the form, or send the event and redirect so that a reload does not resend it."""
    return event_form(site, request, **request.path_params)


def event_form(
    site: Site, request: Request, transaction: str, event: str, problem: str = ""
) -> Response:
    """With a `problem`, the form is shown as it was typed, and nothing is sent."""
    stored = site.queries.stored(transaction)
    return _form(site, request, stored, _event_of(site, stored, event), problem)


def _form(
    site: Site, request: Request, stored: StoredTransaction, event: Event[Any], problem: str
) -> Response:
    records = stored.flow
    assert records is not None
    is_sent = request.method == "POST"
    values = request.state.form if is_sent else {}
    stage = _stage_of(records, event, values.get("stage", "") if is_sent else None)
    wait = None if stage is None else records.stages[stage].wait
    schema = schema_of(event.body_model)
    fields = _inputs(event, schema)
    status = 200
    errors = dict[str, str]()
    if problem:
        status = 403
        errors[WHOLE] = problem
    elif is_sent:
        item = wait.item if wait and not wait.any_of else request.state.form.get("item", "")
        status, errors = _send(site, request, event, fields, item)
        if not errors and (first := earlier_event(stored, event.name, item)):
            status = 409
            errors[WHOLE] = f"This event {describe_repeat(first)}."
            if not wait or wait.any_of:
                errors[WHOLE] += " To send another event, enter a new item."
        if not errors:
            return RedirectResponse(f"/transactions/{stored.begun.transaction}", 303)
    return site.render(
        request,
        "event.html",
        status,
        found=site.queries.timeline(stored.begun.transaction),
        event=event.name,
        stage=stage,
        wait=wait,
        fields=fields,
        prefix=PREFIX,
        errors=errors,
        schema=schema,
        skeleton=skeleton_of(schema),
    )


def fields_of(schema: Schema) -> list[Field] | None:
    """Return the inputs for a model's JSON schema, or None if the model is not flat."""
    if "properties" not in schema or schema.get("additionalProperties"):
        return None
    required = schema.get("required", ())
    fields = [
        _field(name, part, options_of(part, schema), is_required=name in required)
        for name, part in schema.get("properties", {}).items()
    ]
    return list(filter(None, fields)) if all(fields) else None


def _inputs(event: Event[Any], schema: Schema) -> list[Field] | None:
    """Return the inputs for an event of any type, or None if it must be entered as JSON."""
    if not issubclass(event.body_model, Box):
        return fields_of(schema)
    options = options_of(schema, schema)
    if field := _field(event.name, {}, options, is_required=True):
        return [field._replace(is_body=True)]
    if len(options) > 1:
        return None
    return [] if options[0].get("type") == "null" else fields_of({**schema, **options[0]})


def _event_of(site: Site, stored: StoredTransaction, name: str) -> Event[Any]:
    begun = stored.begun
    if stored.flow is None:
        raise RequestRefused(404, "This transaction is not a flow.", "Only flows receive events.")
    flow = site.queries.flow_of(begun.flow, begun.version)
    if flow is None:
        raise RequestRefused(
            409,
            f"This console does not know version {begun.version} of {begun.flow}.",
            "Deploy an app that has this version, then restart `raytx console`.",
        )
    return flow.event_named(name)


def _stage_of(records: FlowRecords, event: Event[Any], sent: str | None) -> int | None:
    """Return the stage of the wait that the form answers, or None for an early event.

    The form names a stage instead of an item for two reasons. The item may be redacted on the page,
    and an old form must not answer a later wait that the operator has not seen.
    """
    waits = {
        str(stage.number): stage.number
        for stage in records.stages
        if stage.wait and event.name in stage.wait.events
    }
    if sent is None:
        return waits.get(str(len(records.stages) - 1)) if records.wait else None
    if sent and sent not in waits:
        raise invalid_input(f"stage: this stage does not wait for {event.name}")
    return waits.get(sent)


def _send(
    site: Site, request: Request, event: Event[Any], fields: list[Field] | None, item: str
) -> tuple[int, dict[str, str]]:
    """Send the event; return the HTTP status and any errors by field."""
    form = request.state.form
    try:
        document = _document(fields, form)
        if mistakes := _mistakes(event, fields, document):
            return 400, mistakes
        nothing = boxed(event.body_model, None) if fields == [] else None
        body = nothing or read_model(event.body_model, document)
    except ValidationError as error:
        return 400, _errors_by_field(error, fields or [])
    except Exception as error:  # noqa: BLE001 - invalid JSON, or anything from a user's validator
        problem = getattr(error, "message", None) or str(error) or repr(error)
        return 400, {WHOLE: redact(clipped(problem))}
    try:
        who = operator_of(request)
        site.connection.signal(request.path_params["transaction"], event, body, item, who)
    except IndefiniteError as error:
        advice = "The event may have been stored. It is safe to send the same values again."
        return 504, {WHOLE: f"{redact(error.message)} ({error.code}). {advice}"}
    except RaytxError as error:
        status = 409 if error.code in _CONFLICTS else 400
        return status, {WHOLE: f"{redact(error.message)} ({error.code})"}
    return 303, {}


def _document(fields: list[Field] | None, form: Mapping[str, str]) -> Any:
    if fields is None:
        return read_document(form.get("body", "").encode())
    entries = (field.read(form.get(PREFIX + field.name, "")) for field in fields)
    members = {name: value for entry in entries for name, value in entry.items()}
    return members.get(fields[0].name) if fields and fields[0].is_body else members


def _errors_by_field(error: ValidationError, fields: list[Field]) -> dict[str, str]:
    names = {field.name for field in fields}
    errors = dict[str, str]()
    for item in error.errors():
        if not item["loc"] or item["loc"][0] not in names:
            return {WHOLE: redact(describe(error))}
        errors.setdefault(str(item["loc"][0]), redact(clipped(item["msg"])))
    return errors


def _mistakes(event: Event[Any], fields: list[Field] | None, document: Any) -> dict[str, str]:
    """Find, by field, the mistakes that the event's model would accept."""
    if fields is None and (typo := typo_in_event(event.body_model, document)):
        return {WHOLE: redact(typo.text)}
    converted = conversions_in(event.body_model, document)
    names = {field.name for field in fields or ()}
    if all(one.field in names for one in converted):
        return {one.field: f"Input should be {one.expected}" for one in converted}
    return {WHOLE: redact(converted[0].describe())}


def _choices(option: Schema) -> dict[str, str]:
    if option.get("type") == "boolean" and "const" not in option:
        return {"true": "Yes", "false": "No"}
    values = [option["const"]] if "const" in option else option.get("enum", [])
    return {json.dumps(value): _choice_label(value) for value in values}


def _choice_label(value: object) -> str:
    if isinstance(value, bool):
        return "Yes" if value else "No"
    return str(value)


def _field(name: str, part: Schema, options: list[Schema], *, is_required: bool) -> Field | None:
    """Build the HTML input for a field; return None if no single input fits the field's types."""
    typed = [option for option in options if option.get("type") != "null"]
    choices = {value: label for option in typed for value, label in _choices(option).items()}
    is_flat = all(option.get("type") in _SCALARS or _choices(option) for option in typed)
    if not typed or not is_flat or (choices and not all(map(_choices, typed))):
        return None
    types = {option.get("type") for option in typed}
    form = typed[0].get("format", "")
    # A Decimal may be a number or a string, but only a string preserves all its digits.
    kind = "text" if "string" in types else "number"
    if choices:
        kind = "choice"
    if kind == "text" and (form == "password" or is_secret_name(name)):
        kind = "secret"
    default = part.get("default")
    shown = default if kind == "text" and isinstance(default, str) else json.dumps(default)
    is_free_text = kind == "text" and types == {"string"} and not form
    may_be_empty = is_free_text and not typed[0].get("minLength")
    is_nullable = len(typed) < len(options)
    if choices and is_nullable and not is_required and "default" not in part:
        # An empty choice selects the default from the field's factory, so None must be offered as
        # an explicit choice.
        choices = choices | {"null": "None"}
        is_nullable = False
    return Field(
        name=name,
        label=part.get("title") or name.replace("_", " ").title(),
        about=part.get("description", ""),
        kind=kind,
        choices=choices,
        # Replace line breaks with spaces, because a browser would remove them from an input.
        default="" if default is None or kind == "secret" else re.sub("[\r\n]+", " ", shown),
        placeholder=_EXAMPLES.get(form, ""),
        is_nullable=is_nullable and (is_required or kind != "secret"),
        may_be_empty=may_be_empty,
        is_required=is_required and not is_nullable,
        has_default=not is_required,
    )
