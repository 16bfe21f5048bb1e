"""The OpenAPI document of the HTTP API, made from the app's sagas, and the page that shows it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any, Final

import msgspec
from jinja2 import Environment, PackageLoader, StrictUndefined
from pydantic import BaseModel
from pydantic.errors import PydanticUserError
from pydantic.json_schema import GenerateJsonSchema, models_json_schema
from pydantic_core import SchemaError, SchemaValidator
from pydantic_core.core_schema import StringSchema, WithDefaultSchema
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, RedirectResponse, Response

from raytx.orchestrator.console.security import HEADERS
from raytx.orchestrator.core.ids import KEY_BYTES_MAX
from raytx.orchestrator.core.saga import DEADLINE_MS_MAX, Saga
from raytx.orchestrator.errors import RaytxError
from raytx.orchestrator.serve.documents import KEY_HEADER, Event, Problem, Transaction
from raytx.orchestrator.serve.requests import WAIT_S, WAIT_S_MAX
from raytx.orchestrator.user_code import fresh_context

Json = dict[str, Any]
VERSION: Final = "1"
_SCHEMAS: Final = "#/components/schemas/"
# Before the names of our own schemas, so that an app's model may have the same name
_OWN: Final = "raytx."
_INTRODUCTION: Final = (
    "Transactions across services: all steps of one are committed, or none is. Retry a request "
    f"that had no answer with the same {KEY_HEADER}: it joins the first one."
)


class ApiPages:
    """`/openapi.json`, and `/docs`, which shows it without a script."""

    def __init__(self, sagas: Mapping[str, Saga]) -> None:
        self._sagas = sagas

    async def start(self, _: Request) -> Response:
        return RedirectResponse("docs", 307)

    async def document(self, request: Request) -> Response:
        return JSONResponse(self._document | _servers(request))

    async def page(self, request: Request) -> Response:
        templates = Environment(
            loader=PackageLoader("raytx.orchestrator.serve"),
            autoescape=True,
            undefined=StrictUndefined,
            trim_blocks=True,
            lstrip_blocks=True,
        )
        templates.filters["pretty"] = lambda value: json.dumps(value, indent=2, ensure_ascii=False)
        base = request.url.replace(path=request.scope.get("root_path", ""), query="")
        text = templates.get_template("docs.html").render(
            document=self._document, base=base, key_header=KEY_HEADER
        )
        return HTMLResponse(text, headers=HEADERS)

    @cached_property
    def _document(self) -> Json:
        return openapi_document(self._sagas)


def openapi_document(sagas: Mapping[str, Saga]) -> Json:
    """The OpenAPI document for these sagas, by name; its paths are relative to the server's."""
    inputs, schemas = _input_schemas(saga.input for saga in sagas.values())
    _, own = msgspec.json.schema_components(
        (Transaction, Event, Problem), ref_template=f"{_SCHEMAS}{_OWN}{{name}}"
    )
    schemas |= {f"{_OWN}{name}": schema for name, schema in own.items()}
    by_id = [_parameter("transaction", "path", "The id.", type="string", pattern="^[0-9a-f]{32}$")]
    by_key = [
        _parameter(
            "key",
            "query",
            "The idempotency key, percent-encoded: a space is %20, and a bare + is refused.",
            type="string",
        )
    ]
    paths = {
        f"/v1/sagas/{name}/transactions": {"post": _submit(saga, inputs[saga.input])}
        for name, saga in sagas.items()
    }
    for path, parameters, how in (
        ("/v1/transactions/{transaction}", by_id, "by id"),
        ("/v1/transactions", by_key, "by key"),
    ):
        note = "The first decision wins; the response says which it was."
        cancel = _operation(f"Cancel a transaction {how}", parameters, WAIT_S, note)
        paths[path] = {"get": _operation(f"Look up a transaction {how}", parameters, 0)}
        paths[f"{path}/cancel"] = {"post": cancel}
    return {
        "openapi": "3.1.0",
        "info": {"title": "raytx", "version": VERSION, "description": _INTRODUCTION},
        "paths": paths,
        "webhooks": {"outcome": {"post": _webhook()}},
        "components": {
            "schemas": schemas,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
        # Either none, or the token
        "security": [{}, {"token": []}],
    }


def _submit(saga: Saga, schema: Json) -> Json:
    key = _parameter(
        KEY_HEADER,
        "header",
        f"Names the transaction, 1 to {KEY_BYTES_MAX} bytes. The same key and body is the same "
        "transaction.",
        type="string",
    )
    deadline = _parameter(
        "deadline_ms",
        "query",
        f"Time until the decision; {saga.deadline_ms} by default.",
        type="integer",
        minimum=1,
        maximum=DEADLINE_MS_MAX,
    )
    operation = _operation(f"Submit {saga.name}", [key, deadline], WAIT_S)
    answers = {
        "201": "Committed.",
        "200": "Aborted: nothing has changed, and `code` says why.",
        "202": "Started but not decided yet. Look it up at Location.",
    }
    operation["responses"] = {
        status: _response(text, "Transaction") for status, text in answers.items()
    } | {
        "409": _response("The key belongs to another input or saga.", "Problem"),
        "422": _response("The input is wrong; `field` says where.", "Problem"),
        "429": _response("Overloaded: retry after Retry-After seconds.", "Problem"),
        "503": _response("Unavailable: retry after Retry-After seconds.", "Problem"),
        "default": _response("Any other refusal.", "Problem"),
    }
    content: Json = {"schema": schema}
    # The saga may have no example, or one that JSON cannot show
    with suppress(RaytxError, ValueError):
        example = fresh_context().run(lambda: saga.sample(0).model_dump_json(by_alias=True))
        content["example"] = json.loads(example)
    operation["requestBody"] = {"required": True, "content": {"application/json": content}}
    return operation


def _operation(summary: str, parameters: list[Json], wait_s: int, description: str = "") -> Json:
    wait = _parameter(
        "wait",
        "query",
        f"How many seconds to wait for the outcome, at most {WAIT_S_MAX}; {wait_s} by default. The "
        "header Prefer: wait=SECONDS does the same.",
        type="integer",
        minimum=0,
        maximum=WAIT_S_MAX,
    )
    return {
        "summary": summary,
        "description": description,
        "parameters": [*parameters, wait],
        "responses": {
            "200": _response("The transaction.", "Transaction"),
            "404": _response("No transaction has this id or key.", "Problem"),
            "default": _response("Any other refusal.", "Problem"),
        },
    }


def _webhook() -> Json:
    return {
        "summary": "Sent to the configured URL when a transaction has its outcome",
        "description": "Signed as Standard Webhooks describes, and retried until the answer is a "
        "2xx. A retry has the same webhook-id; a different outcome has another.",
        "parameters": [],
        "requestBody": {
            "required": True,
            "content": {"application/json": {"schema": _reference("Event")}},
        },
        "responses": {"2XX": {"description": "Accepted."}},
    }


def _parameter(name: str, place: str, description: str, **schema: Any) -> Json:
    required = place == "path" or name in {KEY_HEADER, "key"}
    return {
        "name": name,
        "in": place,
        "required": required,
        "description": description,
        "schema": schema,
    }


def _response(description: str, document: str) -> Json:
    kind = "application/problem+json" if document == "Problem" else "application/json"
    return {"description": description, "content": {kind: {"schema": _reference(document)}}}


def _reference(document: str) -> Json:
    return {"$ref": f"{_SCHEMAS}{_OWN}{document}"}


def _servers(request: Request) -> Json:
    return {"servers": [{"url": request.scope.get("root_path", "") or "/"}]}


def _input_schemas(models: Iterable[type[BaseModel]]) -> tuple[dict[type[BaseModel], Json], Json]:
    """The schema of each model, and those that they refer to by name."""
    found: dict[type[BaseModel], Json] = {}
    described = []
    for model in models:
        # A type of the user's may have no schema: then anything is described as allowed
        found[model] = {}
        try:
            model.model_json_schema()
        except (PydanticUserError, RecursionError):
            continue
        described.append(model)
    by_model, definitions = models_json_schema(
        [(model, "validation") for model in dict.fromkeys(described)],
        ref_template=f"{_SCHEMAS}{{model}}",
        schema_generator=_PortableSchema,
    )
    found |= {model: schema for (model, _), schema in by_model.items()}  # type: ignore[misc]
    return found, definitions.get("$defs", {})


class _PortableSchema(GenerateJsonSchema):
    """Leaves out what pydantic accepts in a model and OpenAPI tools reject in a schema."""

    def str_schema(self, schema: StringSchema) -> Json:
        found = super().str_schema(schema)
        try:
            re.compile(found.get("pattern", ""))
        except re.error:
            # pydantic's regular expressions are Rust's, with classes such as \p{L}
            found["x-pattern"] = found.pop("pattern")
        return found

    def default_schema(self, schema: WithDefaultSchema) -> Json:
        found = super().default_schema(schema)
        if "default" in found and not _is_valid(found["default"], schema["schema"]):
            del found["default"]
        return found


def _is_valid(default: Any, schema: Any) -> bool:
    """Whether a caller could send a field's default; pydantic does not validate defaults."""
    try:
        text = json.dumps(default, allow_nan=False)
        fresh_context().run(SchemaValidator(schema).validate_json, text, strict=True)
    except SchemaError:
        # The field refers to a definition outside of its schema
        return default is not None or schema["type"] == "nullable"
    except Exception:  # noqa: BLE001 - the app's validators may raise anything
        return False
    return True
