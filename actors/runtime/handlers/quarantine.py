"""Finds the step or query that crashes or hangs a service, and stops running that code.

After a restart, the service writes a mark for each message while the app's code handles the
message. If the next process finds a mark, that process records a crash against the marked step in
the store; see `suspects`.

A process that is killed from outside may also leave a mark, but rarely for the same step
repeatedly. A mark is set only while the step's own code executes, not while the step awaits
something or waits for its round. A service that has never crashed has no quarantine.
"""

from __future__ import annotations

import asyncio
import hashlib
import mmap
import threading
from collections.abc import Callable, Coroutine, Generator, Iterable
from contextvars import ContextVar
from enum import IntEnum
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from raytx.actors.runtime.handlers import suspects
from raytx.actors.runtime.handlers.suspects import Mark, Suspects
from raytx.actors.runtime.stored_state.store import Store
from raytx.app_code.user_code import is_app_error
from raytx.telemetry.event_log import log_event
from raytx.wire.messages import Command, QueryRequest

# Each slot starts with one byte that gives the length of the slot's content, or 0 for an empty
# slot. The first slot holds the id of the deployment's run.
_SLOT_BYTES: Final = 256

# The message for which the current task makes an external call. Child tasks inherit this variable.
CALLING: Final[ContextVar[Command | None]] = ContextVar("calling", default=None)


class MarkSlot(IntEnum):
    """A thread that runs the app's code. The enum value is the offset of the thread's slot."""

    ROUNDS = _SLOT_BYTES
    CALLS = 2 * _SLOT_BYTES


_encode = msgspec.msgpack.Encoder().encode


class CrashMarks:
    """Reads the marks that the previous process left (`found`), and starts a new file.

    The file is memory-mapped, so a mark needs no system call and survives any exit of the process.
    A mark does not survive a machine failure, but handlers do not cause machine failures. Marks
    from another `run` are ignored, because they were left by a shutdown. Raises `OSError` if the
    file cannot be created.
    """

    def __init__(self, path: Path, run: str) -> None:
        header = run.encode()[:_SLOT_BYTES].ljust(_SLOT_BYTES, b"\0")
        self.path = path
        # The thread that has last set a mark in each slot.
        self._threads: dict[int, int] = {}
        self.found = _read(path, header)
        # Replace the file instead of overwriting it. If the previous process is merely suspended,
        # it then keeps writing to the old file.
        path.unlink(missing_ok=True)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.touch(0o600)
        with path.open("r+b", buffering=0) as file:
            # Write every byte: on a full disk, filling a sparse file's hole causes SIGBUS.
            file.write(header + bytes(len(MarkSlot) * _SLOT_BYTES))
            self._memory = mmap.mmap(file.fileno(), 0)

    @property
    def slots(self) -> range:
        return range(_SLOT_BYTES, len(self._memory), _SLOT_BYTES)

    def add_lanes(self, count: int) -> range:
        """Make room for further threads, before any mark is set, and return their slots."""
        with self.path.open("a+b", buffering=0) as file:
            file.write(bytes(count * _SLOT_BYTES))
            self._memory = mmap.mmap(file.fileno(), 0)
        return self.slots[-count:]

    def set(self, slot: int, mark: Mark) -> None:
        content = _encode(mark)
        # Names have a length limit, so only a message from another program can be too long.
        if len(content) < _SLOT_BYTES:
            self._memory[slot + 1 : slot + 1 + len(content)] = content
            self._memory[slot] = len(content)
            self._threads[slot] = threading.get_ident()

    def clear(self, slot: int) -> None:
        self._memory[slot] = 0

    def close(self, culprit: int = 0) -> Mark | None:
        """Set no more marks, because the process is about to end for a known reason.

        Only the mark of the thread `culprit` stays, and is returned.
        """
        file = self._memory
        self._memory = mmap.mmap(-1, len(file))
        found = None
        for slot in self.slots:
            content = file[slot + 1 : slot + 1 + file[slot]]
            if content and self._threads.get(slot) == culprit:
                found = msgspec.msgpack.decode(content, type=Mark)
            else:
                file[slot] = 0
        return found


def _read(path: Path, header: bytes) -> list[Mark]:
    try:
        content = path.read_bytes()
        if not content.startswith(header):
            return []
        slots = range(_SLOT_BYTES, len(content), _SLOT_BYTES)
        marks = [content[slot + 1 : slot + 1 + content[slot]] for slot in slots]
        return [msgspec.msgpack.decode(mark, type=Mark) for mark in marks if mark]
    except FileNotFoundError, IndexError, msgspec.DecodeError:
        # After a power failure, the file may contain garbage.
        return []


