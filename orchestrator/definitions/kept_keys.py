"""Reads a service's `keys_kept_ms`, the time for which its provider remembers a key."""

from contextlib import suppress
from datetime import timedelta
from typing import Final

_FOR_EVER_MS: Final = 1 << 62
IGNORED_KEYS_KEPT: Final = (
    "`keys_kept_ms` is ignored, because it is no positive number of ms or timedelta: for a day, "
    "write `keys_kept_ms = 24 * 3_600_000`"
)


def keys_kept_ms_of(service: object) -> int:
    """Return 0 if the service sets no valid time."""
    value = _declared(service)
    if isinstance(value, timedelta):
        value = value // timedelta(milliseconds=1)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return 0
    return int(min(value, _FOR_EVER_MS)) if value >= 1 else 0


def has_invalid_keys_kept(service: object) -> bool:
    return _declared(service) is not None and not keys_kept_ms_of(service)


def _declared(service: object) -> object:
    # A property of the app may raise anything.
    with suppress(Exception):
        return getattr(service, "keys_kept_ms", None)
    return None
