"""Reads the names of raytx's own modules in stored data, which names its app and its classes.

Add an entry when you move an app, or a class that a user's value may contain.
"""

from typing import Final

# The first data formats name an app in these packages without the prefix `raytx.`.
OLD_NAMES: Final = frozenset({"actors", "loadgen", "orchestrator"})
# Stored module names without `raytx.`, and where each has moved.
_MOVED: Final = {
    # Modules with an app.
    "actors.orders": "actors.shop",
    "orchestrator.checkers.list_append": "checkers.list_append",
    # Modules with public classes.
    "actors.example_support.models": "actors.models",
    "actors.runtime.operation": "actors.runtime.handlers.operation",
    "actors.runtime.quantities": "actors.runtime.handler_state.quantities",
    "actors.runtime.stored_state.quantities": "actors.runtime.handler_state.quantities",
    "orchestrator.client.handle": "client.handle",
    "orchestrator.core.retry": "orchestrator.retry",
    "orchestrator.core.saga": "orchestrator.definitions.definition",
    "orchestrator.core.settings": "orchestrator.definitions.settings",
    "orchestrator.core.tx": "orchestrator.definitions.tx",
    "orchestrator.definitions.saga": "orchestrator.definitions.definition",
    "orchestrator.runtime.participant": "orchestrator.application.participant",
    "orchestrator.runtime.schedule": "orchestrator.application.schedule",
}


def current_name(stored: str) -> str:
    """Return the current name of one of raytx's modules, stored with or without `raytx.`."""
    name = stored.removeprefix("raytx.")
    return f"raytx.{_MOVED.get(name, name)}"
