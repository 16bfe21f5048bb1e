"""The public Python names of the installed raytx, with their arguments and members, as plain data.

With a Python that has a release installed, this stores the names that its manual shows in the folder of that release:

    python -m release.public_names COMMIT PATH_OF_ITS_CHECKOUT
"""

from __future__ import annotations

import ast
import dis
import inspect
import json
import re
import sys
from enum import Enum
from functools import partial
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

from release.folders import FOLDERS
from release.shown import code_of

# The modules that the manual names, each with the names that it offers there, or None for all that the module exports.
MODULES: dict[str, list[str] | None] = {
    "raytx": None,
    "raytx.testing": None,
    "raytx.serve": None,
    "raytx_web": None,
    "raytx.django_orm": ["django_on"],
    "raytx.actors.models": None,
    "raytx.actors.shop": ["app"],
    "raytx.actors.shop.with_providers": ["app"],
    "raytx.actors.shop.flow": ["serializable_app"],
}
# Internal members; the manual uses these words for something else
INTERNAL = frozenset({"create", "mishaps", "of", "traffic"})
# In the pinned release, these members only raise an error that names their successors.
_REMOVED = frozenset({"Call.key"})
# Other pages than the Python reference list the members of these classes.
_WITH_OWN_PAGES = ("Settings", "Service")
_SECTION = re.compile(r"(?ms)^### [\w.]+\.(\w+)\n(.*?)(?=^##? |^### |\Z)")
_VARIADIC = {inspect.Parameter.VAR_POSITIONAL: "*", inspect.Parameter.VAR_KEYWORD: "**"}


def describe(value: Any) -> dict[str, Any]:
    """What a program may rely on in a function, a class or another value."""
    if inspect.isclass(value):
        return _describe_class(value)
    if inspect.isfunction(value) or inspect.ismethod(value):
        return {"async": inspect.iscoroutinefunction(value), "parameters": _parameters(value)}
    # A value with spaces is a description for people
    return {"value": value.value} if isinstance(value, Enum) and " " not in str(value.value) else {}


def _describe_class(cls: type) -> dict[str, Any]:
    own = [
        base
        for base in cls.__mro__
        if not base.__module__.startswith(("builtins", "enum", "msgspec", "pydantic"))
    ]
    fields = {name for base in own for name in inspect.get_annotations(base)} | set(
        getattr(cls, "__members__", ())
    )
    others = {name for base in own for name in (*vars(base), *_assigned_by_init(base))}
    members = {
        name: getattr(cls, name, None)
        for name in sorted((fields | others) - INTERNAL)
        if not name.startswith("_")
    }
    protocols = [
        name
        for name in ("__await__", "__enter__", "__getitem__", "__iter__", "__setitem__")
        if any(name in vars(base) for base in own)
    ]
    found = {
        "bases": [
            base.__name__
            for base in cls.__mro__[1:]
            if issubclass(base, BaseException) or base.__name__ == "str"
        ],
        "members": {
            name: describe(one) for name, one in members.items() if not inspect.isclass(one)
        }
        | {name: {} for name in protocols},
    }
    if not issubclass(cls, Enum):
        found["parameters"] = _parameters(cls)
    return found


def _assigned_by_init(cls: type) -> list[str]:
    init = vars(cls).get("__init__")
    return (
        [
            one.argval
            for one in dis.get_instructions(inspect.unwrap(init))
            if one.opname == "STORE_ATTR"
        ]
        if inspect.isfunction(init)
        else []
    )


def _parameters(function: Any) -> list[dict[str, Any]]:
    try:
        # The `__new__` of `Join` only chooses a subclass
        is_join = getattr(function, "__name__", "") == "Join"
        parameters = inspect.signature(
            partial(function.__init__, None) if is_join else function
        ).parameters.values()
    except ValueError:  # an exception without an __init__ of its own
        return []
    return [
        {
            "name": _VARIADIC.get(one.kind, one.name),
            "positional": one.kind <= one.POSITIONAL_OR_KEYWORD,
            "keyword": one.kind != one.POSITIONAL_ONLY,
            "required": one.default is one.empty and one.kind not in _VARIADIC,
        }
        for one in parameters
    ]


def broken_names(then: dict[str, Any]) -> list[str]:
    found = []
    for path, before in then.items():
        module, name = path.split(":")
        try:
            found += broken(before, describe(getattr(import_module(module), name)), path)
        except ImportError, AttributeError:
            found.append(f"{path} is gone")
    return found


