"""Stand-ins for a driver's connections and cursors, which libraries take for the real ones."""

from collections.abc import Callable, Iterator
from functools import cache, wraps
from pkgutil import resolve_name
from typing import Any, Final, Self

from .. import patches

SENDERS: Final = frozenset(
    {"execute", "executemany", "callproc", "copy", "stream", "copy_from", "copy_to", "copy_expert"}
)
# These functions hand a connection or a cursor to compiled code, which rejects a proxy.
_COMPILED: Final = (
    "psycopg2.extensions:quote_ident",
    "psycopg2.extensions:register_type",
    "psycopg2._json:register_type",
    "psycopg2._range:register_type",
    "psycopg2.sql:Literal.as_string",
)


@cache
def let_psycopg2_take_proxies() -> None:
    def real(value: Any) -> Any:
        return vars(value)["_real"] if isinstance(value, Proxy) else value

    def unwrapping(function: Callable[..., Any]) -> Callable[..., Any]:
        return wraps(function)(lambda *values, **options: function(*map(real, values), **options))

    for target in _COMPILED:
        patches.install(target, unwrapping(resolve_name(target)))


class Proxy:
    """Passes on all attributes but those that a subclass defines or puts into `vars`."""

    _real: Any

    def __init__(self, real: Any, **own: Any) -> None:
        vars(self).update(own, _real=real)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._real, name, value)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Pass the type checks of libraries that register their adapters on a connection."""
        return type(self._real)


class CursorProxy(Proxy):
    """A cursor that calls `send(method, ...)` for each statement, and belongs to `connection`."""

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._real, name)
        if name not in SENDERS:
            return found

        def method(*values: Any, **options: Any) -> Any:
            result = self.send(found, *values, **options)
            return self if result is self._real else result

        return method

    def __iter__(self) -> Iterator[Any]:
        return iter(self._real)

    def __next__(self) -> Any:
        return next(self._real)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._real.close()
