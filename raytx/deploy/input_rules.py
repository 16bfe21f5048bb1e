"""Lets a client that does without a set-up module encode inputs as the deployment would.

A client validates an input and fills in its defaults. The set-up module may have chosen the
rounding, or may have loaded the settings from which a model takes a default.
"""

import hashlib
import json
from collections.abc import Iterator
from contextlib import suppress

from raytx.deploy.decimal_context import decimal_context_of
from raytx.orchestrator.application.app import App, decimals_of
from raytx.orchestrator.application.app_decimals import context_with, settings_of
from raytx.orchestrator.errors import config_error
from raytx.orchestrator.storage.place import DeploymentRecord, InputRules


def input_rules_of(app: App, app_path: str) -> InputRules:
    decimals = settings_of(decimal_context_of(app, app_path))
    return InputRules(decimals, _digest_of_defaults(app))


def adopt_decimals(record: DeploymentRecord, app: App, app_path: str) -> None:
    """Give an app the deployment's decimal context, unless it comes from the same module."""
    if app_path != record.app and record.input_rules:
        decimals_of(app).known = context_with(record.input_rules.decimals)


def check_defaults(record: DeploymentRecord, app: App) -> None:
    if record.input_rules and record.input_rules.defaults != _digest_of_defaults(app):
        raise config_error(
            "app: this program's inputs have other defaults than the deployment's: load the same "
            'settings, or start the deployment and its clients with the same app="MODULE:APP"',
            "app",
        )


def _digest_of_defaults(app: App) -> str:
    """Return "" if no input has a default."""
    defaults: list[str] = []
    for saga in app.sagas:
        # A type of the user's may have no schema.
        with suppress(Exception):
            defaults += _defaults_in(saga.input.model_json_schema(), saga.name)
    return hashlib.sha256(repr(sorted(defaults)).encode()).hexdigest() if defaults else ""


def _defaults_in(schema: object, path: str) -> Iterator[str]:
    if isinstance(schema, dict):
        if "default" in schema:
            yield json.dumps([path, schema["default"]], sort_keys=True)
        for name, part in schema.items():
            yield from _defaults_in(part, f"{path}.{name}")
