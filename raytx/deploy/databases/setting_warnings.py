"""Warns at a deploy of the settings with which a step could differ from the app's own code."""

from contextlib import suppress
from typing import Final

from raytx.actors.runtime.databases.attributes import has_engine
from raytx.actors.runtime.databases.dialect import dialect_of_options
from raytx.hazards.rules import Hazard
from raytx.orchestrator.application.app import App, rules_of
from raytx.orchestrator.errors import DefiniteError

CHECK_SETTINGS: Final = "check the database settings of service"


def setting_warnings(app: App) -> list[str]:
    """These never fail a deploy, and only share the name `ignored_setting` in `allow`."""
    found = []
    for name, service in app.databases.items():
        rules = rules_of(app, name)
        # These services run on the app's own connections.
        if name in app.web_services or has_engine(service):
            continue
        if Hazard.IGNORED_SETTING in rules.allowed:
            continue
        # The deploy's own check reports a wrong address.
        with suppress(DefiniteError):
            options = service.connection_options()
            if texts := list(dialect_of_options(options).setting_warnings(service, options)):
                ending = rules.how_to_allow(Hazard.IGNORED_SETTING)
                found.append(f"{CHECK_SETTINGS} {name!r}: {'; '.join(texts)}{ending}")
    return found
