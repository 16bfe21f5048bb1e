"""Detects side effects of handlers: changed attributes, and use of the clock or randomness.

A compiled library that reads the clock or draws random numbers by itself goes unnoticed.
"""

from __future__ import annotations

import datetime as dt
import gc
import random
import sys
import sysconfig
import time
import traceback
import types
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from enum import Enum
from itertools import takewhile
from pathlib import PurePath
from types import FrameType
from typing import Any

from raytx.rpc.http_connections import Connections

_PLAIN = frozenset({type(None), bool, int, float, complex, str, bytes})
_FIXED = (
    type,
    types.FunctionType,
    types.MethodType,
    types.BuiltinFunctionType,
    types.ModuleType,
    property,
    Enum,
)

# The clients of these SDKs build their parts on first use, and note their latest request.
_SDKS = frozenset({"boto3", "botocore", "requests", "stripe"})

_CLOCKS = frozenset(
    {
        "time",
        "time_ns",
        "monotonic",
        "monotonic_ns",
        "perf_counter",
        "perf_counter_ns",
        "process_time",
        "clock_gettime",
    }
)
_DATES = frozenset({"now", "utcnow", "today"})
_RANDOM = frozenset({"random", "getrandbits"})
_OF_A_PROCESS = frozenset({"id", "hash"})
# These modules may read the clock, because logs, metrics, traces and the database driver's timeouts
# do not affect any result.
_EXEMPT = frozenset({"logging", "loguru", "psycopg", "structlog"})
# These packages also wrap the app's functions, which are not exempt.
_TELEMETRY = frozenset(
    {
        "prometheus_client",
        "opentelemetry",
        "sentry_sdk",
        "statsd",
        "datadog",
        "ddtrace",
        "logfire",
        "newrelic",
        "elasticapm",
    }
)
# These modules read the clock or sleep in order to time the app, connections and caches. Code
# that they call, such as the default of a column, is not exempt.
_TIMERS = frozenset(
    {
        "raytx.actors.runtime.sql.sql_runner",
        "raytx.app_code.cpu_limit",
        "sqlalchemy.engine.default",
        "sqlalchemy.pool.base",
        "sqlalchemy.sql.compiler",
    }
)
_RUNTIME = (
    *(
        "raytx.app_code.",
        "raytx.application.",
        "raytx.definitions.",
        "raytx.values.",
        "raytx.wire.",
    ),
    *("raytx.rpc.", "raytx.runtime.", "raytx.shared_policy.", "raytx.storage.", "raytx.telemetry."),
    *("raytx.errors", "raytx.histogram", "raytx.patience", "raytx.retry", "raytx.orchestrator."),
    *("raytx.admin.", "raytx.lending.", "raytx.client.", "raytx.deploy."),
    "raytx.actors.runtime.",
    "raytx.testing.",
    "raytx.checkers.",
    "raytx_web.",
)
_LIBRARIES = tuple(sysconfig.get_paths()[name] for name in ("stdlib", "purelib", "platlib"))
# The instance behind the functions of the module `random`.
_SHARED_RANDOM = random.random.__self__  # type: ignore[attr-defined]


class HiddenStateCheck:
    """Detects changes to the attributes of an object and its classes, except `ignored` ones."""

    def __init__(self, owner: object, ignored: Collection[str] = ()) -> None:
        self._owner = owner
        self._ignored = frozenset(ignored)
        self._seen = self._shapes()

    def changed(self) -> list[str]:
        now = self._shapes()
        before = self._seen
        self._seen = now
        return sorted(
            name for name in now.keys() | before.keys() if now.get(name) != before.get(name)
        )

    def _shapes(self) -> dict[str, Any]:
        met = {id(self._owner): self._owner}
        return {
            name: _shape(value, met) for name, value in self._values() if name not in self._ignored
        }

    def _values(self) -> Iterator[tuple[str, Any]]:
        for cls in type(self._owner).__mro__[:-1]:
            for name, value in vars(cls).items():
                if not name.startswith("__") and not isinstance(value, _FIXED):
                    yield name, value
        yield from getattr(self._owner, "__dict__", {}).items()


def _shape(value: Any, met: dict[int, Any]) -> Any:  # noqa: PLR0911
    """Return a comparable representation of a value's entire contents.

    Code and opaque objects are compared by name only. `met` holds the values that were already
    seen. This breaks reference cycles, and keeps the values alive so that their ids are not reused.
    """
    kind = type(value)
    if kind in _PLAIN:
        return kind.__name__, value
    if isinstance(value, _FIXED):
        return kind.__name__, getattr(value, "__qualname__", "")
    if id(value) in met:
        return kind.__name__, "met before"
    met[id(value)] = value
    if isinstance(value, Mapping):
        return kind.__name__, [(_shape(k, met), _shape(v, met)) for k, v in value.items()]
    if isinstance(value, list | tuple):
        return kind.__name__, [_shape(item, met) for item in value]
    if isinstance(value, set | frozenset):
        return kind.__name__, sorted(repr(_shape(item, met)) for item in value)
    # raytx's own pool of connections is opened on first use too.
    is_client = kind is Connections or str(kind.__module__).partition(".")[0] in _SDKS
    return kind.__name__, [] if is_client else _reduced(value, met)


