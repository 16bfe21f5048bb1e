"""Finds the class that a stored module and name refer to.

A script's classes belong to the module `__main__` while the script runs, and to a module with the
name of its file in every process that imports it. Both names refer to the same classes here.
"""

import io
import pickle
import sys
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any, Final

MAIN: Final = "__main__"
# multiprocessing runs the script under the second name in the processes that it spawns.
SCRIPT_NAMES: Final = (MAIN, "__mp_main__")
# The modules from which this process has loaded an app. Any of them may have run as a script.
_APP_MODULES: Final[dict[str, None]] = {}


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
    return [found for one in modules if isinstance(found := _member(one, name), type)]


def with_classes_of(module: str, value: Any) -> Any:
    """Copy a value, replacing copies of a script's classes with those of the given module.

    Ray sends such copies to its tasks. The value itself is returned if it contains none.
    """
    file = io.BytesIO()
    pickler = _ClassSwapper(file, module)
    # A value that cannot be copied is left to the caller's validation.
    with suppress(Exception):
        pickler.dump(value)
        if pickler.has_swapped:
            file.seek(0)
            return _SwappedReader(file, pickler.classes).load()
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
    return file is not None and file == getattr(sys.modules[MAIN], "__file__", None)


class _ClassSwapper(pickle.Pickler):
    """Writes each class as a position in `classes`, which holds the class to be read instead."""

    def __init__(self, file: io.BytesIO, module: str) -> None:
        super().__init__(file)
        self._module, self.has_swapped = module, False
        self.classes: list[type] = []

    def persistent_id(self, obj: Any) -> int | None:
        if not isinstance(obj, type):
            return None
        twins = classes_named(obj.__module__, obj.__qualname__)
        self.classes.append(next((one for one in twins if one.__module__ == self._module), obj))
        self.has_swapped |= self.classes[-1].__module__ != obj.__module__
        return len(self.classes) - 1


class _SwappedReader(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, classes: list[type]) -> None:
        super().__init__(file)
        self._classes = classes

    def persistent_load(self, pid: Any) -> type:
        return self._classes[int(pid)]


def _member(module: str, name: str) -> Any:
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, part, None)
    return found
