"""Refuses a handler that changes its copy of a value, as in `state[key]["balance"] -= 30`.

Such a change is not stored. Every call is checked, because the mistake may be in a rare branch.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial, wraps
from traceback import FrameSummary, StackSummary
from types import CodeType
from typing import Any, Final

import msgspec
from ormsgpack import packb

from raytx.actors.runtime.handler_state.quantities import Hold
from raytx.actors.runtime.handler_state.state import Pairs, State, decode_value, encode_value
from raytx.actors.runtime.handlers.invocation import RefusedRequest
from raytx.actors.runtime.handlers.operation import Operation
from raytx.app_code.coroutines import CallSite
from raytx.app_code.user_code import app_line
from raytx.definitions.no_result import NoResult
from raytx.errors import DefiniteError, ErrorCode
from raytx.hazards.rules import Hazard, HazardRules
from raytx.values.boxes import unboxed
from raytx.values.comparison import fields_of, is_record
from raytx.values.plain import SCALARS, direct_parts
from raytx.values.value_types import NATIVE_ONLY
from raytx.wire.step_names import StepKind

_CONTAINERS: Final = (dict, list, set, tuple, bytearray)
_OWN_MODULES: Final = (__name__, State.__module__, Mapping.__module__)
# This is unique like `id`, but calls no audit hooks, of which a Ray worker has several.
_identity_of: Final = object.__hash__
_LOST: Final = (
    "a handler changes its copy of a value, but does not store the change{}: assign the changed "
    "value back with `state[key] = value`, or copy the value first if you use it only as scratch "
    "space"
)

# Gets the kind of error that would fail the handler, the changed copy, and the handler's result.
_OnLoss = Callable[[type[Exception], "_Copy", Any], None]


def refusing_lost_changes(
    service: Any, operations: Mapping[str, Operation], rules: HazardRules
) -> dict[str, Operation]:
    """Make a handler fail if it loses a change. A copy that it returns may be meant as a draft."""

    def refuse(error: type[Exception], copy: _Copy, result: Any) -> None:
        if not _contains(result, copy.value):
            message = rules.refusal(Hazard.UNSTORED_CHANGE, copy.describe())
            raise error(ErrorCode.SERVICE_DEFINITION, message)

    if not rules.refuses(Hazard.UNSTORED_CHANGE):
        return dict(operations)
    return _watched_operations(service, operations, refuse)


def reporting_lost_changes(
    service: Any, operations: Mapping[str, Operation], report: Callable[[str], None]
) -> dict[str, Operation]:
    """Describe each change that is not stored to a test, even if the handler has returned it."""
    return _watched_operations(
        service, operations, lambda _error, copy, _result: report(copy.describe())
    )


def _watched_operations(
    service: Any, operations: Mapping[str, Operation], on_loss: _OnLoss
) -> dict[str, Operation]:
    def watched(own: Operation) -> Operation:
        # A query cannot store anything, so it has nothing to lose.
        if service.raytx_kind.uses_sql or own.is_async or own.kind is StepKind.QUERY:
            return own
        # A decided step, or one that has called its provider, can only wait for corrected code.
        later = partial(on_loss, DefiniteError)
        can_vote = own.prepares and not own.calls_outside
        return replace(
            own,
            run=_watching(own.run, partial(on_loss, RefusedRequest) if can_vote else later),
            commit=own.commit and _watching(own.commit, later),
            rollback=own.rollback and _watching(own.rollback, later),
        )

    return {name: watched(own) for name, own in operations.items()}


def _watching(
    handler: Callable[..., Any], on_loss: Callable[[_Copy, Any], None]
) -> Callable[..., Any]:
    @wraps(handler)
    def call(state: State, *arguments: Any) -> Any:
        watched = _WatchedState(state)
        result = handler(watched, *arguments)
        if watched.copies and not isinstance(result, NoResult):
            for copy in watched.copies.values():
                if copy.has_changed():
                    on_loss(copy, result)
        return result

    return call


class _Copy(msgspec.Struct, gc=False):
    """A value in the handler's hands, with its content when it was last read or stored."""

    key: str
    value: Any
    content: bytes
    code: CodeType
    offset: int

    def has_changed(self) -> bool:
        content = _content(self.value)
        if content == self.content:
            return False
        # Equal sets and dictionaries may differ in their order.
        return not (content and self.content) or decode_value(content) != decode_value(self.content)

    def describe(self) -> str:
        line = CallSite(self.code, self.offset).line
        frame = FrameSummary(self.code.co_filename, line, self.code.co_name)
        return _LOST.format(app_line(StackSummary([frame])))


