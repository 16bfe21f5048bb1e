"""Notices whether a rollback reads `Call.reference`, which only its own step has.

A handler that prints, compares or copies the whole `Call` has not read it. A read from a copy
counts like one from the original.
"""

from __future__ import annotations

from dataclasses import astuple, dataclass
from typing import Any, Final
from weakref import WeakValueDictionary

from raytx.actors.runtime.handlers.call import Call


@dataclass(eq=False)
class ReferenceReads:
    """Watches a call and its copies, for as long as this object exists."""

    was_read: bool = False

    def watched(self, call: Call) -> Call:
        _WATCHERS[call.reference] = self
        return _WatchedCall(*astuple(call))


# By reference, so that a copy finds its watcher however it was made.
_WATCHERS: Final = WeakValueDictionary[str, ReferenceReads]()


class _WatchedCall(Call):
    __slots__ = ("_is_listing",)

    def __getattribute__(self, name: str) -> Any:
        value = super().__getattribute__(name)
        if name == "__dataclass_fields__":
            # Code that asks for the list of fields, such as `asdict`, then reads all of them.
            object.__setattr__(self, "_is_listing", True)
        elif name == "reference" and getattr(self, "_is_listing", False):
            object.__setattr__(self, "_is_listing", False)
        elif name == "reference" and (watcher := _WATCHERS.get(value)):
            watcher.was_read = True
        return value

    def __repr__(self) -> str:
        return repr(Call(*astuple(self)))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Call) and astuple(self) == astuple(other)

    def __hash__(self) -> int:
        return hash(astuple(self))

    def __reduce__(self) -> tuple[type[Call], tuple[Any, ...]]:
        return _WatchedCall, astuple(self)
