"""Checks `@override` in test modules while pytest collects them, because mypy does not read them.

Once a method of the simulator or of a rig is renamed, nobody calls its former override. The test
then waits for something that never happens.
"""

import ast
import re
import sys
from collections.abc import Generator, Iterator, Mapping
from pathlib import Path

import pytest

from raytx import Service

_TESTS = str(Path(__file__).parent)
_FIRST_BASE = re.compile(r"^ *class \w+\(\s*([\w.]+)", re.MULTILINE)
_CONSTRUCTORS = {"__init__", "__new__", "__init_subclass__", "__post_init__"}


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    if isinstance(collector, pytest.Module) and report.passed:
        source = collector.path.read_text(encoding="utf-8")
        if problems := list(wrong_overrides(source, vars(collector.obj))):
            report.outcome = "failed"
            report.longrepr = "\n".join(f"{collector.nodeid}:{text}" for text in problems)
    return report


def wrong_overrides(source: str, namespace: Mapping[str, object]) -> Iterator[str]:
    """Compare the decorators with the base classes, also for classes inside functions."""
    # Few modules have such a class, and parsing all of them would take seconds.
    if not any(_is_internal(_named(name, namespace)) for name in _FIRST_BASE.findall(source)):
        return
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ClassDef) and node.bases:
            bases = [_named(ast.unparse(base), namespace) for base in node.bases]
            if _is_internal(bases[0]) and None not in bases:
                yield from _wrong_methods(node, {name for base in bases for name in dir(base)})


def _wrong_methods(subclass: ast.ClassDef, inherited: set[str]) -> Iterator[str]:
    for method in subclass.body:
        if not isinstance(method, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        where = f"{method.lineno}: {subclass.name}.{method.name}"
        is_marked = "override" in map(ast.unparse, method.decorator_list)
        if is_marked and method.name not in inherited:
            yield f"{where} has @override, but no base class has this method"
        elif not is_marked and method.name in inherited - _CONSTRUCTORS:
            yield f"{where} needs @override"


def _named(expression: str, namespace: Mapping[str, object]) -> object:
    name, *attributes = expression.partition("[")[0].split(".")
    found = namespace.get(name)
    for attribute in attributes:
        found = getattr(found, attribute, None)
    return found


def _is_internal(base: object) -> bool:
    """Whether a class derives from one of raytx or of a rig. An app's services do not count."""
    if not isinstance(base, type) or issubclass(base, Service):
        return False
    return any(_is_of_project(one.__module__) for one in base.__mro__)


def _is_of_project(module: str) -> bool:
    path = getattr(sys.modules.get(module), "__file__", None) or ""
    is_rig = path.startswith(_TESTS) and not Path(path).name.startswith("test_")
    return is_rig or module.startswith("raytx")
