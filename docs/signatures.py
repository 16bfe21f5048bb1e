"""A Griffe extension that keeps internal names out of the Python reference's signatures."""  # noqa: INP001 - loaded by path

from __future__ import annotations

import ast
import re
from typing import TYPE_CHECKING, Any, Final

import griffe

if TYPE_CHECKING:
    from collections.abc import Iterator

PUBLIC_MODULES: Final = {
    "raytx": ("raytx", "raytx.serve", "raytx.testing"),
    "raytx_web": ("raytx_web",),
}
# Types that exist only for type checkers or for the import order, mapped to the spelling that a
# user would write.
SPELLINGS: Final = {
    r"_Duration\(\)": "DEADLINE_MS_DEFAULT",
    r"_Duration": "int | timedelta",
    r" \| _PlainSaga": "",
    r"\b(FlowService|Participant)\b": "Service",
    r"Unpack\[FlowOptions\]": "Any",
    r"Callable\[.*DefinedFlow.*": "Callable[..., Flow]",
    r"\bPending\b": "Awaitable",
    r"lambda _[^:]*:": "lambda *args:",
}


class PublicSignatures(griffe.Extension):
    """Replaces internal constants and type aliases with their values, and applies `SPELLINGS`."""

    def on_module_instance(self, *, node: Any, **_: Any) -> None:
        # Griffe cannot read a function that stands in for a failed import of the same name.
        for statement in node.body:
            if isinstance(statement, ast.Try):
                statement.handlers = []

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        for function in _public_functions(pkg):
            function.returns = _rewrite(function.returns, function)
            for parameter in function.parameters:
                parameter.annotation = _rewrite(parameter.annotation, function)
                parameter.default = _rewrite(parameter.default, function)


def _public_functions(package: griffe.Module) -> Iterator[griffe.Function]:
    for path in PUBLIC_MODULES[package.name]:
        module = package.modules_collection[path]
        for name in module.exports:
            public = module[name]
            for member in (public, *public.members.values()):
                if member.is_function:
                    yield member.final_target if member.is_alias else member


def _rewrite(expression: Any, function: griffe.Function) -> Any:
    if not isinstance(expression, griffe.Expr):
        return expression
    text = str(expression)
    for pattern, spelling in SPELLINGS.items():
        text = re.sub(pattern, spelling, text)
    text = re.sub(r"(?<![.'\w])\w+", lambda name: _value_of(name[0], function), text)
    if text == str(expression):
        return expression
    return griffe.parse_docstring_annotation(text, griffe.Docstring("", parent=function))


def _value_of(name: str, function: griffe.Function) -> str:
    """The source of a module-level constant or type alias; any other name is returned as it is."""
    # A dataclass's constructor includes the fields of its bases, which other modules may define.
    bases = function.parent.mro() if function.parent.is_class else []
    for scope in (function, *bases):
        found = scope.module.members.get(name)
        if found is not None and found.kind is griffe.Kind.ATTRIBUTE:
            return str(found.value)
    return name
