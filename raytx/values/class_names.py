"""Finds the class that a stored module and name refer to.

A script's classes belong to the module `__main__` while the script runs, and to a module with the
name of its file in every process that imports it. Both names refer to the same classes here.
"""

import sys
from contextlib import suppress
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from pydantic import BaseModel

MAIN: Final = "__main__"
# multiprocessing runs the script under the second name in the processes that it spawns.
SCRIPT_NAMES: Final = (MAIN, "__mp_main__")
# The modules from which this process has loaded an app. Any of them may have run as a script.
_APP_MODULES: Final[dict[str, None]] = {}

# The first data formats name an app in these packages without the prefix `raytx.`.
OLD_NAMES: Final = frozenset({"actors", "loadgen", "orchestrator"})
# Stored module names without `raytx.`, and where each has moved.
_MOVED: Final = {
    # Modules with an app.
    "actors.orders": "actors.shop",
    "orchestrator.checkers.list_append": "checkers.list_append",
    # Modules with public classes.
    "actors.example_support.models": "actors.models",
    "actors.runtime.operation": "actors.runtime.handlers.operation",
    "actors.runtime.quantities": "actors.runtime.handler_state.quantities",
    "actors.runtime.stored_state.quantities": "actors.runtime.handler_state.quantities",
    "orchestrator.client.handle": "client.handle",
    "orchestrator.core.retry": "orchestrator.retry",
    "orchestrator.core.saga": "orchestrator.definitions.definition",
    "orchestrator.core.settings": "orchestrator.definitions.settings",
    "orchestrator.core.tx": "orchestrator.definitions.tx",
    "orchestrator.definitions.saga": "orchestrator.definitions.definition",
    "orchestrator.runtime.participant": "orchestrator.application.participant",
    "orchestrator.runtime.schedule": "orchestrator.application.schedule",
}
# Up to release 0.12.0, these parts of `raytx` were in `raytx.orchestrator`. A user's value may
# contain their classes. Data keeps their former names, so that no request's fingerprint changes.
_FROM_ORCHESTRATOR: Final = frozenset(
    {"application", "definitions", "errors", "retry", "storage", "values", "wire"}
)


def note_app_module(name: str) -> None:
    _APP_MODULES[name] = None


def class_named(module: str, name: str) -> Any:
    """Find a class in the modules already loaded, because data must never trigger an import."""
    found = _member(module, name)
    return found if found is not None else next(iter(classes_named(module, name)), None)


def classes_named(module: str, name: str) -> list[type]:
    """Like `class_named`, but return every candidate. A script may have been loaded twice."""
    if module in SCRIPT_NAMES:
        modules = [MAIN, *_APP_MODULES]
    else:
        is_script = module == name_of_script() or is_running_script(sys.modules.get(module))
        modules = [module, MAIN] if is_script else [module]
    members = (_member(module, name) for module in modules)
    return [member for member in members if isinstance(member, type)]


def is_same_module(own: str, stored: str) -> bool:
    """Return whether a class of the module `own` may have been stored under the other name."""
    return stored in (own, stored_name(own)) or (own in SCRIPT_NAMES and stored in _APP_MODULES)


def with_classes_of(module: str, value: Any) -> Any:
    """Copy a value, replacing copies of a script's classes with those of the given module.

    Ray sends such copies to its tasks. The value itself is returned if it contains none.
    """
    # A value that contains itself is left to the caller's validation.
    with suppress(RecursionError, TypeError, ValueError):
        if any(_twin_in(module, kind) is not kind for kind in _classes_in(value, set())):
            return _swapped(module, value)
    return value


def name_of_script() -> str | None:
    """Return the name under which other processes import the running script, if there is one."""
    main = sys.modules[MAIN]
    # The program was started with `python -m`.
    if (spec := getattr(main, "__spec__", None)) is not None:
        return str(spec.name)
    file = getattr(main, "__file__", None)
    return Path(file).stem if file and file.endswith(".py") else None


def is_running_script(module: ModuleType | None) -> bool:
    """Return whether a module was loaded from the same file as the running script."""
    file = getattr(module, "__file__", None)
    script = getattr(sys.modules[MAIN], "__file__", None)
    if not (file and script) or Path(file).name != Path(script).name:
        return False
    return file == script or Path(file).resolve() == Path(script).resolve()


def _classes_in(value: Any, seen: set[int]) -> set[type]:
    if isinstance(value, BaseModel | Enum) or is_dataclass(type(value)):
        return {type(value)}
    if type(value) not in (dict, list, tuple, set, frozenset) or id(value) in seen:
        return set()
    seen.add(id(value))
    parts = [*value, *value.values()] if type(value) is dict else value
    return set().union(*(_classes_in(part, seen) for part in parts))


def _swapped(module: str, value: Any) -> Any:
    kind = type(value)
    swap = partial(_swapped, module)
    if kind is dict:
        return {swap(key): swap(part) for key, part in value.items()}
    if kind in (list, tuple, set, frozenset):
        return kind(map(swap, value))
    own: Any = _twin_in(module, kind)
    if isinstance(value, Enum):
        return own(value.value)
    if isinstance(value, BaseModel):
        copy = value.model_copy()
        vars(copy).update(swap(vars(value)))
        object.__setattr__(copy, "__class__", own)
        return copy
    if is_dataclass(kind):
        copy = object.__new__(own)
        for field in fields(kind):
            object.__setattr__(copy, field.name, swap(getattr(value, field.name)))
        return copy
    return value


def _twin_in(module: str, kind: type) -> type:
    twins = classes_named(kind.__module__, kind.__qualname__)
    if module == kind.__module__:
        return kind
    return next((twin for twin in twins if twin.__module__ == module), kind)


def _member(module: str, name: str) -> Any:
    found: Any = sys.modules.get(module)
    if found is None and module.startswith("raytx."):
        found = sys.modules.get(current_name(module))
    for part in name.split("."):
        found = getattr(found, part, None)
    return found


def current_name(stored: str) -> str:
    """Return the current name of one of raytx's modules, stored with or without `raytx.`.

    Add an entry when you move an app, or a class that a user's value may contain.
    """
    name = stored.removeprefix("raytx.")
    name = _MOVED.get(name, name)
    former = name.removeprefix("orchestrator.")
    return f"raytx.{former if former.partition('.')[0] in _FROM_ORCHESTRATOR else name}"


def stored_name(module: str) -> str:
    """Return the name under which data refers to a module."""
    package, _, name = module.partition(".")
    has_moved = package == "raytx" and name.partition(".")[0] in _FROM_ORCHESTRATOR
    return f"raytx.orchestrator.{name}" if has_moved else module
