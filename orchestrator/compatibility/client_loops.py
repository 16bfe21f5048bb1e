"""Finds the event loop to which a service's asyncio clients are already bound.

A program that imports its app itself binds module-level clients, such as a channel of grpc.aio, to
the loop that asyncio gives it. The handlers that use them can run only on that loop. A loop that no
handler's client needs stays the program's own.

Programs written for commit 9ee530c (of release 0.1.0) and earlier need this, because importing the
app then set their loop. Later programs create such clients in the service's `__init__`.
"""

import asyncio
import gc
import inspect
import sys
from collections import deque
from collections.abc import Iterator
from itertools import islice
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any, Final

from raytx.orchestrator.app_code.user_code import is_own_file
from raytx.orchestrator.application.app_loop import is_app_loop

# These limits keep the search short if a handler refers to much data.
_OBJECTS_MAX: Final = 50_000
_ITEMS_MAX: Final = 1_000
_ENGINE: Final = ("raytx.orchestrator", "raytx.admin", "raytx.client", "raytx.deploy")
# Code that uses these names runs a loop itself, or expects another thread to run it.
_DRIVING: Final = frozenset({"run_until_complete", "run_forever", "run_coroutine_threadsafe"})


def loop_of_clients(service: object) -> asyncio.AbstractEventLoop | None:
    """Return the one loop, other than the app loop, that the service's handlers need."""
    if not any(map(inspect.iscoroutinefunction, _functions_of(type(service)))):
        return None
    loops = set()
    seen = {id(service)}
    queue = deque([service])
    while queue and len(seen) < _OBJECTS_MAX:
        holder = queue.popleft()
        if type(holder) is FunctionType and _is_own(holder) and _drives_a_loop(holder):
            return None
        for part in islice(_parts_of(holder), _ITEMS_MAX):
            if issubclass(type(part), asyncio.AbstractEventLoop):
                if holder is not service and _is_client(type(holder)):
                    loops.add(part)
            elif gc.is_tracked(part) and id(part) not in seen:
                seen.add(id(part))
                queue.append(part)
    loops = {loop for loop in loops if not loop.is_closed()}
    return loops.pop() if len(loops) == 1 and not any(map(is_app_loop, loops)) else None


def _parts_of(holder: Any) -> Iterator[Any]:
    """Yield what the app's code can reach through an object."""
    kind = type(holder)
    if kind is FunctionType:
        yield from (holder.__closure__, holder.__defaults__, holder.__kwdefaults__)
        if _is_own(holder):
            yield from _globals_of(holder)
    elif issubclass(kind, type):
        for base in filter(_is_own, holder.__mro__):
            yield from list(vars(base).values())
    elif not (issubclass(kind, ModuleType | FrameType) or _is_foreign(kind)):
        for part in gc.get_referents(holder):
            # An instance may keep its attributes in a dict.
            yield from list(part.values()) if type(part) is dict and kind is not dict else [part]


def _globals_of(function: FunctionType) -> Iterator[Any]:
    """Yield the variables that a function names, including those of the app's other modules."""
    names = set(_names_in(function.__code__))
    imported = (sys.modules[name] for name in names if name in sys.modules)
    scopes = [function.__globals__, *map(vars, filter(_is_own, imported))]
    for scope in scopes:
        for value in [scope[name] for name in names if name in scope]:
            if type(value) is not ModuleType:
                yield value
            elif _is_own(value) and not any(scope is vars(value) for scope in scopes):
                scopes.append(vars(value))


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _names_in(constant)


def _functions_of(kind: type) -> list[FunctionType]:
    values = (member for base in kind.__mro__ for member in vars(base).values())
    return [value for value in values if type(value) is FunctionType]


def _drives_a_loop(function: FunctionType) -> bool:
    return not _DRIVING.isdisjoint(_names_in(function.__code__))


def _is_client(kind: type) -> bool:
    return kind.__module__ != "builtins" and not any(map(_drives_a_loop, _functions_of(kind)))


def _is_foreign(kind: type) -> bool:
    """Whether objects of this class lead away from one service, to the whole process."""
    return str(kind.__module__).startswith((*_ENGINE, "logging", "loguru", "threading"))


def _is_own(code: Any) -> bool:
    """Whether a function, class or module belongs to the app."""
    module = code if type(code) is ModuleType else sys.modules.get(getattr(code, "__module__", ""))
    names = vars(module) if module else {}
    file = names.get("__file__")
    return is_own_file(file) if file else names.get("__name__") == "__main__" or "__path__" in names
