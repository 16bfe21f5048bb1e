"""Records what requests do outside their database, which no rollback undoes.

Only `raytx test` asks for this. The hooks are installed at its first envelope, so an app in
production never has them.
"""

import os
import re
import socket
import sys
import sysconfig
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import cache, wraps
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final
from weakref import WeakKeyDictionary

from .envelope import OutsideEffect, Request, Response
from .inner_requests import Budget
from .lending import patches
from .lending.app_errors import whole_stack
from .lending.audit_events import listen_to
from .lending.loan import Loan
from .lending.watched_threads import WATCHED
from .reports import app_line, is_app_file

EFFECTS_MAX: Final = 100
# For each event, the position of each path among its arguments, and that of the path's `dir_fd`.
_OF_FILES: Final[dict[str, dict[int, int | None]]] = {
    "open": {0: None},
    "os.truncate": {0: None},
    "os.remove": {0: 1},
    "os.rmdir": {0: 1},
    "os.mkdir": {0: 2},
    "os.rename": {0: 2, 1: 3},
    "os.link": {1: 3},
    "os.symlink": {1: 2},
    "shutil.rmtree": {0: 1},
}
_OF_PROGRAMS: Final = ("subprocess.Popen", "os.system", "os.posix_spawn", "os.exec", "os.fork")
_OF_SOCKETS: Final = ("socket.sendto", "socket.sendmsg")
_LIBRARIES: Final = ("/site-packages/", "/dist-packages/", f"{sysconfig.get_path('stdlib')}/")
_BYTECODE: Final = re.compile(r"/__pycache__\b|\.pyc\b")
_RUNNING: Final[WeakKeyDictionary[Loan, _Recording]] = WeakKeyDictionary()


class OutsideEffects:
    """The effects of the requests of one transaction."""

    def __init__(self) -> None:
        _install()
        self._found: dict[OutsideEffect, None] = {}

    def recorded(
        self, call: Callable[..., Response], request: Request, budget: Budget, loan: Loan
    ) -> Response:
        recording = _RUNNING[loan] = _Recording(str(request))
        try:
            return call(request, budget, loan)
        finally:
            del _RUNNING[loan]
            self._found |= dict.fromkeys(recording.effects())

    def take(self) -> list[OutsideEffect]:
        found = list(self._found)
        self._found = {}
        return found[:EFFECTS_MAX]


class _Recording:
    def __init__(self, request: str) -> None:
        self._request = request
        self._others = dict[OutsideEffect, None]()
        # What each path was before the request, and the place that first touched it.
        self._files: dict[str, tuple[str, str]] = {}

    def add(self, action: str, target: str, stack: traceback.StackSummary) -> None:
        self._others[OutsideEffect(self._request, action, target, _place(stack))] = None

    def touch(self, path: str) -> None:
        is_ignored = _BYTECODE.search(path) or path.startswith(("/dev/", "/proc/"))
        if not (is_ignored or path in self._files or path.startswith(sys.pycache_prefix or "\0")):
            self._files[path] = _kind_of(path), _place(whole_stack())

    def effects(self) -> list[OutsideEffect]:
        """A temporary file is no effect, because the request has removed it again."""
        found = []
        for path, (before, place) in list(self._files.items()):
            if (after := _kind_of(path)) != before or after == "file":
                action = "creates"
                if before:
                    action = "changes" if after else "deletes"
                found.append(
                    OutsideEffect(self._request, f"{action} the {before or after}", path, place)
                )
        return [*found, *self._others]


def _kind_of(path: str) -> str:
    if Path(path).is_dir():
        return "folder"
    return "file" if os.path.lexists(path) else ""


@cache
def _install() -> None:
    listen_to((*_OF_FILES, *_OF_PROGRAMS, *_OF_SOCKETS, "sqlite3.connect"), _on_event)
    # These have no events, and a client's pool may have connected long before.
    for kind in ("socket:socket", "ssl:SSLSocket"):
        for target in (f"{kind}.send", f"{kind}.sendall"):
            patches.install(target, _noting(resolve_name(target)))


def _noting(own: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(own)
    def send(sender: socket.socket, /, *values: Any, **options: Any) -> Any:
        _on_event("socket.sendmsg", (sender, None))
        return own(sender, *values, **options)

    return send


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    if not ((loan := WATCHED.get()) and (recording := _RUNNING.get(loan))):
        return
    # The call itself reports an invalid argument or a closed socket.
    with suppress(OSError, TypeError, ValueError, IndexError):
        if event in _OF_FILES:
            _note_files(recording, event, arguments)
        elif event in _OF_PROGRAMS:
            recording.add("runs the program", _program(event, arguments), whole_stack())
        elif event in _OF_SOCKETS:
            _note_send(recording, arguments[1] or arguments[0].getpeername())
        else:
            path = os.fsdecode(arguments[0])
            if Path(path).name not in ("", ":memory:"):
                recording.add("opens the SQLite database", path, whole_stack())


def _note_files(recording: _Recording, event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR):
        return
    for at, folder in _OF_FILES[event].items():
        # `shutil.rmtree` names the entries of its folder relative to a descriptor.
        is_relative = folder is not None and arguments[folder] not in (None, -1)
        if not (is_relative or isinstance(arguments[at], int)):
            recording.touch(str(Path(os.fsdecode(arguments[at])).absolute()))


def _program(event: str, arguments: tuple[Any, ...]) -> str:
    """Leave out the program's arguments, which may be credentials."""
    if event == "os.fork":
        return "python (as a forked process)"
    words = arguments[:1] if event == "os.system" else arguments[1]
    words = [words] if isinstance(words, str | bytes | os.PathLike) else list(words)
    is_shell = event == "os.system" or (words[1:2] == ["-c"] and words[0] == "/bin/sh")
    if not is_shell:
        return Path(os.fsdecode(words[0])).name
    return next((word for word in os.fsdecode(words[-1]).split() if "=" not in word), "sh")


def _note_send(recording: _Recording, address: Any) -> None:
    stack = whole_stack()
    modules = {_module(frame.filename).partition(".")[0] for frame in stack}
    # An event loop wakes itself through a socket without a name. Other drivers do not use Python's.
    if address and "asyncpg" not in modules:
        action = "sends an email to" if modules & {"smtplib", "aiosmtplib"} else "sends to"
        is_path = isinstance(address, str | bytes)
        recording.add(action, os.fsdecode(address) if is_path else "{}:{}".format(*address), stack)


def _place(stack: traceback.StackSummary) -> str:
    """Name the app's line, and the function of a library that it has called."""
    frames = [one for one in stack if "/raytx_web/" not in one.filename]
    own = [at for at, frame in enumerate(frames) if is_app_file(frame.filename)]
    # An installed app has no frames of its own.
    installed = [one for one in frames if "-packages/" in one.filename]
    called = frames[own[-1] + 1 :] if own else installed[-1:]
    named = next((one for one in called if _module(one.filename)), None)
    through = f", through {_module(named.filename)}.{named.name}" if named else ""
    return through + app_line(stack)


def _module(file: str) -> str:
    """Return the name of a library's module, or "" for any other file."""
    for folder in _LIBRARIES:
        if folder in file:
            name = file.rpartition(folder)[2].removesuffix(".py").removesuffix("/__init__")
            return name.replace("/", ".")
    return ""
