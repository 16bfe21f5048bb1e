"""Reads in a module's source which attributes its import writes, also through calls."""

import ast
import inspect
import sys
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

# `object` is the method of `unittest.mock.patch`.
_SETTERS: Final = frozenset({"setattr", "__setattr__", "delattr", "object"})
_COLLECTION_CHANGERS: Final = frozenset(
    {"add", "append", "clear", "extend", "insert", "pop", "remove", "setdefault", "update"}
)
_BUILT_IN: Final = frozenset({"raytx", *sys.stdlib_module_names})


class AttributeWrite(NamedTuple):
    """A write that replaces an attribute's value, or one that changes something inside it."""

    attribute: str
    is_inside: bool


class SourceReader:
    """Finds the writes of top-level statements.

    Args:
        classes: the classes whose methods a call may run.
        attributes: the names of attributes by their values' ids, for values in global variables.
        wiring: the modules whose writes count for each module that imports them.
    """

    def __init__(
        self,
        classes: Sequence[type],
        attributes: Mapping[int, str],
        wiring: Mapping[str, ModuleType],
    ) -> None:
        self._classes = classes
        self._attributes = attributes
        self._wiring = wiring

    def writes(self, statement: ast.stmt, module: ModuleType) -> set[AttributeWrite]:
        writes: set[AttributeWrite] = set()
        seen: set[object] = set()
        pending = [([statement], vars(module))]
        while pending:
            statements, variables = pending.pop()
            for node in nodes_run_by(statements):
                writes.update(self._writes_of(node, variables))
                for code in self._run_by(node, variables):
                    if code not in seen:
                        seen.add(code)
                        pending.append(_body_of(code))
        return writes

    def _writes_of(self, node: ast.AST, variables: dict[str, Any]) -> Iterator[AttributeWrite]:
        match node:
            case ast.Attribute(value=owner, attr=name, ctx=ast.Store() | ast.Del()):
                yield AttributeWrite(name, is_inside=False)
                yield from self._writes_inside(owner, variables)
            case ast.Subscript(value=owner, ctx=ast.Store() | ast.Del()):
                yield from self._writes_inside(owner, variables)
            case ast.Call(func=ast.Attribute(value=owner, attr=method)) if (
                method in _COLLECTION_CHANGERS
            ):
                yield from self._writes_inside(owner, variables)
            case ast.Call(
                func=ast.Name(id=setter) | ast.Attribute(attr=setter),
                args=[owner, ast.Constant(value=str(name)), *_],
            ) if setter in _SETTERS:
                yield AttributeWrite(name, is_inside=False)
                yield from self._writes_inside(owner, variables)

    def _writes_inside(
        self, owner: ast.expr, variables: dict[str, Any]
    ) -> Iterator[AttributeWrite]:
        for node in ast.walk(owner):
            if isinstance(node, ast.Attribute):
                yield AttributeWrite(node.attr, is_inside=True)
            elif isinstance(node, ast.Name) and id(variables.get(node.id)) in self._attributes:
                yield AttributeWrite(self._attributes[id(variables[node.id])], is_inside=True)

    def _run_by(self, node: ast.AST, variables: dict[str, Any]) -> list[FunctionType | ModuleType]:
        """Return the functions that a node calls, or the wiring that it imports."""
        match node:
            case ast.Call(func=ast.Name(id=name)):
                return _functions([variables.get(name)])
            case ast.Call(func=ast.Attribute(value=owner, attr=name)):
                variable = variables.get(owner.id) if isinstance(owner, ast.Name) else None
                owners = [variable] if type(variable) is ModuleType else self._classes
                return _functions([vars(one).get(name) for one in owners])
            case ast.Import(names=aliases):
                names = [alias.name for alias in aliases]
            case ast.ImportFrom(module=module, level=level, names=aliases):
                package = str(variables.get("__package__")).rsplit(".", level - 1)[0]
                source = ".".join(filter(None, [package if level else "", module]))
                names = [source, *(f"{source}.{alias.name}" for alias in aliases)]
            case _:
                return []
        return [self._wiring[name] for name in names if name in self._wiring]


def statements_on_import(module: ModuleType) -> list[ast.stmt]:
    """Return a module's top-level statements, without `if __name__ == "__main__":`."""
    return [statement for statement in _parsed(module) if not _is_main_guard(statement)]


def nodes_run_by(statements: Sequence[ast.AST]) -> Iterator[ast.AST]:
    """Yield the nodes of statements, except those in the functions that they only define."""
    for node in statements:
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            yield node
            yield from nodes_run_by(list(ast.iter_child_nodes(node)))


def _is_main_guard(statement: ast.stmt) -> bool:
    test = ast.unparse(statement.test) if isinstance(statement, ast.If) else ""
    return "__name__" in test and "main__" in test and "!=" not in test


def _functions(values: list[Any]) -> list[FunctionType | ModuleType]:
    """Return the functions among some values, except those of raytx and of Python itself."""
    # `isinstance` would ask a lazy object for its class, and so make it load.
    plain = (one.__func__ if type(one) in (classmethod, staticmethod) else one for one in values)
    functions = (one for one in plain if type(one) is FunctionType)
    return [one for one in functions if str(one.__module__).partition(".")[0] not in _BUILT_IN]


def _body_of(code: FunctionType | ModuleType) -> tuple[list[ast.stmt], dict[str, Any]]:
    if isinstance(code, ModuleType):
        return statements_on_import(code), vars(code)
    return _statements_of(code), code.__globals__


@lru_cache(maxsize=1024)
def _statements_of(function: FunctionType) -> list[ast.stmt]:
    match _parsed(function):
        case [ast.FunctionDef(body=body) | ast.AsyncFunctionDef(body=body)]:
            return body
    return []


def _parsed(code: FunctionType | ModuleType) -> list[ast.stmt]:
    with suppress(OSError, TypeError, SyntaxError):
        return ast.parse(textwrap.dedent(inspect.getsource(code))).body
    return []
