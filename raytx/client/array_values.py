"""Converts the values of numpy and pandas into the Python values that models accept."""

import operator
from typing import Any, TypeVar, cast

T = TypeVar("T")


def plain(argument: T) -> T:
    """Return text or a number as its built-in type, which is the only one that can be sent."""
    if isinstance(argument, str):
        # `str()` of a `(str, Enum)` member would give its name instead of its value.
        return cast("T", str.__str__(argument))
    if isinstance(argument, int) and not isinstance(argument, bool):
        return cast("T", int(argument))
    return cast("T", as_python(argument))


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
        # An array of objects, such as a column of lists in Ray Data, may contain further arrays.
        has_objects = getattr(getattr(value, "dtype", None), "hasobject", False)
        return _converted(_from_numpy(value), {}) if has_objects else _from_numpy(value)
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
