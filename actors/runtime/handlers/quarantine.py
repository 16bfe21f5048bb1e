"""Finds the step or query that crashes or hangs a service, and stops running that code.

After a restart, the service writes a mark for each message while the app's code handles the
message. If the next process finds a mark, that process records a crash against the marked step in
the store. After `CRASHES_MAX` crashes the step is quarantined. The service then refuses the step
with E_QUARANTINED, so that the shard aborts the transaction or parks the step. An operator's retry
or a new run of the deployment lets the step run again, and one more crash puts it back in
quarantine.

A process that is killed from outside may also leave a mark, but rarely for the same step
repeatedly. A mark is set only while the step's own code executes, not while the step awaits
something or waits for its batch. A final reply resets the step's crash count. A service that has
never crashed has no quarantine.
"""

from __future__ import annotations

import asyncio
import hashlib
import mmap
import threading
from collections.abc import Callable, Coroutine, Generator, Iterable
from contextlib import suppress
from contextvars import ContextVar
from enum import IntEnum
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from msgspec.structs import replace

from raytx.actors.runtime.batches.ledger import Key
from raytx.actors.runtime.stored_state.store import Store
from raytx.orchestrator.app_code.user_code import is_app_error
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.telemetry.event_log import log_event
from raytx.orchestrator.wire.ids import began_ms_of, kept_from_ms
from raytx.orchestrator.wire.messages import Command, Kind, QueryRequest, Reply, Status

# Each slot starts with one byte that gives the length of the slot's content, or 0 for an empty
# slot. The first slot holds the id of the deployment's run.
_SLOT_BYTES: Final = 256

CRASHES_MAX: Final = 3
# The message for which the current task makes an external call. Child tasks inherit this variable.
CALLING: Final[ContextVar[Command | None]] = ContextVar("calling", default=None)

_META: Final = "suspects"
# ERROR is not final, because a call that timed out may still be blocking its thread.
_FINAL: Final = frozenset({Status.YES, Status.NO, Status.NOT_YET, Status.ACK})

T = TypeVar("T")


class Lane(IntEnum):
    """A thread that runs the app's code. The enum value is the offset of the thread's slot."""

    BATCHES = _SLOT_BYTES
    CALLS = 2 * _SLOT_BYTES


