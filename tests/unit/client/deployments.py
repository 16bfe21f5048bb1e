"""Stands in for the `Deployment` of a client that has the app."""

from types import SimpleNamespace
from typing import Any

from raytx.application.app import App, decimals_of, rules_of


def deployment_with(app: App, **attributes: Any) -> Any:
    return SimpleNamespace(
        app=app,
        own_app=lambda: app,
        app_for_inputs=lambda: app,
        app_or_outline=lambda: app,
        decimals=lambda: decimals_of(app).at_definition,
        hazard_rules=lambda: rules_of(app),
        **attributes,
    )
