"""Finds the fields that a new release requires of callers, but that the deployed one does not."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from pydantic import BaseModel

from raytx.application.app import App
from raytx.application.input_shape import Shape
from raytx.definitions.definition import newest
from raytx.definitions.flow import Flow

Schema = dict[str, Any]
# The JSON schemas of the values that callers send, by a description such as "the input of order".
CallerSchemas = dict[str, Schema]


def caller_schemas(app: App) -> CallerSchemas:
    found = {}
    for subject, model in _caller_models(app):
        # A type of the user's may have no schema.
        with suppress(Exception):
            found[subject] = model.model_json_schema()
    return found


def recorded_schemas(shapes: Mapping[str, Shape]) -> CallerSchemas:
    """Stand in for code that cannot be imported any more: callers send the inputs' known fields."""
    return {
        _input_of(flow): {
            "properties": {},
            "required": [field for model in shape[""][""] for field in shape[model]],
        }
        for flow, shape in shapes.items()
        if shape
    }


def required_field_warnings(before: CallerSchemas, after: CallerSchemas) -> Iterator[str]:
    for subject in sorted(before.keys() & after.keys()):
        if fields := sorted(set(_newly_required(before[subject], after[subject]))):
            noun = "fields" if len(fields) > 1 else "field"
            named = f"{noun} {', '.join(map(repr, fields))}"
            yield (
                f"{subject} has the new required {named}, so callers that were written for the "
                "deployed code will be refused with E_INVALID_INPUT: add a default until they have "
                "been updated"
            )


def _input_of(flow: str) -> str:
    return f"the input of {flow}"


def _caller_models(app: App) -> Iterator[tuple[str, type[BaseModel]]]:
    for name, flow in newest(app.flows).items():
        yield _input_of(name), flow.input
        if isinstance(flow, Flow):
            for event in flow.events:
                yield f"the event {event.name} of {name}", event.body_model
    for service in app.services:
        for name, query in getattr(service, "bound_queries", {}).items():
            yield f"the query {name} of {service.name}", query.request


def _newly_required(before: Schema, after: Schema) -> Iterator[str]:
    """Yield the paths of such fields. A model that callers could not send before has none."""
    waiting = [("", before, after)]
    seen = set[tuple[int, int]]()
    while waiting:
        path, old_value, new_value = waiting.pop(0)
        olds = list(_models(old_value, dict(before.get("$defs", {}))))
        news = list(_models(new_value, dict(after.get("$defs", {}))))
        for old in olds:
            same = [
                candidate
                for candidate in news
                if len(news) == 1 or candidate.get("title") == old.get("title")
            ]
            if not same:
                continue
            new = same[0]
            if (id(old), id(new)) in seen:
                continue
            seen.add((id(old), id(new)))
            had = old.get("required", ())
            yield from (path + name for name in new.get("required", ()) if name not in had)
            waiting += [
                (f"{path}{name}.", value, new["properties"].get(name))
                for name, value in old["properties"].items()
            ]


def _models(schema: Any, unvisited: Schema) -> Iterator[Schema]:
    """Yield the models that a value or its items may be."""
    if not isinstance(schema, dict):
        return
    if "properties" in schema:
        yield schema
        return
    parts = [part for word in ("anyOf", "oneOf", "prefixItems") for part in schema.get(word, ())]
    referred = unvisited.pop(schema.get("$ref", "").rpartition("/")[2], None)
    for part in (referred, schema.get("items"), schema.get("additionalProperties"), *parts):
        yield from _models(part, unvisited)
