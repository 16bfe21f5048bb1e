"""Writes the results of steps and the answers of queries in the JSON form of their models.

A client gets both as plain data, which has lost the aliases and JSON serializers of the model.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from pydantic import BaseModel

from raytx.actors.runtime.query import Query
from raytx.actors.service import Service
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.values.codec import is_plain_in_json, stored_reader, to_plain
from raytx.orchestrator.values.json_documents import json_form, redacted_form
from raytx.orchestrator.values.redaction import redact


def json_results(
    app: App, saga: str, results: Mapping[str, Any], *, redacted: bool = False
) -> dict[str, Any]:
    """Convert an outcome's results, by step name; `saga` may be "" unless `needs_saga`."""
    return {
        step: json_value(_result_models(app, saga, step), result, redacted=redacted)
        for step, result in results.items()
    }


def needs_saga(app: App, steps: Iterable[str]) -> bool:
    """Return whether the JSON form of these steps' results depends on their saga."""
    forms = (
        {None if is_plain_in_json(model) else model for model in _result_models(app, "", step)}
        for step in steps
    )
    return any(len(found) > 1 for found in forms)


def json_value(models: Iterable[type[BaseModel]], plain: Any, *, redacted: bool = False) -> Any:
    """Convert plain data with the first of the models that reads it back unchanged.

    If none does, because the model was edited since, the data stays plain so that no field is lost.
    """
    for model in models:
        if is_plain_in_json(model):
            break
        # The app's validators and serializers may raise anything
        with suppress(Exception):
            value = stored_reader(model)(plain)
            if to_plain(value) == plain:
                return redacted_form(value) if redacted else json_form(value)
    return redact(plain) if redacted else plain


def query_of(app: App, service: str, name: str) -> Query | None:
    found = app.by_service.get(service)
    return found.bound_queries.get(name) if isinstance(found, Service) else None


def _result_models(app: App, saga: str, step_name: str) -> list[type[BaseModel]]:
    """The result models of the steps with this name, those of newer versions first."""
    models = []
    for one in sorted(app.sagas, key=lambda one: -one.version):
        step = one.by_name.get(step_name) if saga in ("", one.name) else None
        if step is not None and isinstance(service := app.by_service[step.service], Service):
            models.append(service.bound[step.operation].result)
    return models
