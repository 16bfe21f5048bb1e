"""Makes a client with an `App` of its own encode inputs as the deployment would.

A client validates an input and fills in its defaults. A module that only the deployment imports may
have chosen the rounding, or may have loaded the settings from which a model takes a default.
"""

import decimal
import hashlib
import json
import sys
from collections.abc import Iterator
from contextlib import suppress

from pydantic import BaseModel

from raytx.application.app import App, decimals_of, imported_app, load_app, rules_of
from raytx.application.app_decimals import context_with, settings_of
from raytx.definitions.definition import Definition
from raytx.deploy.processes.child_process import Reporter, ask_importer
from raytx.storage.place import DeploymentRecord, InputRules


def input_rules_of(app: App, app_path: str) -> InputRules:
    decimals = settings_of(decimal_context_of(app, app_path))
    defaults = _defaults_by_flow(app)
    texts = sorted(_text_of(path, default) for _, path, default in defaults)
    digest = _digest(repr(texts)) if texts else ""
    allowed = sorted(map(str, rules_of(app).allowed))
    return InputRules(decimals, digest, _digests_by_field(defaults), allowed, shards_validate=True)


def adopt_decimals(record: DeploymentRecord, app: App, app_path: str) -> None:
    """Give an app the deployment's decimal context, unless it comes from the same module."""
    is_same = app_path == record.app and imported_app(app_path) is app
    if record.input_rules and not is_same:
        decimals_of(app).known = context_with(record.input_rules.decimals)


def fields_with_other_defaults(record: DeploymentRecord, app: App) -> list[str]:
    """A field that only one side has does not count, because a deploy may have added it."""
    deployed = record.input_rules.by_field if record.input_rules else {}
    own = _digests_by_field(_defaults_by_flow(app))
    return sorted(field for field in own.keys() & deployed.keys() if own[field] != deployed[field])


def _digests_by_field(defaults: list[tuple[Definition, str, object]]) -> dict[str, str]:
    return {
        f"{path.replace('.properties', '').replace('.$defs', '')} (version {flow.version})": (
            _digest(_text_of(path, default))
        )
        for flow, path, default in defaults
    }


def _defaults_by_flow(app: App) -> list[tuple[Definition, str, object]]:
    schemas = {model: _schema_of(model) for model in {flow.input for flow in app.flows}}
    return [
        (flow, path, default)
        for flow in app.flows
        for path, default in _defaults_in(schemas[flow.input], flow.name)
    ]


def _schema_of(model: type[BaseModel]) -> object:
    # A type of the user's may have no schema.
    with suppress(Exception):
        return model.model_json_schema()
    return None


def _defaults_in(schema: object, path: str) -> Iterator[tuple[str, object]]:
    if isinstance(schema, dict):
        if "default" in schema:
            yield path, schema["default"]
        for name, part in schema.items():
            yield from _defaults_in(part, f"{path}.{name}")


def _text_of(path: str, default: object) -> str:
    return json.dumps([path, default], sort_keys=True)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def decimal_context_of(app: App, app_path: str) -> decimal.Context:
    """Return the context that the app's module sets at import. The caller must not change it.

    If a context has been changed in this process, only an import in a new process can tell the
    app's settings from the program's. An app that cannot be imported there keeps the context in
    which it was defined.
    """
    decimals = decimals_of(app)
    if decimals.known is None:
        imported = import_afresh(app_path) if app_path and decimals.may_be_customised else None
        decimals.known = imported or decimals.at_definition
    return decimals.known


def import_afresh(app_path: str) -> decimal.Context | None:
    """Return the context that a module sets in a new process, or None if its import fails."""
    text = ask_importer(__spec__.name, [app_path])
    return context_with(json.loads(text)) if text else None


if __name__ == "__main__":
    _context = decimals_of(load_app(sys.argv[1])).live
    Reporter(int(sys.argv[2])).result(json.dumps(settings_of(_context)))
