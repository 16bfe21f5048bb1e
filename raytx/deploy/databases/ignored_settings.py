"""Refuses the database settings with which a step could differ from the app's own code."""

from raytx.actors.runtime.databases.attributes import has_engine
from raytx.actors.runtime.databases.dialect import dialect_of_options
from raytx.hazards.rules import Hazard
from raytx.orchestrator.application.app import App, rules_of
from raytx.orchestrator.errors import config_error


def refuse_ignored_settings(app: App) -> None:
    """Raise E_CONFIG for the first service that has some, and does not allow that."""
    for name, service in app.databases.items():
        rules = rules_of(app, name)
        # These services run on the app's own connections.
        if name in app.web_services or has_engine(service):
            continue
        if not rules.refuses(Hazard.IGNORED_SETTING):
            continue
        options = service.connection_options()
        if texts := list(dialect_of_options(options).ignored_settings(service, options)):
            text = f"check the database settings of service {name!r}: {'; '.join(texts)}"
            raise config_error(rules.refusal(Hazard.IGNORED_SETTING, text))
