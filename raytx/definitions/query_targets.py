"""Asks a service for the queries and `perform_` handlers that a flow may await."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from raytx.errors import DefiniteError
from raytx.wire.step_names import PIVOT_PREFIX

# The fake of a provider has this attribute, so that a flow can await its handlers on state too.
FAKES_PROVIDER: Final = "_raytx_fakes_provider"


def query_steps_of(service: object) -> Mapping[str, Any]:
    """Return the operations of a service's query steps, by their stored names."""
    bind = getattr(type(service), "_raytx_query_steps", None)
    return bind(service) if bind else {}


def pivots_of(service: Any) -> Mapping[str, Any]:
    """Return a provider's `perform_` operations as steps that vote, by their stored names."""
    is_fake = hasattr(service, FAKES_PROVIDER)
    return {
        PIVOT_PREFIX + name: replace(operation, name=PIVOT_PREFIX + name, prepares=True)
        for name, operation in service.bound.items()
        if (operation.is_async or is_fake) and not operation.prepares
    }


def why_no_query_step(handler: object) -> str:
    """Return why a service's method `query_x` cannot be a step, or "" for any other handler."""
    service = getattr(handler, "__self__", None)
    method: str = getattr(handler, "__name__", "")
    bind = getattr(type(service), "_raytx_query_step", None)
    if bind is None or not method.startswith("query_") or not hasattr(service, method):
        return ""
    try:
        bind(service, method.removeprefix("query_"))
    except DefiniteError as error:
        return error.message
    return ""
