"""Applies a protocol bug in memory as a small source edit, and reverts it afterwards.

An edit names a function and replaces a piece of its text. The code object is swapped, so that every
reference to the function runs the changed one. An edit whose text is not found exactly once is an
error: the product has changed, and the bug has to be adapted.
"""

from __future__ import annotations
import __future__

import builtins
import dis
import inspect
import re
import textwrap
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from importlib import import_module
from types import CodeType, FunctionType
from typing import Any
from unittest.mock import patch

from raytx.actors.runtime.steps.ledger import TABLE, Action, RowState
from raytx.wire.messages import Kind

# The source of functions that are already patched, so that a second edit can build on it.
_texts: dict[CodeType, str] = {}


@dataclass(frozen=True)
class Edit:
    """One replacement in a function's source.

    Args:
        where: "module:function" or "module:Class.method" (also of a property).
        old: a piece of the function's source that occurs once; line breaks are ignored.
        new: the text that replaces it.
    """

    where: str
    old: str
    new: str

    @contextmanager
    def applied(self) -> Iterator[None]:
        function = find_function(self.where)
        before = function.__code__
        text = _texts.get(before) or textwrap.dedent(inspect.getsource(function))
        places = list(re.finditer(_anywhere(self.old), text))
        if len(places) != 1:
            raise LookupError(
                f"{self.where} has {len(places)} places {self.old!r}: adapt the seeded bug"
            )
        changed = text[: places[0].start()] + self.new + text[places[0].end() :]
        function.__code__ = _compiled(function, changed)
        _texts[function.__code__] = changed
        try:
            yield
        finally:
            del _texts[function.__code__]
            function.__code__ = before


@dataclass(frozen=True)
class Cell:
    """One changed cell of the ledger's table."""

    row: RowState | None
    kind: Kind
    action: Action

    @contextmanager
    def applied(self) -> Iterator[None]:
        assert TABLE[self.row, self.kind] is not self.action
        with patch.dict(TABLE, {(self.row, self.kind): self.action}):
            yield


@dataclass(frozen=True)
class Bug:
    """A mistake that a review might miss.

    Args:
        name: what the product does wrong, in a few words.
        breaks: the mistake and its consequence.
        changes: the edits to apply. A bug needs several if the product has a second line of
            defence.
        workload: the check that must catch the bug: random schedules of a workload in `catch.py`,
            the scenario "blackout", or the conformance suite of the "log".
    """

    name: str
    breaks: str
    changes: tuple[Edit | Cell, ...]
    workload: str = "order"

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Apply the bug to the product."""
        with ExitStack() as stack:
            for change in self.changes:
                stack.enter_context(change.applied())
            yield


def _anywhere(code: str) -> str:
    """Return a pattern that matches a piece of code regardless of its formatting."""
    parts = re.findall(r"\w+|\s+|[^\w\s]", code)
    found = ""
    for number, part in enumerate(parts):
        if part.isspace() and number in (0, len(parts) - 1):
            found += re.escape(part)
        elif part.isspace():
            found += (
                r"\s+"
                if parts[number - 1][-1].isalnum() and parts[number + 1][:1].isalnum()
                else r"\s*"
            )
        elif part in ")]}":
            found += r"\s*,?\s*" + re.escape(part)
        else:
            found += re.escape(part) + (r"\s*" if part in "([{,=" else "")
    return found


def find_function(where: str) -> FunctionType:
    module, _, path = where.partition(":")
    found: Any = import_module(module)
    for name in path.split("."):
        found = inspect.getattr_static(found, name)
    if isinstance(found, property):
        found = found.fget
    return inspect.unwrap(found)


def _compiled(function: FunctionType, text: str) -> CodeType:
    name = f"<seeded bug in {function.__qualname__}>"
    flags = __future__.annotations.compiler_flag
    code = compile(text, name, "exec", flags, dont_inherit=True)
    scope: dict[str, Any] = {}
    exec(code, function.__globals__, scope)
    changed: Callable[..., Any] | property = scope[function.__name__]
    if isinstance(changed, property):
        assert changed.fget is not None
        changed = changed.fget
    changed = inspect.unwrap(changed)
    assert isinstance(changed, FunctionType)
    _check_names(function, changed.__code__)
    return changed.__code__


def _check_names(function: FunctionType, code: CodeType) -> None:
    """Reject unknown names, or checks would catch a NameError instead of the protocol bug."""
    known = function.__globals__.keys() | vars(builtins).keys()
    for used in (code, *(const for const in code.co_consts if isinstance(const, CodeType))):
        unknown = {
            one.argval for one in dis.get_instructions(used) if one.opname == "LOAD_GLOBAL"
        } - known
        if unknown:
            raise LookupError(
                f"{function.__module__} has no {sorted(unknown)}: adapt the seeded bug"
            )
