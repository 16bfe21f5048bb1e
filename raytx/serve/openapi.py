"""The OpenAPI document of the HTTP API, made from the app's models, and the page that shows it."""

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any, Final

import msgspec
from pydantic import BaseModel
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaMode, models_json_schema
from pydantic_core import SchemaError, SchemaValidator
from pydantic_core.core_schema import StringSchema, WithDefaultSchema
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, RedirectResponse, Response

from raytx.actors.runtime.queries.query import Query
from raytx.actors.service import Service
from raytx.admin.redrive import READERS_WARNING
from raytx.app_code.user_code import fresh_context
from raytx.application.app import App
from raytx.definitions.definition import DEADLINE_MS_MAX, Definition, newest
from raytx.definitions.flow import Flow
from raytx.errors import RaytxError
from raytx.limits import ITEM_CHARS_MAX
from raytx.orchestrator.core.policy.redrive_rules import CAUTIONS
from raytx.orchestrator.transaction_log.queries import STATES
from raytx.serve import documents
from raytx.serve.documents import KEY_HEADER
from raytx.serve.requests import CHANGES_LIMIT, SEARCH_LIMIT, SEARCH_LIMIT_MAX, WAIT_S, WAIT_S_MAX
from raytx.values.boxes import Box
from raytx.web_safety.pages import HEADERS, templates_of
from raytx.wire.ids import KEY_BYTES_MAX

Json = dict[str, Any]
Schemas = dict[tuple[type[BaseModel], JsonSchemaMode], Json]
_IN: Final = "validation"
_OUT: Final = "serialization"
VERSION: Final = "1"
_SCHEMAS: Final = "#/components/schemas/"
# This prefix on the API's own schema names prevents clashes with the app's models.
_OWN: Final = "raytx."
_INTRODUCTION: Final = (
    "Transactions across services: either all steps of a transaction commit, or none do. Retry a "
    f"request that had no answer with the same {KEY_HEADER}: the retry joins the original "
    "transaction."
)
_SUBMIT_STATUSES: Final = {
    "201": "Committed.",
    "200": "Aborted: nothing has changed, and `code` says why.",
    "202": "Not decided yet: look it up at Location. A flow that sleeps has `waiting`.",
    "409": "The key belongs to another input or flow.",
    "422": "The input is wrong; `field` says where.",
    "429": "Overloaded: retry after Retry-After seconds.",
    "503": "Unavailable: retry after Retry-After seconds.",
}
_START_STATUSES: Final = {
    "202": "The transaction is durable: look up its outcome at Location.",
    "409": "The key belongs to another input or flow, or a submit or cancel has left it aborted.",
    "422": _SUBMIT_STATUSES["422"],
    "503": "Not confirmed yet: retry after Retry-After seconds.",
}
_ANY_ROUTE: Final = {"403": "The token lacks the right.", "default": "Any other refusal."}
_LOOKUP_STATUSES: Final = {"200": "The transaction.", "404": "No transaction has this id or key."}
_SIGNAL_STATUSES: Final = {
    "202": "The event is durable.",
    "404": "E_UNKNOWN: there is no such transaction yet. E_UNKNOWN_EVENT: its flow does not have "
    "this event.",
    "409": "The event was already accepted with another body.",
    "410": "Too late: the wait has timed out, or the transaction is decided.",
    "422": "The body is wrong; `field` says where.",
}


class ApiPages:
    """Serves `/openapi.json`, and a `/docs` page that renders it without JavaScript."""

    def __init__(self, app: App) -> None:
        self._app = app

    async def start(self, _: Request) -> Response:
        return RedirectResponse("docs", 307)

    async def document(self, request: Request) -> Response:
        url = request.scope.get("root_path", "") or "/"
        return JSONResponse(self._document | {"servers": [{"url": url}]})

    async def page(self, request: Request) -> Response:
        templates = templates_of("raytx.serve")
        base = request.url.replace(path=request.scope.get("root_path", ""), query="")
        text = templates.get_template("docs.html").render(
            document=self._document, base=base, key_header=KEY_HEADER
        )
        return HTMLResponse(text, headers=HEADERS)

    @cached_property
    def _document(self) -> Json:
        return openapi_document(newest(self._app.flows), self._app)


