"""Reads a service's `keys_kept_ms`, the time for which its provider remembers a key."""

from collections.abc import Iterable
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final

from raytx.definitions.flow import flows_run_by
from raytx.definitions.service_kind import ServiceKind
from raytx.retry import CALL_MS_MAX

# No longer default is safe, because some providers do forget their keys this soon.
KEYS_KEPT_MS_DEFAULT: Final = 30 * 60_000
FOR_EVER_MS: Final = 1 << 62
IGNORED_KEYS_KEPT: Final = (
    "`keys_kept_ms` is ignored, because it is neither a timedelta nor a number of ms from 0 on: "
    "for a day, write `keys_kept_ms = timedelta(days=1)`"
)


def keys_kept_ms_of(service: object) -> int:
    """Return the service's time, or the default if it sets no valid one."""
    found = _in_ms(_declared(service))
    return KEYS_KEPT_MS_DEFAULT if found is None else found


def kept_by_providers(services: Iterable[Any]) -> dict[str, int]:
    """Return the `keys_kept_ms` of each service that calls a provider, by name."""
    return {service.name: keys_kept_ms_of(service) for service in filter(_has_provider, services)}


def call_limits_of_providers(services: Iterable[Any]) -> dict[str, int]:
    """Return the `call_ms_max` of the same services."""
    return {
        service.name: getattr(service, "call_ms_max", CALL_MS_MAX)
        for service in filter(_has_provider, services)
    }


def shortest_keys_kept_ms(services: Iterable[Any]) -> int:
    return min(kept_by_providers(services).values(), default=FOR_EVER_MS)


def has_invalid_keys_kept(service: object) -> bool:
    value = _declared(service)
    return value is not None and _in_ms(value) is None


def _has_provider(service: Any) -> bool:
    if service.raytx_kind is ServiceKind.DATABASE:
        return False
    return bool(service.external_operations()) and not flows_run_by(service)


def _in_ms(value: object) -> int | None:
    if isinstance(value, timedelta):
        value = value / timedelta(milliseconds=1)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    return int(min(value, FOR_EVER_MS)) if value >= 0 else None


def _declared(service: object) -> object:
    # A property of the app may raise anything.
    with suppress(Exception):
        return getattr(service, "keys_kept_ms", None)
    return None
