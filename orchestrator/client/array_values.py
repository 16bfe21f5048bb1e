"""Converts the values of numpy and pandas into the Python values that models accept."""

import operator
from typing import Any


def as_python(value: Any) -> Any:
    """Convert numpy and pandas values to built-in types, without importing either library."""
    try:
        return _converted(value, {})
    except RecursionError:
        return value


def _converted(value: Any, known: dict[int, Any]) -> Any:
    if isinstance(value, (dict, list, tuple)):
        if id(value) not in known:
            # Register the value before converting it, because the value may contain itself.
            known[id(value)] = value
            known[id(value)] = _converted_parts(value, known)
        return known[id(value)]
    library = type(value).__module__.partition(".")[0]
    if library == "numpy":
        return _from_numpy(value)
    return _from_pandas(value) if library == "pandas" else value


def _converted_parts(value: Any, known: dict[int, Any]) -> Any:
    is_dict = isinstance(value, dict)
    old = [*value, *value.values()] if is_dict else value
    new = [_converted(item, known) for item in old]
    if all(map(operator.is_, new, old)):
        return value
    return dict(zip(new[: len(value)], new[len(value) :], strict=True)) if is_dict else new


def _from_numpy(value: Any) -> Any:
    kind = getattr(getattr(value, "dtype", None), "kind", "")
    # Python's times have no nanoseconds, so numpy would return an integer for such a value.
    if kind and kind in "mM":
        value = value.astype(f"{'timedelta' if kind == 'm' else 'datetime'}64[us]")
    return value.tolist() if hasattr(value, "tolist") else value


def _from_pandas(value: Any) -> Any:
    if type(value).__name__ in ("NaTType", "NAType"):
        return None
    for name in ("to_pydatetime", "to_pytimedelta"):
        if hasattr(value, name):
            return getattr(value, name)()
    return value