class Mark(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The message that the app's code is handling.

    Attributes:
        transaction: the transaction's id, or "" for a query.
        step: the step's name, or a query's name and a digest of its request.
        kind: a `Kind`; 0 for a query.
        sent: the sender's epoch and the attempt, which order the messages of one step and kind.
    """

    transaction: str
    step: str
    kind: int = 0
    sent: tuple[int, int] = (0, 0)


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
        self.found = _read(path, header)
        # Replace the file instead of overwriting it. If the previous process is merely suspended,
        # it then keeps writing to the old file.
        path.unlink(missing_ok=True)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.touch(0o600)
        with path.open("r+b", buffering=0) as file:
            # Write every byte. On a full disk, writing into a hole of a sparse file would kill the
            # process with SIGBUS.
            file.write(header + bytes(len(Lane) * _SLOT_BYTES))
            self._memory = mmap.mmap(file.fileno(), 0)

    def set(self, lane: Lane, mark: Mark) -> None:
        content = _encode(mark)
        # Names have a length limit, so only a message from another program can be too long.
        if len(content) < _SLOT_BYTES:
            self._memory[lane + 1 : lane + 1 + len(content)] = content
            self._memory[lane] = len(content)

    def clear(self, lane: Lane) -> None:
        self._memory[lane] = 0


def _read(path: Path, header: bytes) -> list[Mark]:
    try:
        content = path.read_bytes()
        if not content.startswith(header):
            return []
        slots = [content[lane + 1 : lane + 1 + content[lane]] for lane in Lane]
        return [msgspec.msgpack.decode(slot, type=Mark) for slot in slots if slot]
    except (FileNotFoundError, IndexError, msgspec.DecodeError):
        # After a power failure, the file may contain garbage.
        return []


class Suspect(msgspec.Struct, frozen=True, array_like=True):
    """A step or query whose code was running when the process exited.

    Attributes:
        mark: the mark of the latest crash.
        crashes: the number of crashes.
        run: the id of the deployment's run in which the latest crash happened, or "" once an
            operator has retried the step.
    """

    mark: Mark
    crashes: int
    run: str


class Quarantine:
    """The suspects of a service; used from the store's thread, except for `watch_tasks`."""

    def __init__(self, service: str, store: Store, run: str, marks: CrashMarks) -> None:
        self._service, self._store, self._run, self._marks = service, store, run, marks
        self._suspects = _stored_suspects(store, run)
        # Only one suspect runs at a time, so that one crash never counts against two suspects.
        self._alone = threading.Lock()
        for mark in marks.found:
            self._count_crash(mark)
        if marks.found:
            self._save()

    @classmethod
    def open(cls, service: str, store: Store, run: str, path: Path) -> Quarantine | None:
        """Load the marks that the previous process left at this path.

        Returns None if the service has never crashed.
        """
        if not store.tables.restarts and not _stored_suspects(store, run):
            return None
        try:
            marks = CrashMarks(path, run)
        except OSError as error:
            log_event("no_quarantine", level="WARNING", service=service, message=str(error))
            return None
        return cls(service, store, run, marks)

    def refusal(self, mark: Mark, *, retried: bool = False) -> str:
        """Return the reason why a message must not run, or "" if it may run.

        `retried` says that an operator has retried the step.
        """
        key = (mark.transaction, mark.step)
        suspect = self._suspects.get(key)
        if (
            suspect is None
            or suspect.crashes < CRASHES_MAX
            or (suspect.run, suspect.mark.kind) != (self._run, mark.kind)
        ):
            return ""
        # After a crash the shard resends the same message, which must not count as a second retry.
        if retried and mark.sent > suspect.mark.sent:
            self._suspects[key] = replace(suspect, run="")
            return ""
        return self._describe(suspect)

    def run(self, lane: Lane, mark: Mark, code: Callable[..., T], *arguments: Any) -> T:
        """Call the app's code while the crash mark is set."""
        if self._suspects and (mark.transaction, mark.step) in self._suspects:
            with self._alone:
                return self._run_marked(lane, mark, code, arguments)
        return self._run_marked(lane, mark, code, arguments)

    async def watch_tasks(self) -> None:
        """From now on, set the mark whenever a task of an external call runs on this loop."""
        loop = asyncio.get_running_loop()
        inner: Any = loop.get_task_factory()

        def make_task(loop: Any, coroutine: Any, **options: Any) -> Any:
            if (command := CALLING.get()) is not None:
                coroutine = _MarkedCoroutine(coroutine, self, mark_of(command))
            if inner is None:
                return asyncio.Task(coroutine, loop=loop, **options)
            return inner(loop, coroutine, **options)

        loop.set_task_factory(make_task)

    def note_replies(self, replies: Iterable[Reply | None]) -> None:
        """Clear the suspects that have a final reply, or whose step has ended."""
        if not self._suspects:
            return
        marks = []
        for reply in replies:
            if reply is None or reply.status not in _FINAL or reply.code == ErrorCode.QUARANTINED:
                continue
            suspect = self._suspects.get((reply.transaction, reply.step))
            if suspect and (reply.status is Status.ACK or reply.kind == suspect.mark.kind):
                marks.append(suspect.mark)
        self.acquit(marks)

    def acquit(self, marks: Iterable[Mark]) -> None:
        """Forget the crashes of the suspects whose latest crash has one of these marks."""
        known = len(self._suspects)
        for mark in marks:
            suspect = self._suspects.get(key := (mark.transaction, mark.step))
            if suspect is not None and suspect.mark == mark:
                del self._suspects[key]
        if len(self._suspects) < known:
            self._save()

    def clear_marks(self, lanes: Iterable[Lane] = Lane) -> None:
        """Clear these threads' marks, so that no step is blamed if the process exits now."""
        for lane in lanes:
            self._marks.clear(lane)

    def _run_marked(
        self, lane: Lane, mark: Mark, code: Callable[..., T], arguments: tuple[Any, ...]
    ) -> T:
        self._marks.set(lane, mark)
        try:
            result = code(*arguments)
        except BaseException as error:
            # Any other error makes the process exit, so keep the mark in order to count the exit as
            # a crash.
            if is_app_error(error) or (
                lane is Lane.CALLS and isinstance(error, asyncio.CancelledError)
            ):
                self._marks.clear(lane)
            raise
        self._marks.clear(lane)
        return result

    def _count_crash(self, mark: Mark) -> None:
        key = (mark.transaction, mark.step)
        before = self._suspects.get(key)
        suspect = Suspect(mark, before.crashes + 1 if before else 1, self._run)
        self._suspects[key] = suspect
        if suspect.crashes >= CRASHES_MAX:
            log_event(
                "quarantined",
                level="ERROR",
                service=self._service,
                transaction=mark.transaction,
                step=mark.step,
                code=ErrorCode.QUARANTINED,
                message=self._describe(suspect),
            )

    def _describe(self, suspect: Suspect) -> str:
        mark = suspect.mark
        what = (
            f"the {Kind(mark.kind).name.lower()} of step {mark.step!r}"
            if mark.transaction
            else f"query_{mark.step.partition('/')[0]} with this request"
        )
        can_retry = mark.transaction and mark.kind != Kind.PREPARE
        return (
            f"service {self._service!r} crashed or hung {suspect.crashes} times in {what}: fix "
            f"its code and deploy it{', or use `raytx retry`' if can_retry else ''}"
        )

    def _save(self) -> None:
        self._store.save_meta(_META, msgspec.msgpack.encode(list(self._suspects.values())))


def mark_of(command: Command) -> Mark:
    return Mark(command.transaction, command.step, command.kind, (command.epoch, command.attempt))


def mark_of_query(query: QueryRequest) -> Mark:
    """Return a query's mark, which differs for each request."""
    return Mark("", f"{query.query}/{hashlib.blake2b(query.request, digest_size=8).hexdigest()}")


class _MarkedCoroutine(Coroutine[Any, Any, Any]):
    """Wraps a coroutine to keep a mark set from each resumption until its next `await`."""

    def __init__(self, inner: Any, quarantine: Quarantine, mark: Mark) -> None:
        self._inner, self._quarantine, self._mark = inner, quarantine, mark

    def send(self, value: Any) -> Any:
        return self._quarantine.run(Lane.CALLS, self._mark, self._inner.send, value)

    def throw(self, *error: Any) -> Any:
        return self._quarantine.run(Lane.CALLS, self._mark, self._inner.throw, *error)

    def close(self) -> None:
        self._inner.close()

    def __await__(self) -> Generator[Any, Any, Any]:
        return self._inner.__await__()  # type: ignore[no-any-return]

    def __getattr__(self, name: str) -> Any:
        # Forward attributes, because asyncio and anyio inspect a task's coroutine.
        return getattr(self._inner, name)


def _stored_suspects(store: Store, run: str) -> dict[Key, Suspect]:
    """Load the stored suspects.

    Queries from another run and steps of expired transactions are left out.
    """
    stored: list[Suspect] = []
    # If the data is damaged, only crash counts are lost, and further crashes will restore them.
    with suppress(msgspec.DecodeError):
        stored = msgspec.msgpack.decode(store.tables.meta(_META, b"\x90"), type=list[Suspect])
    retention, found = store.retention, {}
    kept_ms = kept_from_ms(retention.watermark_ms, retention.exempt)
    for suspect in stored:
        transaction = suspect.mark.transaction
        if (
            began_ms_of(transaction) >= kept_ms or transaction in retention.exempt
            if transaction
            else suspect.run == run
        ):
            found[transaction, suspect.mark.step] = suspect
    return found