def broken(then: dict[str, Any], now: dict[str, Any], name: str) -> list[str]:
    """Uses of a name that its description `then` allowed and `now` does not."""
    found = [
        f"{name} is no {base}" for base in then.get("bases", ()) if base not in now.get("bases", ())
    ]
    found += [
        f"{name}: its {what} has changed"
        for what in ("async", "value")
        if what in then and then[what] != now.get(what)
    ]
    if "parameters" in then:
        found += [
            f"{name}: {text}"
            for text in _broken_calls(then["parameters"], now.get("parameters", []))
        ]
    for member, before in then.get("members", {}).items():
        after = now.get("members", {}).get(member)
        found += (
            [f"{name}.{member} is gone"]
            if after is None
            else broken(before, after, f"{name}.{member}")
        )
    return found


def _broken_calls(then: list[dict[str, Any]], now: list[dict[str, Any]]) -> list[str]:
    before, after = (
        {one["name"]: (at, one) for at, one in enumerate(some)} for some in (then, now)
    )
    found = [
        f"{name} is required now"
        for name, (_, one) in after.items()
        if one["required"] and not (name in before and before[name][1]["required"])
    ]
    for name, (at, one) in before.items():
        if name not in after or one["keyword"] > after[name][1]["keyword"]:
            found.append(f"{name} is gone")
        elif one["positional"] and (after[name][0], after[name][1]["positional"]) != (at, True):
            found.append(f"{name} has lost its position")
    return found


def exported(module: ModuleType) -> list[str]:
    """A module's `__all__`, or else the classes and functions that it defines, and its sagas and apps."""
    if hasattr(module, "__all__"):
        return list(module.__all__)
    defined = [
        one.name
        for one in ast.parse(inspect.getsource(module)).body
        if isinstance(one, ast.ClassDef | ast.FunctionDef)
    ]
    deployed = [
        name for name, value in vars(module).items() if type(value).__name__ in {"App", "Saga"}
    ]
    return [name for name in (*defined, *deployed) if not name.startswith("_")]


def stored(release: str) -> Path:
    return FOLDERS[release] / "names.json"


class Shown:
    """Reduces a description to the parts that a manual shows."""

    def __init__(self, checkout: Path) -> None:
        code = code_of(checkout)
        self.words = {*re.findall(r"\w+", code), *_VARIADIC.values()}
        self._called = set(re.findall(r"(\w+)\(", code))
        self._members = set(re.findall(r"(?<=\.)\w+|\w+(?=[(:]| = )", code))
        self._quoted = set(re.findall(r"`(\w+)`", code))
        reference = (checkout / "docs/reference/python.md").read_text()
        self._sections = {
            name: set(re.findall(r"`(\w+)", text)) for name, text in _SECTION.findall(reference)
        }

    def part_of(self, described: dict[str, Any], name: str) -> dict[str, Any]:
        found = dict(described)
        if "members" in found:
            found["members"] = {
                member: self.part_of(one, member)
                for member, one in found["members"].items()
                if self._has_member(name, member)
            }
            if name not in self._called:
                # Users get instances of this class from raytx.
                found.pop("parameters", None)
        if "parameters" in found:
            found["parameters"] = self._parameters(found["parameters"])
        return found

    def _has_member(self, owner: str, member: str) -> bool:
        if f"{owner}.{member}" in _REMOVED:
            return False
        if owner == "ErrorCode":
            return f"E_{member}" in self.words
        if owner.endswith(_WITH_OWN_PAGES) and member in self._quoted:
            return True
        return (
            member.startswith("__")
            or member in self._members
            or member in self._sections.get(owner, ())
        )

    def _parameters(self, parameters: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Behind a parameter that the manual leaves out, a program can only use keywords."""
        found = []
        for at, one in enumerate(parameters):
            if one["required"] or one["name"] in self.words:
                found.append(one | {"positional": one["positional"] and at == len(found)})
        return found


def store(release: str, checkout: Path) -> None:
    shown = Shown(checkout)
    found: dict[str, Any] = {}
    for path, names in MODULES.items():
        module = import_module(path)
        for name in names or exported(module):
            # The manual refers to the example shop's models as a whole.
            if name in shown.words or path == "raytx.actors.models":
                found[f"{path}:{name}"] = shown.part_of(describe(getattr(module, name)), name)
    lines = [f'"{path}":{json.dumps(one, separators=(",", ":"))}' for path, one in found.items()]
    stored(release).write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    store(sys.argv[1], Path(sys.argv[2]))