def openapi_document(flows: Mapping[str, Definition], app: App | None = None) -> Json:
    """Build the OpenAPI document for the given flows and the app's events and queries.

    The document's paths are relative to the server's base path.
    """
    events = _events(app.flows if app else flows.values())
    queries = _queries(app)
    models, schemas = _model_schemas(
        [
            *(flow.input for flow in flows.values()),
            *(model for found in events.values() for model in found),
            *(query.request for query in queries.values()),
        ],
        [query.answer for query in queries.values()],
    )
    kinds = (
        documents.Transaction,
        documents.Event,
        documents.AcceptedEvent,
        documents.Started,
        documents.Redriven,
        documents.Page,
        documents.ChangePage,
        documents.Problem,
    )
    _, own = msgspec.json.schema_components(kinds, ref_template=f"{_SCHEMAS}{_OWN}{{name}}")
    schemas |= {f"{_OWN}{name}": schema for name, schema in own.items()}
    paths = {
        f"/v1/flows/{name}/{path}": {"post": describe(flow, models[flow.input, _IN])}
        for name, flow in flows.items()
        for path, describe in (("transactions", _submit), ("starts", _start))
    }
    return {
        "openapi": "3.1.0",
        "info": {"title": "raytx", "version": VERSION, "description": _INTRODUCTION},
        "paths": paths | _transaction_paths(events, models) | _query_paths(queries, models),
        "webhooks": {"outcome": {"post": _webhook()}},
        "components": {
            "schemas": schemas,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
        # A request has either no authentication or the bearer token.
        "security": [{}, {"token": []}],
    }


def _events(flows: Iterable[Definition]) -> dict[str, list[type[BaseModel]]]:
    """Return each event's models, including those of older flows that may still be sleeping."""
    found: dict[str, list[type[BaseModel]]] = {}
    for event in (event for flow in flows if isinstance(flow, Flow) for event in flow.events):
        if event.body_model not in found.setdefault(event.name, []):
            found[event.name].append(event.body_model)
    return found


def _queries(app: App | None) -> dict[tuple[str, str], Query]:
    if not app:
        return {}
    return {
        (service.name, name): query
        for service in app.services
        if isinstance(service, Service)
        for name, query in service.bound_queries.items()
    }


def _transaction_paths(events: Mapping[str, list[type[BaseModel]]], models: Schemas) -> Json:
    about = "The idempotency key, percent-encoded: a space is %20, and a bare + is refused."
    by_id = [_parameter("transaction", "path", "The id.", pattern="^[0-9a-f]{32}$")]
    by_key = [_parameter("key", "query", about)]
    paths: Json = {}
    for path, parameters, how in (
        ("/v1/transactions/{transaction}", by_id, "by id"),
        ("/v1/transactions", by_key, "by key"),
    ):
        note = "The first decision wins; the response says which it was."
        cancel = _operation(f"Cancel a transaction {how}", parameters, WAIT_S, note)
        cancel["responses"] |= _responses("Problem", {"410": "A step cannot be undone."})
        if parameters is by_id:
            cancel["responses"] |= _responses("Problem", {"409": "It has been redriven."})
        look_up = _operation(f"Look up a transaction {how}", [*parameters, _until()], 0)
        paths[path] = {"get": look_up}
        paths[f"{path}/cancel"] = {"post": cancel}
        for name, found in events.items():
            schemas = [models[model, _IN] for model in found]
            schema = schemas[0] if len(schemas) == 1 else {"anyOf": schemas}
            signal = _signal(f"Send the event {name} to a flow {how}", parameters, schema)
            paths[f"{path}/events/{name}"] = {"post": signal}
    return paths | {
        "/v1/transactions/{transaction}/redrive": {"post": _redrive(by_id)},
        "/v1/transactions/search": {"get": _search()},
        "/v1/changes": {"get": _changes()},
    }


def _redrive(parameters: list[Json]) -> Json:
    words = {"type": "string", "enum": list(CAUTIONS)}
    about = "; ".join(f"{word}: {text}" for word, text in CAUTIONS.items())
    statuses = {
        "202": "The new attempt is durable: look up its outcome at Location.",
        "404": "No transaction has this id.",
        "409": "Refused; `detail` says why, and whether `include` can allow it.",
        "503": "Paused, or not confirmed yet: retry after Retry-After seconds.",
    }
    return {
        "summary": "Run an aborted transaction again under its key",
        "description": "This needs a named token with the right `redrive`. A repeat starts "
        f"nothing, and returns the newest attempt. {READERS_WARNING}",
        "parameters": [
            *parameters,
            _parameter("reason", "query", "Stored with the action; percent-encoded."),
            _parameter(
                "include", "query", f"The refusals to waive. {about}.", type="array", items=words
            ),
        ],
        "responses": _responses("Redriven", statuses),
    }


def _changes() -> Json:
    statuses = {"200": "One page.", "410": "The position has expired, or a restore has lost it."}
    return {
        "summary": "Read committed transactions in the log's order",
        "description": "The page has only the flows that the token's right `changes` lists.",
        "parameters": [
            _parameter(
                "after", "query", "The last `position`, or `now`; omit it for the oldest commit."
            ),
            _integer(
                "limit",
                f"The page size; {CHANGES_LIMIT} by default.",
                minimum=1,
                maximum=SEARCH_LIMIT_MAX,
            ),
            _wait("How many seconds to wait for a change", 0),
        ],
        "responses": _responses("ChangePage", statuses),
    }


def _search() -> Json:
    about = "NAME=VALUE, percent-encoded. A transaction must have all the given labels."
    return {
        "summary": "List transactions, newest first",
        "description": "The list includes sleeping flows.",
        "parameters": [
            _parameter("label", "query", about, type="array", items={"type": "string"}),
            _parameter("state", "query", "The state.", enum=[*STATES, "open"]),
            _parameter("after", "query", "The `next` of the previous page."),
            _integer(
                "limit",
                f"The page size; {SEARCH_LIMIT} by default.",
                minimum=1,
                maximum=SEARCH_LIMIT_MAX,
            ),
            _parameter("flow", "query", "The name of a flow."),
        ],
        "responses": _responses("Page", {"200": "One page."}),
    }


def _signal(summary: str, parameters: list[Json], schema: Json) -> Json:
    about = (
        "Distinguishes events with the same name. It is percent-encoded, and a bare + is refused."
    )
    item = _parameter("item", "query", about, maxLength=ITEM_CHARS_MAX)
    wait = _wait("How many seconds to retry while the transaction is unknown", 0)
    return {
        "summary": summary,
        "description": "The first event of a name and item wins. It may be sent before the flow "
        "waits for it, and sending the same body again succeeds.",
        "parameters": [*parameters, item, wait],
        "requestBody": _body(schema),
        "responses": _responses("AcceptedEvent", _SIGNAL_STATUSES),
    }


def _query_paths(queries: Mapping[tuple[str, str], Query], models: Schemas) -> Json:
    paths = {}
    choices = []
    for (service, name), query in queries.items():
        request = models[query.request, _IN]
        wrong = "The request is wrong, or the query refused."
        summary = f"Query {name} at {service}"
        note = "Reads the committed state and the holds."
        operation = _read(summary, note, request, models[query.answer, _OUT], wrong)
        paths[f"/v1/services/{service}/queries/{name}"] = {"post": operation}
        names = {"service": {"const": service}, "query": {"const": name}}
        choices.append(_object(names, request=request))
    if choices:
        refusal = _object({"code": {"type": "string"}, "message": {"type": "string"}})
        answer = {"position": {"type": "integer"}, "answers": _map({}), "refused": _map(refusal)}
        snapshot = _read(
            "Run several queries as one snapshot",
            "The answers show each transaction completely or not at all. Choose a name for each "
            'query, and send {"queries": {"NAME": {"service": ..., "query": ..., "request": '
            "...}}}.",
            _object({"queries": _map({"oneOf": choices})}),
            _object(answer),
            "A query is wrong, or its service cannot take part in snapshots.",
        )
        paths["/v1/snapshots"] = {"post": snapshot}
    return paths


def _read(summary: str, description: str, request: Json, answer: Json, wrong: str) -> Json:
    found = {"description": "The answer.", "content": {"application/json": {"schema": answer}}}
    return {
        "summary": summary,
        "description": description,
        "parameters": [],
        "requestBody": _body(request),
        "responses": {"200": found} | _responses("Problem", {"422": wrong}),
    }


def _submit(flow: Definition, schema: Json) -> Json:
    key = _parameter(
        KEY_HEADER,
        "header",
        f"Names the transaction, 1 to {KEY_BYTES_MAX} bytes. The same key and body always refer "
        "to the same transaction.",
    )
    about = f"Time until the decision; {flow.deadline_ms} by default."
    deadline = _integer("deadline_ms", about, minimum=1, maximum=DEADLINE_MS_MAX)
    at = _parameter("at", "query", "When to start; by default, at once.", format="date-time")
    operation = _operation(f"Submit {flow.name}", [key, deadline, at, _until()], WAIT_S)
    operation["responses"] = _responses("Transaction", _SUBMIT_STATUSES)
    content: Json = {"schema": schema}
    # The flow may have no example, or an example that cannot be represented as JSON.
    with suppress(RaytxError, ValueError):
        example = fresh_context().run(lambda: flow.sample(0).model_dump_json(by_alias=True))
        content["example"] = json.loads(example)
    operation["requestBody"] = {"required": True, "content": {"application/json": content}}
    return operation


def _start(flow: Definition, schema: Json) -> Json:
    submit = _submit(flow, schema)
    return submit | {
        "summary": f"Start {flow.name} without a caller",
        "description": "Answers once the transaction is stored. No outage aborts it afterwards.",
        "parameters": [one for one in submit["parameters"] if one["name"] in (KEY_HEADER, "at")],
        "responses": _responses("Started", _START_STATUSES),
    }


def _operation(summary: str, parameters: list[Json], wait_s: int, description: str = "") -> Json:
    return {
        "summary": summary,
        "description": description,
        "parameters": [*parameters, _wait("How many seconds to wait for the outcome", wait_s)],
        "responses": _responses("Transaction", _LOOKUP_STATUSES),
    }


def _webhook() -> Json:
    return {
        "summary": "Sent to the configured URL when a transaction has its outcome",
        "description": "Signed as Standard Webhooks describes, and retried until the answer is a "
        "2xx. A retry has the same webhook-id; a different outcome has another.",
        "parameters": [],
        "requestBody": _body(_reference("Event")),
        "responses": {"2XX": {"description": "Accepted."}},
    }


def _wait(purpose: str, default_s: int) -> Json:
    about = f"{purpose}, at most {WAIT_S_MAX}; {default_s} by default."
    return _integer(
        "wait",
        f"{about} The header Prefer: wait=SECONDS does the same.",
        minimum=0,
        maximum=WAIT_S_MAX,
    )


def _integer(name: str, description: str, minimum: int, maximum: int) -> Json:
    return _parameter(name, "query", description, type="integer", minimum=minimum, maximum=maximum)


def _until() -> Json:
    description = "With `applied`, the wait also lasts until every service has applied the outcome."
    return _parameter("until", "query", description, enum=["outcome", "applied"])


def _body(schema: Json) -> Json:
    return {"required": True, "content": {"application/json": {"schema": schema}}}


def _object(required: Json, **optional: Json) -> Json:
    return {"type": "object", "properties": required | optional, "required": list(required)}


def _map(values: Json) -> Json:
    return {"type": "object", "additionalProperties": values}


def _parameter(name: str, place: str, description: str, **schema: Any) -> Json:
    required = place == "path" or name in {KEY_HEADER, "key"}
    return {
        "name": name,
        "in": place,
        "required": required,
        "description": description,
        "schema": {"type": "string", **schema},
    }


def _responses(document: str, statuses: Mapping[str, str]) -> Json:
    """Describe each status. A 2xx returns the given document, and other statuses a problem."""
    success = {"application/json": {"schema": _reference(document)}}
    failure = {"application/problem+json": {"schema": _reference("Problem")}}
    return {
        status: {"description": text, "content": success if status.startswith("2") else failure}
        for status, text in {**statuses, **_ANY_ROUTE}.items()
    }


def _reference(document: str) -> Json:
    return {"$ref": f"{_SCHEMAS}{_OWN}{document}"}


def _model_schemas(
    inputs: Iterable[type[BaseModel]], outputs: Iterable[type[BaseModel]]
) -> tuple[Schemas, Json]:
    # A user-defined type may have no JSON schema. In that case, the document allows any value.
    found: Schemas = {(model, _IN): {} for model in inputs}
    found |= {(model, _OUT): {} for model in outputs}
    described = []
    for model, mode in found:
        with suppress(Exception):
            model.model_json_schema(mode=mode)
            described.append((model, mode))
    by_model, definitions = models_json_schema(
        described, ref_template=f"{_SCHEMAS}{{model}}", schema_generator=_PortableSchema
    )
    return {key: by_model.get(key, {}) for key in found}, definitions.get("$defs", {})


class _PortableSchema(GenerateJsonSchema):
    """Omits schema features that pydantic accepts but OpenAPI tools reject."""

    def generate_inner(self, schema: Any) -> Json:
        # Describe a box's content in place, or client generators would define a class named `str`.
        is_box = schema["type"] == "model" and issubclass(schema["cls"], Box)
        return super().generate_inner(schema["schema"] if is_box else schema)

    def str_schema(self, schema: StringSchema) -> Json:
        found = super().str_schema(schema)
        try:
            re.compile(found.get("pattern", ""))
        except re.error:
            # pydantic uses Rust's regular expressions, whose classes such as \p{L} are not
            # portable.
            found["x-pattern"] = found.pop("pattern")
        return found

    def default_schema(self, schema: WithDefaultSchema) -> Json:
        found = super().default_schema(schema)
        if "default" in found and not _is_valid(found["default"], schema["schema"]):
            del found["default"]
        return found


def _is_valid(default: Any, schema: Any) -> bool:
    """Return whether a field's default would be valid input.

    This needs a check because pydantic does not validate defaults.
    """
    try:
        text = json.dumps(default, allow_nan=False)
        fresh_context().run(SchemaValidator(schema).validate_json, text, strict=True)
    except SchemaError:
        # The field refers to a definition outside of its schema.
        return default is not None or schema["type"] == "nullable"
    except Exception:  # noqa: BLE001 - the app's validators may raise anything
        return False
    return True