def _reduced(value: Any, met: dict[int, Any]) -> Any:
    """Return what pickling would keep, for example the position of an `itertools.count`."""
    try:
        reduced = (
            _reduced_iterator(value)
            if type(value).__module__ == "itertools"
            else value.__reduce_ex__(4)
        )
    # Locks, connections and the like cannot be pickled.
    except Exception:  # noqa: BLE001
        return [_shape(vars(value), met)] if hasattr(value, "__dict__") else []
    if isinstance(reduced, str):
        return reduced
    return [_shape(list(part) if isinstance(part, Iterator) else part, met) for part in reduced[1:]]


def _reduced_iterator(value: Any) -> Any:
    # These iterators cannot be pickled, but their repr or referents reveal their position or
    # source.
    return type(value), repr(value), gc.get_referents(value)


@contextmanager
def collector_paused() -> Iterator[None]:
    collecting = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if collecting:
            gc.enable()


class NondeterminismCheck:
    """Runs code and records its first nondeterministic call, with file and line.

    If `sleeps` is true, calls of `time.sleep` are recorded too.
    """

    def __init__(self, *, sleeps: bool = False) -> None:
        self._first = ""
        self._sleeps = sleeps

    def run(self, code: Callable[[], Any]) -> Any:
        before = sys.getprofile()
        # Pause the garbage collector, because its callbacks may read the clock and the handler
        # would be blamed.
        with collector_paused():
            sys.setprofile(self._note)
            try:
                return code()
            finally:
                sys.setprofile(before)

    def first_use(self) -> str:
        """Return the first nondeterministic call since this method was last called, or ""."""
        first = self._first
        self._first = ""
        return first

    def _note(self, frame: FrameType, event: str, called: Any) -> None:
        if event != "c_call" or self._first:
            return
        is_sleep = self._sleeps and called is time.sleep
        what = "a blocking sleep (time.sleep)" if is_sleep else _source(called, frame)
        if what and not _is_exempt(frame):
            frame = _app_frame(frame)
            file = PurePath(frame.f_code.co_filename).name
            self._first = f"{what} in {file}, line {frame.f_lineno}"


def _app_frame(innermost: FrameType) -> FrameType:
    """Return the app's frame that has led to a call in a library, such as `uuid` or `random`."""
    frames = (frame for frame, _ in traceback.walk_stack(innermost))
    called = list(
        takewhile(lambda frame: frame.f_code is not NondeterminismCheck.run.__code__, frames)
    )
    outside = [
        frame
        for frame in called
        if not frame.f_globals.get("__name__", "").startswith(_RUNTIME)
        and frame.f_globals.get("__name__", "").partition(".")[0] not in sys.stdlib_module_names
    ]
    own = [frame for frame in outside if not frame.f_code.co_filename.startswith(_LIBRARIES)]
    # If the app is an installed package, use the outermost frame that raytx called.
    return (own or outside[-1:] or [innermost])[0]


def _source(called: Any, frame: FrameType) -> str:
    name = called.__name__
    module = getattr(called, "__module__", None)
    owner = getattr(called, "__self__", None)
    if (module == "time" and name in _CLOCKS) or (
        name in _DATES and isinstance(owner, type) and issubclass(owner, dt.date)
    ):
        return f"the time ({name})"
    if (module == "posix" and name in ("urandom", "getrandom")) or (
        owner is _SHARED_RANDOM and name in _RANDOM
    ):
        return f"a random number ({name})"
    if module == "builtins" and name in _OF_A_PROCESS and _own(frame):
        return f"a value that differs between processes ({name})"
    return ""


def _own(frame: FrameType) -> bool:
    """Return whether the call comes from user code rather than from raytx or a library."""
    if frame.f_globals.get("__name__", "").startswith(_RUNTIME):
        return False
    code = frame.f_code
    return code.co_name != "__hash__" and not code.co_filename.startswith((*_LIBRARIES, "<frozen "))


def _is_exempt(frame: FrameType | None) -> bool:
    if frame is not None and frame.f_globals.get("__name__") in _TIMERS:
        return True
    is_in_library = True
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package in _EXEMPT or (package in _TELEMETRY and is_in_library):
            return True
        is_in_library &= package in sys.stdlib_module_names
        frame = frame.f_back
    return False
