"""Runs a service's external calls: its `ask_x` methods and `async def` handlers.

`AsyncCalls` makes the calls on a `CallThread`. `OutsideCalls` does no I/O. It tracks the messages
that wait for each call.
"""

from __future__ import annotations

import asyncio
import threading
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from raytx.actors.runtime.batches import ledger
from raytx.actors.runtime.batches.batch import NOT_CALLED
from raytx.actors.runtime.batches.ledger import Key
from raytx.actors.runtime.batches.work import UNASKED, Handled, Work
from raytx.actors.runtime.handlers.invocation import RefusedRequest, call_outside
from raytx.actors.runtime.handlers.operation import Operation
from raytx.actors.runtime.handlers.quarantine import CALLING
from raytx.actors.runtime.providers.provider import Provider, is_unreachable, requested_delay
from raytx.actors.runtime.providers.rate_limits import RateLimit, Turns
from raytx.actors.runtime.stored_state.cache import LruCache
from raytx.orchestrator.app_code.threads import stack_of
from raytx.orchestrator.app_code.user_code import (
    describe_failure,
    fresh_context,
    is_app_error,
    traceback_end,
)
from raytx.orchestrator.errors import ErrorCode, RaytxError
from raytx.orchestrator.limits import clipped
from raytx.orchestrator.retry import AWAITS_TURN, PROVIDER_IS_DOWN
from raytx.orchestrator.runtime.app_loop import take_app_loop
from raytx.orchestrator.telemetry.event_log import log_event
from raytx.orchestrator.telemetry.watchdog import LoopProbe
from raytx.orchestrator.values.redaction import redact
from raytx.orchestrator.wire.messages import Command, Kind, Reply, Status

# The default limit on a service's concurrent external calls.
CALLS_AT_ONCE_MAX = 256

# When a message has waited this long, its sender receives a report that the message is still being
# processed.
REPORT_AFTER_MS = 250

# A commit or rollback that has caused this many pauses no longer goes first. If the provider
# rejects only this request, it would otherwise renew the pause before any other call could start.
URGENT_PAUSES_MAX = 3
# The number of steps whose pauses are counted.
PAUSING_STEPS_MAX = 4_096

# An event loop that does not respond within this time counts as blocked.
RESPONSE_S_MAX = 0.2
# How long `close` waits for the thread.
CLOSE_S_MAX = 2.0
_FINISHERS = (Kind.COMMIT, Kind.ROLLBACK)