class Quarantine(Suspects):
    """The suspects and marks of a service; used from the store's thread, except `watch_tasks`."""

    def __init__(self, service: str, store: Store, run: str, marks: CrashMarks) -> None:
        save = partial(store.save_meta, suspects.SUSPECTS)
        super().__init__(service, run, suspects.stored_suspects(store, run), save)
        self.marks = marks
        # Only one suspect runs at a time, so that one crash never counts against two suspects.
        self._alone = threading.Lock()
        if marks.found:
            self.note_crash(marks.found)

    @classmethod
    def open(
        cls, service: str, store: Store, run: str, path: Path, *, may_have_crashed: bool = False
    ) -> Quarantine | None:
        """Load the previous process's marks, or return None if the service has never crashed."""
        if not (may_have_crashed or store.tables.restarts or suspects.stored_suspects(store, run)):
            return None
        try:
            marks = CrashMarks(path, run)
        except OSError as error:
            log_event("no_quarantine", level="WARNING", service=service, message=str(error))
            return None
        return cls(service, store, run, marks)

    def run[T](self, slot: MarkSlot, mark: Mark, code: Callable[..., T], *arguments: Any) -> T:
        """Call the app's code while the crash mark is set."""
        if self._suspects and (mark.transaction, mark.step) in self._suspects:
            with self._alone:
                return self._run_marked(slot, mark, code, arguments)
        return self._run_marked(slot, mark, code, arguments)

    async def watch_tasks(self) -> None:
        """From now on, set the mark whenever a task of an external call runs on this loop."""
        mark_calls(asyncio.get_running_loop(), lambda: self)

    def clear_marks(self, slots: Iterable[int] = ()) -> None:
        """Clear these marks, or all, so that no step is blamed if the process exits now."""
        for slot in slots or self.marks.slots:
            self.marks.clear(slot)

    def _run_marked[T](
        self, slot: MarkSlot, mark: Mark, code: Callable[..., T], arguments: tuple[Any, ...]
    ) -> T:
        self.marks.set(slot, mark)
        try:
            result = code(*arguments)
        except BaseException as error:
            # Any other error ends the process, so keep the mark to count that as a crash.
            if is_app_error(error) or (
                slot is MarkSlot.CALLS and isinstance(error, asyncio.CancelledError)
            ):
                self.marks.clear(slot)
            raise
        self.marks.clear(slot)
        return result


def mark_calls(loop: asyncio.AbstractEventLoop, owner: Callable[[], Quarantine | None]) -> None:
    """Mark a loop's external calls. `owner` returns the quarantine of the code that starts one."""
    inner: Any = loop.get_task_factory()

    def make_task(loop: Any, coroutine: Any, **options: Any) -> Any:
        if (command := CALLING.get()) is not None and (quarantine := owner()) is not None:
            coroutine = _MarkedCoroutine(coroutine, quarantine, suspects.crash_mark_of(command))
        if inner is None:
            return asyncio.Task(coroutine, loop=loop, **options)
        return inner(loop, coroutine, **options)

    loop.set_task_factory(make_task)


def mark_of_query(query: QueryRequest) -> Mark:
    """Return a query's mark, which differs for each request."""
    return Mark("", f"{query.query}/{hashlib.blake2b(query.request, digest_size=8).hexdigest()}")


class _MarkedCoroutine(Coroutine[Any, Any, Any]):
    """Wraps a coroutine to keep a mark set from each resumption until its next `await`."""

    def __init__(self, inner: Any, quarantine: Quarantine, mark: Mark) -> None:
        self._inner = inner
        self._quarantine = quarantine
        self._mark = mark

    def send(self, value: Any) -> Any:
        return self._quarantine.run(MarkSlot.CALLS, self._mark, self._inner.send, value)

    def throw(self, *error: Any) -> Any:
        return self._quarantine.run(MarkSlot.CALLS, self._mark, self._inner.throw, *error)

    def close(self) -> None:
        self._inner.close()

    def __await__(self) -> Generator[Any, Any, Any]:
        return self._inner.__await__()  # type: ignore[no-any-return]

    def __getattr__(self, name: str) -> Any:
        # Forward attributes, because asyncio and anyio inspect a task's coroutine.
        return getattr(self._inner, name)
