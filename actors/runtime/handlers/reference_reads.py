"""Notices whether a rollback reads `Call.reference`, which only its own step has.

A handler that prints, compares or copies the whole `Call` has not read it. A read from a copy
counts like one from the original.
"""

from __future__ import annotations

from dataclasses import astuple, fields
from typing import Any, Final
from weakref import WeakValueDictionary

from raytx.actors.runtime.handlers.call import Call

_FIELDS: Final = [field.name for field in fields(Call)]


class ReferenceReads:
    """Watches a call and its copies, for as long as this object exists.

    Code such as `asdict` asks for the list of fields, and then reads them in order. Its read of the
    reference is discounted only once the copy is complete.
    """

    def __init__(self) -> None:
        self._reads = 0
        # The fields that were read since the list was asked for; None unless a copy is under way.
        self._copied: list[str] | None = None

    @property
    def was_read(self) -> bool:
        return self._reads > 0

    def watched(self, call: Call) -> Call:
        _WATCHERS[call.reference] = self
        return _WatchedCall(*astuple(call))

    def note_access(self, name: str) -> None:
        if name == "reference":
            self._reads += 1
        if name == "__dataclass_fields__":
            self._copied = []
        elif name in _FIELDS and self._copied is not None:
            self._copied.append(name)
            if self._copied == _FIELDS:
                self.end_copy()

    def end_copy(self) -> None:
        if self._copied and self._copied[0] == "reference":
            self._reads -= 1
        self._copied = None


# By reference, so that a copy finds its watcher however it was made.
_WATCHERS: Final = WeakValueDictionary[str, ReferenceReads]()


class _WatchedCall(Call):
    __slots__ = ()

    def __init__(self, reference: str, *values: Any, **named: Any) -> None:
        super().__init__(reference, *values, **named)
        # `replace` reads only the fields that it keeps.
        if watcher := _WATCHERS.get(reference):
            watcher.end_copy()

    def __getattribute__(self, name: str) -> Any:
        if watcher := _WATCHERS.get(super().__getattribute__("reference")):
            watcher.note_access(name)
        return super().__getattribute__(name)

    def __repr__(self) -> str:
        return repr(Call(*astuple(self)))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Call) and astuple(self) == astuple(other)

    def __hash__(self) -> int:
        return hash(astuple(self))

    def __reduce__(self) -> tuple[type[Call], tuple[Any, ...]]:
        return _WatchedCall, astuple(self)
