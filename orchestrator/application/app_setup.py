"""Finds the modules that set up an app after, or apart from, the module that creates it.

Actors import one module to get the app. If another module gives a service its real provider, and
the actors do not import that module, they would silently run without the provider.

An assignment to a service's attribute is noted as it happens. Other changes, such as those to a
class, a dictionary or the app itself, are found by comparing the attributes with those at the app's
creation. They are credited to the modules whose top-level code mentions the attribute.
"""

import ast
import inspect
import sys
import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from types import FrameType, ModuleType
from typing import Any, NamedTuple


class TopLevelLine(NamedTuple):
    """A line of a module's top-level code."""

    module: str
    number: int


# The top-level code that was running at some moment, innermost module first.
ImportChain = tuple[TopLevelLine, ...]


class _Attribute(NamedTuple):
    """An attribute with a certain value. The owner and the value are given by their ids."""

    owner: int
    name: str
    value: int


# The last assignment to each attribute, by the service's id and the attribute's name.
_assignments: dict[int, dict[str, ImportChain]] = {}


@dataclass(frozen=True)
class Origin:
    """Where an app was created, and how its attributes looked then."""

    chain: ImportChain
    assignments: frozenset[ImportChain]
    contents: Mapping[_Attribute, tuple[int, ...]]

    @classmethod
    def of(cls, app: Any) -> "Origin":
        return cls(import_chain(), frozenset(_assignments_of(app)), dict(_contents_of(app)))

    @property
    def module(self) -> str:
        return self.chain[0].module if self.chain else ""


def note_assignment(service: object, name: str, caller: FrameType) -> None:
    """Remember which modules have led to an assignment, unless raytx itself has made it."""
    if str(caller.f_globals.get("__name__")).startswith("raytx."):
        return
    if id(service) not in _assignments:
        weakref.finalize(service, _assignments.pop, id(service), None)
    _assignments.setdefault(id(service), {})[name] = import_chain()


def import_chain() -> ImportChain:
    """Return the modules whose top-level code has led to this call, perhaps through functions."""
    chain = []
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_name == "<module>":
            chain.append(TopLevelLine(str(frame.f_globals.get("__name__", "")), frame.f_lineno))
        frame = frame.f_back
    return tuple(chain)


def changes_elsewhere(app: Any, origin: Origin, holders: Iterable[ModuleType]) -> list[ImportChain]:
    """Return the changes that an import of the creating module would not repeat.

    `holders` are the modules that have the app in a variable.
    """
    changes = [chain for chain in _assignments_of(app) if _is_elsewhere(chain, origin)]
    names = _changed_names(app, origin)
    if not names:
        return changes
    others = (module for module in holders if module.__name__ != origin.module)
    mentions = (_first_mention(module, names) for module in others)
    return changes + [(line,) for line in mentions if line is not None]


def runs_on_import(line: TopLevelLine) -> bool:
    """Return whether a line runs when its module is imported, and not only in a script."""
    statements = _statements_on_import(sys.modules[line.module])
    return any(one.lineno <= line.number <= (one.end_lineno or 0) for one in statements)


def _assignments_of(app: Any) -> Iterator[ImportChain]:
    for service in app.services:
        yield from _assignments.get(id(service), {}).copy().values()


def _is_elsewhere(chain: ImportChain, origin: Origin) -> bool:
    # An assignment outside any module's code is the work of a handler or another thread.
    if not chain or origin.module in _modules_of(chain):
        return False
    # Of the modules that ran earlier, the creating one may import any that had finished.
    return chain not in origin.assignments or chain[0].module in _modules_of(origin.chain)


def _modules_of(chain: ImportChain) -> list[str]:
    return [line.module for line in chain]


def _changed_names(app: Any, origin: Origin) -> set[str]:
    # A copy of an app has other owners throughout. A service notes its own assignments, so any
    # other new value there is a cached property's.
    owners = {attribute.owner for attribute in origin.contents} - set(map(id, app.services))
    changed = set()
    for attribute, content in _contents_of(app):
        before = origin.contents.get(attribute)
        # An object that has only gained variables, such as an engine, has merely been used.
        is_changed = content[: len(before)] != before if before else False
        is_replaced = before is None and attribute.owner in owners
        if is_changed or is_replaced:
            changed.add(attribute.name)
    return changed


def _contents_of(app: Any) -> Iterator[tuple[_Attribute, tuple[int, ...]]]:
    """Yield the public attributes of the app, its services and their classes."""
    classes = [kind for service in app.services for kind in type(service).__mro__[:-1]]
    attributes = {id(owner): _variables(owner) for owner in (app, *app.services, *classes)}
    for name in ("services", "sagas", "opening", "schedules"):
        attributes[id(app)][name] = getattr(app, name, None)
    for owner, values in attributes.items():
        for name, value in values.items():
            if not name.startswith("_"):
                yield _Attribute(owner, name, id(value)), _content_of(value)


def _content_of(value: Any) -> tuple[int, ...]:
    """Return the length and the members' ids of a collection, or the ids of an object's values."""
    # `isinstance` would ask a lazy object for its class, and so make it load.
    kind = type(value)
    if issubclass(kind, dict):
        return (len(value), *map(id, dict.values(value)))
    if issubclass(kind, list | set):
        return (len(value), *map(id, value))
    return tuple(map(id, _variables(value).values()))


def _variables(owner: object) -> dict[str, object]:
    with suppress(AttributeError, TypeError):
        return dict(object.__getattribute__(owner, "__dict__"))
    return {}


def _first_mention(module: ModuleType, names: set[str]) -> TopLevelLine | None:
    for statement in _statements_on_import(module):
        if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            continue
        for node in ast.walk(statement):
            if isinstance(node, ast.Attribute) and node.attr in names:
                return TopLevelLine(module.__name__, statement.lineno)
    return None


def _statements_on_import(module: ModuleType) -> list[ast.stmt]:
    """Return a module's top-level statements, without `if __name__ == "__main__":`."""
    try:
        statements = ast.parse(inspect.getsource(module)).body
    except (OSError, TypeError, SyntaxError):
        return []
    return [
        statement
        for statement in statements
        if not (isinstance(statement, ast.If) and "__name__" in ast.unparse(statement.test))
    ]
