"""Finds the import path under which other processes can load an app."""

import inspect
import sys
import traceback
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import ModuleType
from typing import Any

from raytx.errors import DefiniteError, config_error
from raytx.values.class_names import MAIN, SCRIPT_NAMES, name_of_script

_REMEDY = (
    "put the services and flows in a file of their own, such as shop.py (in a notebook with "
    '%%writefile shop.py), and then call connect(..., app="shop:app"); or pass in_process=True'
)


def portable_path(app: Any) -> str:
    """Return the app's import path, or "" if no other process can import the app."""
    try:
        path = path_of(app)
    except DefiniteError:
        return ""
    is_script = path.partition(":")[0] == name_of_script()
    return "" if is_script and not has_main_guard(sys.modules[MAIN]) else path


def importing_module() -> str:
    """Return the module whose top-level code has led to this call, perhaps through functions."""
    for frame, _ in traceback.walk_stack(None):
        if frame.f_code.co_name == "<module>":
            return str(frame.f_globals.get("__name__", ""))
    return ""


def path_of(app: Any) -> str:
    """Return the app's import path in the module that creates it. That is enough to read data."""
    creator = sys.modules.get(app._raytx_module)  # noqa: SLF001 - `app.py` imports this module
    # A function may have created the app for another module.
    candidates = variables_with([app], [creator]) or variables_with([app], sys.modules.values())
    if not candidates:
        raise config_error(
            "app: this App has no import path, which actors on Ray and other programs need: assign "
            'it to a variable at the top level of a module, and pass app="MODULE:APP"; or pass '
            "in_process=True"
        )
    parts = [
        *(type(service).__module__ for service in app.services),
        *(flow.input.__module__ for flow in app.flows),
    ]
    packages = {name.partition(".")[0] for name in parts}

    def likelihood(index: int) -> tuple[bool, bool, int]:
        name = candidates[index][0].__name__
        return name not in SCRIPT_NAMES, name.partition(".")[0] in packages, index

    module, attribute, _ = candidates[max(range(len(candidates)), key=likelihood)]
    return f"{importable(module)}:{attribute}"


def holders_of(app: Any) -> list[str]:
    """Name the modules, apart from the script, that have the app or a service in a variable.

    A module with the app is named by the app's import path in that module.
    """
    paths = dict[str, str]()
    for module, name, value in variables_with([app, *app.services], sys.modules.values()):
        if value is app:
            paths[module.__name__] = f"{module.__name__}:{name}"
        else:
            paths.setdefault(module.__name__, module.__name__)
    return [path for module, path in sorted(paths.items()) if module not in SCRIPT_NAMES]


def variables_with(objects: list[Any], modules: Iterable[Any]) -> list[tuple[ModuleType, str, Any]]:
    """Find each variable that holds one of the objects, as its module, name and value."""
    wanted = set(map(id, objects))
    # Unlike `id`, this hash of an object's address calls no audit hooks.
    hashes = set(map(object.__hash__, objects))
    found = []
    for module in list(modules):
        variables = getattr(module, "__dict__", {}).copy()
        # A program has thousands of modules, and this test rejects them without a loop in Python.
        if not hashes.isdisjoint(map(object.__hash__, variables.values())):
            found += [(module, name, one) for name, one in variables.items() if id(one) in wanted]
    return found


def module_variables() -> Iterator[tuple[ModuleType, str, Any]]:
    for module in list(sys.modules.values()):
        for name, value in list(getattr(module, "__dict__", {}).items()):
            yield module, name, value


def importable(module: ModuleType) -> str:
    if module.__name__ not in SCRIPT_NAMES:
        return module.__name__
    name = name_of_script()
    if name is None:
        raise config_error(
            f"app: actors cannot import code that was typed or piped into Python: {_REMEDY}"
        )
    return name


def has_main_guard(main: ModuleType) -> bool:
    """Return whether a script tests `__name__`. Importing any other script would run it again."""
    with suppress(OSError, TypeError):
        return "__name__ ==" in inspect.getsource(main).replace("__name__==", "__name__ ==")
    return False
