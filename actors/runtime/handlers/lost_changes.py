"""Points out a handler that changes its copy of a value, as in `state[key]["balance"] -= 30`.

Such a change is not stored. It is reported rather than written back or refused, because a handler
may use a copy as scratch space. Only the first calls of each handler pay for this check.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import wraps
from itertools import count, islice
from traceback import FrameSummary, StackSummary
from typing import Any, Final

from raytx.actors.runtime.handler_state.quantities import Hold
from raytx.actors.runtime.handler_state.state import Pairs, State, encode_value
from raytx.actors.runtime.handlers.operation import Operation, with_wrapped_handlers
from raytx.orchestrator.app_code.user_code import app_line
from raytx.orchestrator.definitions.no_result import NoResult
from raytx.orchestrator.values.boxes import unboxed
from raytx.orchestrator.values.comparison import fields_of, is_record
from raytx.orchestrator.values.plain import parts_of
from raytx.orchestrator.values.value_types import packed_natively

# How many calls of a handler are watched, and how many copies and parts of values in each call.
CALLS_MAX = 1_000
COPIES_MAX = 100
PARTS_MAX = 1_000
_CONTAINERS: Final = (dict, list, set, tuple, bytearray)
_OWN_MODULES: Final = (__name__, State.__module__, Mapping.__module__)


def reporting_lost_changes(
    service: Any, operations: Mapping[str, Operation], report: Callable[[str], None]
) -> dict[str, Operation]:
    """Wrap the handlers that take the state. Each line that loses a change is reported once."""
    if service.raytx_kind.uses_sql:
        return dict(operations)
    return with_wrapped_handlers(operations, lambda handler: _watching(handler, report))


def _watching(handler: Callable[..., Any], report: Callable[[str], None]) -> Callable[..., Any]:
    calls = count()
    reported = set[str]()

    @wraps(handler)
    def call(state: State, *arguments: Any) -> Any:
        if next(calls) >= CALLS_MAX:
            return handler(state, *arguments)
        watched = _WatchedState(state)
        result = handler(watched, *arguments)
        if isinstance(result, NoResult):
            return result
        for line in watched.lost_changes(result):
            if line not in reported:
                reported.add(line)
                report(
                    f"a handler changes its copy of a value, but does not store the change{line}: "
                    "assign the changed value back with `state[key] = value`, or copy the value "
                    "first if you use it only as scratch space"
                )
        return result

    return call


@dataclass(slots=True)
class _Copy:
    """A value in the handler's hands, with its content when it was last read or stored."""

    key: str
    value: Any
    content: bytes
    line: FrameSummary


class _WatchedState(State):
    __slots__ = ("_copies", "_state")

    def __init__(self, state: State) -> None:
        self._state = state
        self._copies: list[_Copy] = []

    def lost_changes(self, result: Any) -> Iterator[str]:
        """Yield the line of each copy that was changed, but neither stored nor returned."""
        for copy in self._copies:
            if _content(copy.value) != copy.content and not _contains(result, copy.value):
                yield app_line(StackSummary([copy.line]))

    def __getitem__(self, key: str) -> Any:
        return self._watch(key, self._state[key])

    def get(self, key: str, default: Any = None) -> Any:
        return self._watch(key, self._state.get(key, default))

    def __setitem__(self, key: str, value: Any) -> None:
        self._state[key] = value
        # A new value for a key may have been computed from any copy of the old one.
        is_new = all(copy.value is not value for copy in self._copies)
        parts = _parts(value) if self._copies else []
        self._copies = [
            copy
            for copy in self._copies
            if not (is_new and copy.key == key) and all(copy.value is not part for part in parts)
        ]
        self._watch(key, value)

    def __delitem__(self, key: str) -> None:
        del self._state[key]
        self._copies = [copy for copy in self._copies if copy.key != key]

    def __contains__(self, key: object) -> bool:
        return key in self._state

    def __iter__(self) -> Iterator[str]:
        return iter(self._state)

    def clear(self) -> None:
        self._state.clear()
        self._copies = []

    def take(self, key: str, amount: int, *, floor: int | None = 0) -> None:
        self._state.take(key, amount, floor=floor)

    def add(self, key: str, amount: int) -> None:
        self._state.add(key, amount)

    def held(self, key: str) -> int:
        return self._state.held(key)

    def holds(self, prefix: str = "") -> list[Hold]:
        return self._state.holds(prefix)

    def _scan(self, prefix: str, after: str | None, limit: int, *, reverse: bool) -> Pairs:
        pairs = self._state.scan(prefix, after, limit, reverse=reverse)
        return ((key, self._watch(key, value)) for key, value in pairs)

    def _watch(self, key: str, value: Any) -> Any:
        if len(self._copies) < COPIES_MAX and _can_change(value):
            frame = sys._getframe()  # noqa: SLF001 - `inspect.stack` would read the source files
            while frame.f_back and frame.f_globals.get("__name__") in _OWN_MODULES:
                frame = frame.f_back
            code = frame.f_code
            line = FrameSummary(code.co_filename, frame.f_lineno, code.co_name, lookup_line=False)
            self._copies.append(_Copy(key, value, _content(value), line))
        return value


def _can_change(value: Any) -> bool:
    return isinstance(value, _CONTAINERS) or is_record(value)


def _parts(value: Any) -> list[Any]:
    return [part for _, part in islice(parts_of(value), PARTS_MAX) if _can_change(part)]


def _content(value: Any) -> bytes:
    with suppress(Exception):
        return packed_natively(value) or encode_value("", value)
    return b""


def _contains(result: Any, value: Any) -> bool:
    """Compare by value, because pydantic copies the containers that it validates."""
    with suppress(Exception):
        parts = _parts(unboxed(result))
        return any(value in (part, is_record(part) and fields_of(part)) for part in parts)
    return False