class AsyncCalls:
    """Runs external calls; used from one event loop.

    Args:
        resume: receives the messages that must be handled again. The messages carry the call's
            answer, unless a rollback arrived before the answer.
        reply: receives the replies to messages whose call failed. Nothing was written for those
            messages.
        failed: receives exceptions from `resume` and `reply`.
        at_once_max: the number of concurrency slots. Prepares and performs that are `async def`
            get at most three quarters of them.
        confirm: a function that returns only if this process still owns the store. Pass None if a
            successor process can never run at the same time as this one.
        rate_limit: the limit that the service declares.
    """

    def __init__(
        self,
        service: str,
        operations: Mapping[str, Operation],
        resume: Callable[[list[Work]], None],
        reply: Callable[[list[Handled]], None],
        failed: Callable[[BaseException], None],
        *,
        thread: CallThread,
        provider: Provider,
        at_once_max: int = CALLS_AT_ONCE_MAX,
        confirm: Callable[[], Awaitable[None]] | None = None,
        rate_limit: RateLimit | None = None,
    ) -> None:
        self._service, self._operations = service, operations
        self._resume, self._reply, self._crashed = resume, reply, failed
        self._thread, self._provider, self._confirm = thread, provider, confirm
        self._slots = asyncio.Semaphore(at_once_max)
        # Prepares and performs get only some of the slots, so that commits and rollbacks can still
        # run when all new calls hang at the provider.
        self._new_slots = asyncio.Semaphore(max(1, at_once_max * 3 // 4))
        self._calls = OutsideCalls()
        self._running: dict[Key, asyncio.Task[None]] = {}
        # Without a declared limit, this stays None until the provider asks for a pause.
        self._turns = Turns(rate_limit) if rate_limit else None
        self._pauses: LruCache[Key, int] = LruCache(PAUSING_STEPS_MAX)
        # For each prepare, the loop time by which its last request must have reached the provider.
        self._settled_s: dict[Key, float] = {}

    def __len__(self) -> int:
        return len(self._calls.pending)

    def __contains__(self, key: Key) -> bool:
        return key in self._calls.pending

    def start(self, work: Work) -> None:
        """Start a message's call, or queue the message behind its step's running call."""
        key = (work.command.transaction, work.command.step)
        is_needless = self._calls.has_nothing_to_undo(work)
        if is_needless or self._calls.is_superseded(work):
            self._cancel(key)
        command = self._calls.join(work, _now_ms())
        if is_needless:
            self._spawn(key, work, self._skip(key))
            return
        if command is None:
            return
        if command.kind is Kind.PREPARE:
            # A delayed copy of the prepare has arrived after a failed rollback. The copy sends a
            # new request to the provider, so the time recorded for the last request no longer
            # applies.
            self._settled_s.pop(key, None)
        self._spawn(key, work, self._call(command, work.result))

    def finished(self, key: Key) -> None:
        """Cancel the call of a step that has been committed or rolled back.

        Messages that are still waiting are handled again, against the step's final row.
        """
        if self._settled_s:
            self._settled_s.pop(key, None)
        if self._running and key in self._running:
            self._cancel(key)
            if waiting := self._calls.dropped(key):
                self._resume(waiting)

    def reports(self) -> list[Report]:
        is_limited = self._turns is not None and self._turns.has_queue
        return self._calls.reports(_now_ms(), is_limited=is_limited)

    def rate_report(self) -> dict[str, Any]:
        """Describe the rate limit and its queue for operators; empty if nothing limits calls."""
        if self._turns is None:
            return {}
        calls = self._calls.pending.values() if self._turns.has_queue else ()
        queued_ms = [call.since_ms[0] for call in calls if not call.has_begun]
        waited_ms = _now_ms() - min(queued_ms) if queued_ms else 0
        return self._turns.report() | {"waiting": len(queued_ms), "waited_ms": waited_ms}

    async def close(self) -> None:
        tasks = list(self._running.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.to_thread(self._thread.close)

    def _spawn(self, key: Key, work: Work, call: Coroutine[Any, Any, None]) -> None:
        context = fresh_context()
        context.run(CALLING.set, work.command)
        task = self._running[key] = asyncio.create_task(call, context=context)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._crashed(error)

    def _cancel(self, key: Key) -> None:
        """Cancel a step's call, unless it is the current task."""
        task = self._running.pop(key, None)
        if task is not None and task is not asyncio.current_task():
            task.cancel()

    async def _skip(self, key: Key) -> None:
        """Finish a rollback without a call.

        This is a task, so that a copy of the prepare in the same batch waits instead of calling.
        """
        self._cancel(key)
        self._resume(self._calls.answered(key, NOT_CALLED))

    async def _call(self, command: Command, result: bytes | None) -> None:
        key = (command.transaction, command.step)
        operation = self._operations[command.operation]
        try:
            run = partial(call_outside, operation, command, result)
            if undoes_unknown(command, result):
                found = await self._undo_unknown(key, operation, command, run)
            else:
                found = await self._run_in_slot(operation, command, run)
        except BaseException as error:
            # An exception from the app's code counts as a transient failure of this attempt.
            if isinstance(error, asyncio.CancelledError):
                task = asyncio.current_task()
                if task is not None and task.cancelling():
                    # The task was cancelled because of a rollback or `close`.
                    raise
            elif not is_app_error(error):
                raise
            self._failed(key, command, error)
            return
        if operation.is_async:
            self._provider.answered()
        self._settled_s.pop(key, None)
        self._cancel(key)
        self._resume(self._calls.answered(key, found))

    async def _run_in_slot(
        self, operation: Operation, command: Command, run: Callable[[], Coroutine[Any, Any, Any]]
    ) -> Any:
        begins = operation.is_async and command.kind in (Kind.PREPARE, Kind.PERFORM)
        waits = self._slots.locked() or (begins and self._new_slots.locked())
        async with self._new_slots if begins else nullcontext(), self._slots:
            waits |= await self._take_turn(command)
            # While this call waited to start, a successor process may have undone the step. The
            # successor would not undo the step a second time, so confirm that this process still
            # owns the store.
            if waits and self._confirm and operation.calls_outside and command.kind is Kind.PREPARE:
                await self._confirm()
            return await self._run(operation, command, run)

    async def _take_turn(self, command: Command) -> bool:
        """Wait for the rate limit, and return whether the call had to wait.

        A call takes its turn after its slot, or many calls could start as slots become free.
        """
        if self._turns is None:
            return False
        key = (command.transaction, command.step)
        finishes = any(work.command.kind in _FINISHERS for work in self._calls.waiting(key))
        is_urgent = finishes and self._pauses.get(key, 0) < URGENT_PAUSES_MAX
        return await self._turns.take(is_urgent=is_urgent)

    async def _run(
        self, operation: Operation, command: Command, run: Callable[[], Coroutine[Any, Any, Any]]
    ) -> Any:
        """Make a call that has its slot and its turn. Its timeout excludes the wait for them."""
        self._calls.note_begun((command.transaction, command.step))
        try:
            async with asyncio.timeout(operation.call_ms_max / 1_000) as limit:
                return await self._thread.run(run)
        except TimeoutError:
            if not limit.expired():
                raise
        part = command.kind.name.lower() if operation.is_async else "ask"
        blocked = await self._thread.blocked_at()
        raise _TooLongError(
            f"{part}_{command.operation} had not returned after {operation.call_ms_max / 1_000:g} s"
            f"{blocked and f'; {blocked}, blocks all calls of the service'}"
        )

    async def _undo_unknown(
        self,
        key: Key,
        operation: Operation,
        command: Command,
        run: Callable[[], Coroutine[Any, Any, Any]],
    ) -> Any:
        """Undo a prepare whose effect is unknown, and return the answer of the final call.

        One of the prepare's requests may still be in flight, and could take effect after the undo.
        The undo is therefore repeated after the deadline by which the last request must have
        reached the provider.
        """
        time_s = asyncio.get_running_loop().time
        settled_s = self._settled_s.setdefault(key, time_s() + operation.call_ms_max / 1_000)
        async with self._slots:
            await self._take_turn(command)
            is_final = time_s() >= settled_s
            found = await self._run(operation, command, run)
        if is_final:
            return found
        self._calls.note_undone(key)
        await asyncio.sleep(settled_s - time_s())
        async with self._slots:
            await self._take_turn(command)
            return await self._run(operation, command, run)

    def _failed(self, key: Key, command: Command, error: BaseException) -> None:
        known = _expected_message(error)
        code = error.code if isinstance(error, RaytxError) else str(ErrorCode.SERVICE_ERROR)
        message = known or describe_failure(error)
        delay = requested_delay(error)
        if delay.is_rate_limit:
            code = str(ErrorCode.OVERLOADED)
        if delay.pauses:
            self._turns = self._turns or Turns(None)
            self._turns.pause(delay.ms)
            self._pauses.put(key, self._pauses.get(key, 0) + 1)
        # An invalid request is never sent, so this failure does not show whether the provider is
        # available.
        if self._operations[command.operation].is_async and not isinstance(error, RefusedRequest):
            # Other transactions will see this error message, so omit this transaction's data from
            # the message.
            self._provider.failed(key[0], error, known or type(error).__name__)
        log_event(
            "ask_failed",
            level="WARNING",
            transaction=key[0],
            service=self._service,
            step=key[1],
            attempt=command.attempt,
            code=code,
            message=message,
            traceback="" if known or delay.is_rate_limit else traceback_end(error),
        )
        if waiting := self._calls.dropped(key):
            self._cancel(key)
            # During a pause, the retry waits here like any other call, so its shard knows why.
            wait_ms = 0 if delay.pauses else delay.ms
            # A call may also exceed its time because the app blocks the event loop.
            if is_unreachable(error) and not isinstance(error, _TooLongError):
                message = clipped(message + PROVIDER_IS_DOWN)
            self._reply(
                [Handled(w, call_failed(w.command, code, message, wait_ms)) for w in waiting]
            )


class _TooLongError(TimeoutError):
    """A call exceeded `call_ms_max`."""


def _expected_message(error: BaseException) -> str:
    """Return the message of an error that needs no traceback, or "" for other errors."""
    if isinstance(error, RefusedRequest):
        # The request is invalid because the request model has changed since the prepare.
        return str(error.args[1])
    if isinstance(error, RaytxError):
        return clipped(redact(error.message))
    return str(error) if isinstance(error, _TooLongError) else ""


def _now_ms() -> int:
    return int(asyncio.get_running_loop().time() * 1_000)


class Report(NamedTuple):
    """A reply saying that a message is still being processed, and the reply's recipient."""

    peer: str
    reply: Reply


def working(works: Iterable[Work], calls: int = 0, code: str = "", why: str = "") -> list[Report]:
    """Report that messages are still being processed, with the number of calls made for them."""
    return [
        Report(work.peer, ledger.answer(work.command, Status.WORKING, code, why, calls=calls))
        for work in works
        if work.peer
    ]


@dataclass(slots=True)
class _Pending:
    """One (transaction, step) with a call that has not returned."""

    command: Command
    # The result of the prepare, if this is a commit or rollback call.
    result: bytes | None
    # False while the call waits for a slot or for its turn.
    has_begun: bool = False
    # The waiting messages, their arrival times, and the number of them that have been reported as
    # in progress.
    waiting: list[Work] = field(default_factory=list)
    since_ms: list[int] = field(default_factory=list)
    reported: int = 0
    # Whether an unknown effect has been undone once, and only the repeat of that undo is left.
    is_undone: bool = False


class OutsideCalls:
    """The calls that are running, and the messages that wait for them.

    A retried message waits for the call that is already running for its (transaction, step), so a
    step has one call at a time. All times are monotonic, in ms.
    """

    def __init__(self) -> None:
        self.pending: dict[Key, _Pending] = {}

    def is_superseded(self, work: Work) -> bool:
        """Whether this commit or rollback supersedes the call that is running for its step."""
        command = work.call or work.command
        pending = self.pending.get((command.transaction, command.step))
        return pending is not None and _is_later(command, pending.command)

    def has_nothing_to_undo(self, work: Work) -> bool:
        """Whether this is the rollback of a prepare whose very first call has yet to begin."""
        if work.command.kind is not Kind.ROLLBACK:
            return False
        pending = self.pending.get((work.command.transaction, work.command.step))
        if pending is None or pending.command.kind is not Kind.PREPARE:
            return False
        return not pending.has_begun and pending.waiting[0].is_only

    def waiting(self, key: Key) -> list[Work]:
        return self.pending[key].waiting if key in self.pending else []

    def join(self, work: Work, now_ms: int) -> Command | None:
        """Queue a message to await an answer; return a command if a new call must start."""
        command = work.call or work.command
        key = (command.transaction, command.step)
        pending = self.pending.get(key)
        is_new = pending is None or _is_later(command, pending.command)
        if pending is None:
            pending = self.pending[key] = _Pending(command, work.result)
        elif is_new:
            # Keep the messages that waited for the prepare. After the rollback, they are answered
            # from the step's ledger row.
            before, pending = pending, _Pending(command, work.result)
            pending.waiting, pending.since_ms = before.waiting, before.since_ms
            pending.reported = before.reported
            self.pending[key] = pending
        pending.waiting.append(work)
        pending.since_ms.append(now_ms)
        return command if is_new else None

    def answered(self, key: Key, answer: Any) -> list[Work]:
        """Accept a call's answer, and return the messages that waited for it.

        Rollbacks are returned first. The latest attempt comes next, because the ledger row records
        the attempt number.
        """
        pending = self.pending.pop(key, None)
        if pending is None:
            return []
        asked = pending.command.request
        is_only = any(work.is_only for work in pending.waiting)
        # The answer applies only to messages whose request is the one that `ask_x` received. Other
        # messages are handled again without the answer.
        works = [
            replace(work, answer=answer, is_only=is_only)
            if (work.call or work.command).request == asked
            and (answer is not NOT_CALLED or work.command.kind is Kind.ROLLBACK)
            else replace(work, answer=UNASKED, is_only=False)
            for work in pending.waiting
        ]
        works.sort(key=lambda work: (work.command.kind is not Kind.ROLLBACK, -work.command.attempt))
        return works

    def note_undone(self, key: Key) -> None:
        """Report the waiting messages again, so that the shard can send the step's replacement."""
        if pending := self.pending.get(key):
            pending.is_undone, pending.reported = True, 0

    def note_begun(self, key: Key) -> None:
        if pending := self.pending.get(key):
            pending.has_begun = True

    def dropped(self, key: Key) -> list[Work]:
        """Forget a failed or abandoned call, and return the messages that waited for it."""
        waiting = self.waiting(key)
        self.pending.pop(key, None)
        return waiting

    def reports(self, now_ms: int, *, is_limited: bool = False) -> list[Report]:
        """Return one progress report for each message that has waited `REPORT_AFTER_MS`.

        `is_limited` says that a rate limit is holding back the calls that have not begun.
        """
        reports = []
        for pending in self.pending.values():
            due = bisect_right(pending.since_ms, now_ms - REPORT_AFTER_MS)
            new, pending.reported = pending.waiting[pending.reported : due], due
            if is_limited and not pending.has_begun:
                reports += working(new, 1, ErrorCode.OVERLOADED, AWAITS_TURN)
            else:
                reports += working(new, 1, ErrorCode.ABANDONED if pending.is_undone else "")
        return reports


def undoes_unknown(command: Command, result: object) -> bool:
    """Whether this call rolls back a prepare whose external effect is unknown."""
    return command.kind is Kind.ROLLBACK and result is None


def _is_later(command: Command, other: Command) -> bool:
    """Whether `other` is a prepare, and `command` is the commit or rollback that follows it."""
    return other.kind is Kind.PREPARE and command.kind in _FINISHERS


def call_failed(command: Command, code: str, message: str, retry_after_ms: int = 0) -> Reply:
    """Make the reply for a failed external call. The service itself has not failed."""
    return ledger.answer(
        command, Status.ERROR, code, message, calls=1, retry_after_ms=retry_after_ms
    )


class CallThread:
    """Runs the app's coroutines in a thread, so that a blocking library delays only these calls.

    The thread starts with the first call. A call runs in a copy of its caller's context.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._probe: LoopProbe | None = None

    @property
    def ident(self) -> int:
        """The thread's ident; 0 before the first call."""
        # Read the attribute once, because `close` may run concurrently.
        thread = self._thread
        return thread.ident or 0 if thread else 0

    def progress(self) -> object:
        """Report to the watchdog: None if the loop is responsive, or else the unanswered probe."""
        return self._probe.progress() if self._probe else None

    async def run(self, call: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        """Run the coroutine and return its result. Cancelling `run` also cancels the coroutine."""
        returned, error = await asyncio.wrap_future(
            asyncio.run_coroutine_threadsafe(_caught(call), self._loop or self._start())
        )
        if error is None:
            return returned
        try:
            raise error
        finally:
            # The error's traceback refers to this frame, so delete the variable to avoid a
            # reference cycle.
            del error

    async def blocked_at(self) -> str:
        """Return the file and line at which the loop is blocked, or "" if it is responsive."""
        if self._loop is None or self._thread is None:
            return ""
        turn = asyncio.run_coroutine_threadsafe(asyncio.sleep(0), self._loop)
        try:
            await asyncio.wait_for(asyncio.wrap_future(turn), RESPONSE_S_MAX)
        except TimeoutError:
            if frames := stack_of(self._thread.ident or 0):
                return f"{frames[0].f_code.co_filename}, line {frames[0].f_lineno}"
        return ""

    def close(self) -> None:
        """Stop the thread, if it was started. All calls must already have been cancelled."""
        if self._loop is not None and self._thread is not None:
            self._loop.call_soon_threadsafe(self._loop.stop)
            # Limit the wait, because a library may block the thread forever.
            self._thread.join(CLOSE_S_MAX)
            self._loop = self._thread = None

    def _start(self) -> asyncio.AbstractEventLoop:
        loop = self._loop = take_app_loop()
        self._probe = LoopProbe(loop)
        self._thread = threading.Thread(target=_serve, args=(loop,), name=self._name, daemon=True)
        self._thread.start()
        return loop


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    while True:
        # If a task started by a call raises SystemExit, the loop stops. Restart the loop, so that
        # the other tasks continue.
        with suppress(SystemExit, KeyboardInterrupt):
            loop.run_forever()
            break
    # Finalize async generators as `asyncio.run` does, because a library may keep connections open
    # inside a generator.
    loop.run_until_complete(loop.shutdown_asyncgens())
    loop.close()


async def _caught(call: Callable[[], Coroutine[Any, Any, Any]]) -> tuple[Any, BaseException | None]:
    """Return the coroutine's result or exception.

    The exception is returned rather than raised, because `SystemExit` would stop the loop.
    """
    # Yield once, so that a call that is already cancelled stops here without having any effect.
    await asyncio.sleep(0)
    try:
        return await call(), None
    except asyncio.CancelledError:
        raise
    except BaseException as error:  # noqa: BLE001 - the caller raises it
        return None, error


class CallsOnSameLoop(CallThread):
    """Runs the coroutines on the caller's event loop, for simulations and tests."""

    def __init__(self) -> None:
        super().__init__("")

    async def run(self, call: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        return await call()
