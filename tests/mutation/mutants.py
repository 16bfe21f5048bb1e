"""Lists the mutants of a module with mutmut's operators, and applies one in memory."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import CodeType
from typing import override

import libcst as cst
import libcst.matchers as m
from libcst.metadata import MetadataWrapper, PositionProvider
from mutmut.mutation.mutators import mutation_operators

from seeded.patching import find_function

# Changing the case of a string shows nothing that changing its text does not.
_OPERATORS = [one for one in mutation_operators if one[1] not in {"string.lower", "string.upper"}]
_PROSE = m.SimpleString(m.MatchIfTrue(lambda text: " " in text))
_UNCHANGED = m.Assert() | m.Annotation() | m.Decorator() | m.Parameters() | _PROSE


@dataclass(frozen=True)
class Mutant:
    """One change of a function's body.

    Attributes:
        path: the module's file, relative to the repository.
        lines: a test that runs none of these lines cannot notice the change.
    """

    path: Path
    module: cst.Module
    function: str
    lines: range
    old: cst.CSTNode
    new: cst.CSTNode

    @override
    def __str__(self) -> str:
        old, new = (" ".join(self.module.code_for_node(n).split()) for n in (self.old, self.new))
        return f"{self.path}:{self.lines[-1]} {self.function}: {old}  ->  {new}"

    def apply(self) -> None:
        """Replace the code of the imported function, for the rest of this process's life."""
        module = ".".join(("raytx", *self.path.with_suffix("").parts))
        function = find_function(f"{module}:{self.function}")
        body = self.module.deep_replace(self.old, self.new)
        code = compile(body.code, function.__code__.co_filename, "exec", dont_inherit=True)
        for name in self.function.split("."):
            (code,) = (c for c in code.co_consts if isinstance(c, CodeType) and c.co_name == name)
        function.__code__ = code


def mutants_of(path: Path) -> Iterator[Mutant]:
    wrapper = MetadataWrapper(cst.parse_module(path.read_text()))
    places = wrapper.resolve(PositionProvider)
    module = wrapper.module

    def below(node: cst.CSTNode, function: str, first_line: int) -> Iterator[Mutant]:
        if m.matches(node, _UNCHANGED):
            return
        if isinstance(node, cst.BaseStatement):
            first_line = places[node].start.line
        for changed in _changes(node):
            lines = range(first_line, places[node].end.line + 1)
            yield Mutant(path, module, function, lines, node, changed)
        for child in node.children:
            yield from below(child, function, first_line)

    for name, function in _functions(module.body):
        yield from below(function.body, name, 0)


def _functions(
    body: Sequence[cst.CSTNode], owner: str = ""
) -> Iterator[tuple[str, cst.FunctionDef]]:
    for node in body:
        if isinstance(node, cst.FunctionDef):
            yield owner + node.name.value, node
        elif isinstance(node, cst.ClassDef):
            yield from _functions(node.body.body, f"{owner}{node.name.value}.")


def _changes(node: cst.CSTNode) -> Iterator[cst.CSTNode]:
    """Yield mutmut's changes of a node, and the deletion of a call, which mutmut lacks."""
    if m.matches(node, m.Expr(m.Call() | m.Await())):
        yield cst.Pass()
    for kind, _, operator in _OPERATORS:
        if isinstance(node, kind):
            yield from (one for one in operator(node) if not _lacks_argument(node, one))


def _lacks_argument(old: cst.CSTNode, new: cst.CSTNode) -> bool:
    """Whether a call lost a positional argument: the TypeError would flatter any test."""
    return isinstance(old, cst.Call) and _positional(new) < _positional(old)


def _positional(call: cst.Call) -> int:
    return sum(argument.keyword is None for argument in call.args)
