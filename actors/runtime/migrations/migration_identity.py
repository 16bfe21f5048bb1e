"""Tells state migrations apart, even if they share a name, as lambdas and partials do.

A mismatch stops a deploy, so a migration must keep its identity when it moves to another line or
file, and when the process or the version of Python changes.
"""

import dis
import hashlib
import json
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from pathlib import PurePath
from re import Pattern
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

# Digests of bytecode can be compared only within one compiler.
COMPILER: Final = f"{sys.implementation.name} {sys.version.split()[0]} {sys.flags.optimize}"
# The number of objects that the digest `whole` covers.
VISITS_MAX: Final = 10_000
DEPTH_MAX: Final = 20
# The attribute that `backward_compatible` sets.
COMPATIBLE: Final = "_raytx_backward_compatible"
_CONSTANTS: Final = (type(None), int, str, bytes, Decimal)
# These are often computed when the app starts.
_OTHER_VALUES: Final = (float, complex, date, time, timedelta, PurePath, range, Pattern)


class Identity(NamedTuple):
    """What a store remembers of a migration. Version 0.1.0 stored only the name.

    Attributes:
        name: the function's name.
        compiler: the `COMPILER` that made the digests.
        essence: a digest of what stands for a proper name, and so must not change: a lambda's code,
            the name of a factory, and the constants given to a factory or a partial.
        whole: a digest of all code and captured values. It changes with any edit, so it serves only
            to recognize a migration in another position.
        is_compatible: whether code without the migration can use the migrated state.
    """

    name: str
    compiler: str = ""
    essence: str = ""
    whole: str = ""
    is_compatible: bool = False

    @property
    def label(self) -> str:
        return f"{self.name} {self.whole}".rstrip()


def name_of(migration: object) -> str:
    return getattr(getattr(migration, "func", migration), "__name__", type(migration).__name__)


def identities_of(migrations: Iterable[object]) -> list[Identity]:
    return [
        Identity(
            name_of(migration),
            COMPILER,
            _digest(migration, is_whole=False),
            _digest(migration, is_whole=True),
            getattr(migration, COMPATIBLE, None) is True,
        )
        for migration in migrations
    ]


def encode_identities(identities: Sequence[Identity]) -> str:
    return json.dumps(
        [identity if identity.is_compatible else identity[:-1] for identity in identities]
    )


def decode_identities(stored: str | None) -> list[Identity]:
    """Decode the meta value `STATE_MIGRATIONS`, which a store without migrations lacks."""
    entries = json.loads(stored or "[]")
    return [Identity(entry) if isinstance(entry, str) else Identity(*entry) for entry in entries]


def _digest(migration: object, *, is_whole: bool) -> str:
    text = _Describer(is_whole=is_whole).describe(migration)
    return hashlib.blake2b(text.encode(errors="backslashreplace"), digest_size=8).hexdigest()


class _Describer:
    """Describes objects by their contents, without addresses, hashes or positions in a file."""

    def __init__(self, *, is_whole: bool) -> None:
        self._is_whole = is_whole
        self._visits = 0

    def describe(self, value: Any, within: tuple[int, ...] = ()) -> str:
        """Describe a value inside the objects whose ids are `within`."""
        if self._is_whole:
            self._visits += 1
        if self._visits > VISITS_MAX or len(within) > DEPTH_MAX or id(value) in within:
            return ""
        try:
            return self._text(value, (*within, id(value)))
        except Exception:  # noqa: BLE001 - the app's proxies and descriptors may raise anything
            return type(value).__name__

    def _text(self, value: Any, within: tuple[int, ...]) -> str:
        if isinstance(value, Enum):
            return value.name
        if isinstance(value, type | ModuleType | BuiltinFunctionType):
            return value.__name__
        if isinstance(value, _CONSTANTS) or (self._is_whole and isinstance(value, _OTHER_VALUES)):
            return repr(value)
        parts = [self.describe(part, within) for part in self._parts(value)]
        if isinstance(value, set | frozenset):
            parts.sort()
        return f"{type(value).__name__}({', '.join(parts)})"

    def _parts(self, value: Any) -> Iterable[Any]:
        match value:
            case tuple() | frozenset():
                return value
            case partial():
                return value.func, value.args, *sorted(value.keywords.items())
            case MethodType():
                return value.__func__, value.__self__
            case FunctionType():
                return self._parts_of_function(value)
            case CodeType():
                return _instructions(value)
        # Anything else may change while the app runs.
        return _contents(value) if self._is_whole else ()

    def _parts_of_function(self, function: FunctionType) -> Iterable[Any]:
        is_lambda = function.__name__ == "<lambda>"
        code = function.__code__ if is_lambda or self._is_whole else None
        if not (code or "<locals>" in function.__qualname__):
            return [function.__name__]
        # A factory's name tells its function from that of another factory.
        name = None if is_lambda else tuple(function.__qualname__.split(".")[-3:])
        defaults = function.__defaults__, *sorted((function.__kwdefaults__ or {}).items())
        return name, code, defaults, *_captured(function)


def _instructions(code: CodeType) -> list[str | CodeType]:
    """List what code does. Local variables appear as numbers, so they can be renamed."""
    found: list[str | CodeType] = []
    for instruction in dis.get_instructions(code):
        if instruction.opcode in dis.hasconst:
            constant = code.co_consts[instruction.arg or 0]
            is_set = isinstance(constant, frozenset)
            text = repr(sorted(map(repr, constant)) if is_set else constant)
            found.append(constant if isinstance(constant, CodeType) else text)
        elif instruction.opname != "NOP":
            argument = instruction.argval if instruction.opcode in dis.hasname else instruction.arg
            found.append(f"{instruction.opname} {argument}")
    return found


def _captured(function: FunctionType) -> list[Any]:
    """List the values in a function's closure, except for variables that it assigns."""
    code = function.__code__
    found = []
    assigned = {
        instruction.argval
        for instruction in dis.get_instructions(code)
        if instruction.opname == "STORE_DEREF"
    }
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        # A cell may be empty.
        with suppress(ValueError):
            found += [] if name in assigned else [cell.cell_contents]
    return found


def _contents(value: Any) -> Iterable[Any]:
    if isinstance(value, dict):
        return list(value.items())[:VISITS_MAX]
    if isinstance(value, list | set):
        return list(value) if len(value) <= VISITS_MAX else ()
    # These are the attributes in `__dict__` and in slots.
    return [object.__getstate__(value)]