class _WatchedState(State):
    """`copies` has the values that can change, by their identity."""

    __slots__ = ("_ids_by_key", "_state", "copies")

    def __init__(self, state: State) -> None:
        self._state = state
        self.copies: dict[int, _Copy] = {}
        self._ids_by_key: dict[str, list[int]] = {}

    def __getitem__(self, key: str) -> Any:
        return self._watch(key, self._state[key])

    def get(self, key: str, default: Any = None) -> Any:
        return self._watch(key, self._state.get(key, default))

    def __setitem__(self, key: str, value: Any) -> None:
        self._state[key] = value
        copies = self.copies
        if copies and copies.pop(_identity_of(value), None) is None:
            # A new value for a key may have been computed from any copy of the old one.
            self._forget(key)
        if copies and not _is_flat(value):
            for part in _parts(value):
                copies.pop(_identity_of(part), None)
        self._watch(key, value)

    def __delitem__(self, key: str) -> None:
        del self._state[key]
        self._forget(key)

    def __contains__(self, key: object) -> bool:
        return key in self._state

    def __iter__(self) -> Iterator[str]:
        return iter(self._state)

    def clear(self) -> None:
        self._state.clear()
        self.copies.clear()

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

    def _forget(self, key: str) -> None:
        for identity in self._ids_by_key.pop(key, ()):
            if (copy := self.copies.get(identity)) and copy.key == key:
                del self.copies[identity]

    def _watch(self, key: str, value: Any) -> Any:
        kind = type(value)
        if kind in SCALARS or not (kind in _CONTAINERS or _can_change(value)):
            return value
        identity = _identity_of(value)
        if identity not in self.copies:
            frame = sys._getframe(2)  # noqa: SLF001 - `inspect.stack` would read the source files
            while frame.f_globals.get("__name__") in _OWN_MODULES and frame.f_back:
                frame = frame.f_back
            self.copies[identity] = _Copy(key, value, _content(value), frame.f_code, frame.f_lasti)
            self._ids_by_key.setdefault(key, []).append(identity)
        return value


def _can_change(value: Any) -> bool:
    return isinstance(value, _CONTAINERS) or is_record(value)


def _is_flat(value: Any) -> bool:
    """Recognize the commonest values that have no containers or records within them."""
    kind = type(value)
    if kind is list or kind is dict:
        return SCALARS.issuperset(map(type, value if kind is list else value.values()))
    return kind in SCALARS


def _parts(value: Any) -> list[Any]:
    """Return an acyclic value, and its parts at any depth that are not scalars."""
    parts = [value]
    # The loop also visits the parts that it appends.
    for part in parts:
        for _, member in direct_parts(part):
            if type(member) not in SCALARS:
                parts.append(member)
    return parts


def _content(value: Any) -> bytes:
    try:
        return packb(value, None, NATIVE_ONLY)
    except TypeError:
        with suppress(Exception):
            return encode_value("", value)
    return b""


def _contains(result: Any, value: Any) -> bool:
    """Compare by value, because pydantic copies the containers that it validates."""
    with suppress(Exception):
        parts = filter(_can_change, _parts(unboxed(result)))
        return any(value in (part, is_record(part) and fields_of(part)) for part in parts)
    return False
