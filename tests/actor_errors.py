"""Fails a test as soon as an actor raises an exception that points to a mistake in the code.

An actor that fails is restarted, and its callers retry. The test would otherwise wait until its
time limit, or even pass. A test that plants such an exception has the marker `breaks_an_actor`.
"""

import builtins
import json
import os
import signal
import sys
import threading
import traceback
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import wraps
from pathlib import Path

import pytest

from needs import has_other_processes
from raytx.deploy.in_process import actor_group
from raytx.rpc import server
from raytx.runtime.actor import Actor
from raytx.telemetry.event_log import log_event
from raytx.testing.simulation.processes.process import SimulatedProcess

CHECK_EVERY_S = 1.0
# The message of each of these events begins with the name of an exception.
_EVENTS = ("crashed", "fatal", "call_failed")
_OWN_MISTAKES = ("InvariantViolation", "ValidationError")
# No process of raytx uses this signal, and by default it is ignored.
_INTERRUPT = signal.SIGURG
_FOLDERS_WITHOUT_LOGS = frozenset({"code", "node_modules", "site-packages", "pyc", ".git"})


def is_mistake(message: str) -> bool:
    """Python's own exceptions are mistakes, unless the machine has caused them."""
    name = message.partition(":")[0]
    kind = getattr(builtins, name, None)
    if not isinstance(kind, type):
        return name in _OWN_MISTAKES
    return issubclass(kind, Exception) and not issubclass(kind, OSError | MemoryError)


def logged_mistakes(folder: Path, since: datetime) -> Iterator[str]:
    """Find the mistakes in the event logs of all deployments below a folder."""
    for path in _event_logs(folder, since):
        # A deployment may be writing a line, or removing its files.
        with suppress(OSError, ValueError):
            lines = path.read_text(errors="replace").splitlines()
            suspects = (line for line in lines if any(f'"{name}"' in line for name in _EVENTS))
            for event in map(json.loads, suspects):
                is_new = datetime.fromisoformat(event["time"]) >= since
                if is_new and event["event"] in _EVENTS and is_mistake(event.get("message", "")):
                    yield f"{event['role']}: {event.get('traceback') or event['message']}"


def _event_logs(folder: Path, since: datetime) -> Iterator[Path]:
    for parent, folders, files in os.walk(folder):
        folders[:] = [name for name in folders if name not in _FOLDERS_WITHOUT_LOGS]
        if parent.endswith("/logs"):
            for path in (Path(parent, name) for name in files if name.endswith(".jsonl")):
                with suppress(OSError):
                    if path.stat().st_mtime >= since.timestamp() - 1:
                        yield path


class ActorWatch:
    """A plugin that hears of the actors in this process, and reads the logs of all others."""

    def __init__(self) -> None:
        self._item: pytest.Item | None = None
        self._since = datetime.now(UTC)
        self._mistakes: list[BaseException | str] = []
        self._folder = Path()

    @contextmanager
    def installed(self, folder: Path) -> Iterator[None]:
        self._folder = folder
        leave = Actor._exit

        # Ray pickles the methods of actors. With this name, its workers import the original.
        @wraps(leave)
        def note_and_leave(actor: Actor, error: BaseException) -> None:
            # The simulator reports the exceptions of its own actors.
            if not isinstance(actor._process, SimulatedProcess):
                self._note(type(error).__name__, error)
            leave(actor, error)

        def note_and_log(event, **fields) -> None:
            if event in _EVENTS:
                self._note(fields["message"], sys.exception() or fields["message"])
            log_event(event, **fields)

        is_over = threading.Event()
        signal.signal(_INTERRUPT, lambda *_: self._fail_if_mistaken())
        threading.Thread(target=self._watch, args=[is_over], name="watch", daemon=True).start()
        with pytest.MonkeyPatch.context() as changed:
            changed.setattr(Actor, "_exit", note_and_leave)
            changed.setattr(actor_group, "log_event", note_and_log)
            changed.setattr(server, "log_event", note_and_log)
            yield
        is_over.set()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> Generator[None]:
        self._since = datetime.now(UTC)
        self._mistakes.clear()
        with self._watching(item):
            yield

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None]:
        with self._watching(item):
            yield
            self._read_logs(item)
            self._fail_if_mistaken()

    def stop_watching(self) -> None:
        self._item = None

    @contextmanager
    def _watching(self, item: pytest.Item) -> Iterator[None]:
        self._item = None if item.get_closest_marker("breaks_an_actor") else item
        try:
            yield
        finally:
            self.stop_watching()

    def _note(self, message: str, cause: BaseException | str) -> None:
        if is_mistake(message):
            self._mistakes.append(cause)

    def _watch(self, is_over: threading.Event) -> None:
        while not is_over.wait(CHECK_EVERY_S):
            if (item := self._item) is not None:
                self._read_logs(item)
                if self._mistakes:
                    signal.pthread_kill(threading.main_thread().ident or 0, _INTERRUPT)

    def _read_logs(self, item: pytest.Item) -> None:
        if has_other_processes(item):
            found = list(logged_mistakes(self._folder, self._since))
            if item is self._item:
                self._mistakes += found

    def _fail_if_mistaken(self) -> None:
        if self._item is not None and self._mistakes:
            cause = self._mistakes[0]
            text = cause if isinstance(cause, str) else "".join(traceback.format_exception(cause))
            pytest.fail(f"an actor has raised an unexpected exception:\n{text}", pytrace=False)


WATCH = ActorWatch()


@pytest.fixture(scope="session", autouse=True)
def actors_watched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with WATCH.installed(tmp_path_factory.getbasetemp()):
        yield
