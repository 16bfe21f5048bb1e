"""Runs the calls of a service to the outside: its `ask_x` methods and `async def` handlers."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

from raytx.actors.runtime.batch import Outcome, RefusedRequest, call_outside
from raytx.actors.runtime.outside_calls import OutsideCalls, call_failed, undoes_unknown
from raytx.actors.runtime.quarantine import CALLING
from raytx.orchestrator.core.messages import Kind
from raytx.orchestrator.errors import ErrorCode, RaytxError
from raytx.orchestrator.limits import clipped
from raytx.orchestrator.rpc.http_connections import UnknownEffectError
from raytx.orchestrator.telemetry.event_log import log_event
from raytx.orchestrator.user_code import (
    describe_failure,
    fresh_context,
    is_app_error,
    traceback_end,
)
from raytx.orchestrator.values.redaction import redact

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Mapping

    from raytx.actors.runtime.batch import Work
    from raytx.actors.runtime.call_thread import CallThread
    from raytx.actors.runtime.ledger import Key
    from raytx.actors.runtime.operation import Operation
    from raytx.actors.runtime.outside_calls import Report
    from raytx.actors.runtime.provider import Provider
    from raytx.orchestrator.core.messages import Command

# How many calls of a service run at once, unless the settings say otherwise
CALLS_AT_ONCE_MAX = 256


class AsyncCalls:
    """Runs calls to the outside; used from one event loop.

    Args:
        service: the service's name, for logs.
        operations: its operations by name.
        resume: gets messages to handle again, with an answer, or without one if a rollback came
            first.
        reply: gets the replies to messages whose call has failed; nothing was written for them.
        failed: gets what `resume` or `reply` raised.
        thread: runs the app's coroutines.
        provider: learns whether the `async def` handlers reach the provider.
        at_once_max: how many calls run at once; the others wait for their turn. Prepares and
            performs that are `async def` get three quarters of the turns.
        confirm: returns only if this process still owns the store; None where no successor can
            run beside it.
    """

    def __init__(
        self,
        service: str,
        operations: Mapping[str, Operation],
        resume: Callable[[list[Work]], None],
        reply: Callable[[list[Outcome]], None],
        failed: Callable[[BaseException], None],
        *,
        thread: CallThread,
        provider: Provider,
        at_once_max: int = CALLS_AT_ONCE_MAX,
        confirm: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._service, self._operations = service, operations
        self._resume, self._reply, self._crashed = resume, reply, failed
        self._thread, self._provider, self._confirm = thread, provider, confirm
        self._turns = asyncio.Semaphore(at_once_max)
        # Commits and rollbacks get a turn where the provider lets all new work hang
        self._new_turns = asyncio.Semaphore(max(1, at_once_max * 3 // 4))
        self._calls = OutsideCalls()
        self._running: dict[Key, set[asyncio.Task[None]]] = {}
        # When the last request of a prepare must have arrived, on the loop's clock
        self._settled_s: dict[Key, float] = {}

    def __len__(self) -> int:
        return len(self._calls)

    def __contains__(self, key: Key) -> bool:
        return key in self._calls

    def start(self, work: Work) -> None:
        """Make the call for a message, or let it wait for the one that is running for its step."""
        if self._calls.is_superseded(work):
            self._cancel((work.command.transaction, work.command.step))
        command = self._calls.join(work, _now_ms())
        if command is None:
            return
        if command.kind is Kind.PREPARE:
            # A copy that was delayed, after a rollback that failed: its request is a new one
            self._settled_s.pop((command.transaction, command.step), None)
        context = fresh_context()
        context.run(CALLING.set, work.command)
        task = asyncio.create_task(self._call(command, work.result), context=context)
        self._running.setdefault((command.transaction, command.step), set()).add(task)
        task.add_done_callback(self._ended)

    def finished(self, key: Key) -> None:
        """Cancel the calls of a step that has been committed or rolled back.

        Messages that still wait are handled again, and find the row.
        """
        if self._settled_s:
            self._settled_s.pop(key, None)
        if self._running and key in self._running:
            self._cancel(key)
            if waiting := self._calls.dropped(key):
                self._resume(waiting)

    def reports(self) -> list[Report]:
        """Reports for messages that have waited for a while."""
        return self._calls.reports(_now_ms()) if self._calls else []

    def tasks(self) -> list[asyncio.Task[None]]:
        """The tasks that make the calls."""
        return [task for running in self._running.values() for task in running]

    async def close(self) -> None:
        """Cancel all calls."""
        tasks = self.tasks()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.to_thread(self._thread.close)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._crashed(error)

    def _cancel(self, key: Key) -> None:
        """Cancel the calls for a step, except the one that runs this."""
        for task in self._running.pop(key, ()):
            if task is not asyncio.current_task():
                task.cancel()

    async def _call(self, command: Command, result: bytes | None) -> None:
        key = (command.transaction, command.step)
        operation = self._operations[command.operation]
        try:
            run = partial(call_outside, operation, command, result)
            if undoes_unknown(command, result):
                found = await self._undo_unknown(key, operation, command, run)
            else:
                found = await self._run_in_turn(operation, command, run)
        except BaseException as error:
            # Raised by the app's code: the attempt counts as a failure that may pass
            if isinstance(error, asyncio.CancelledError):
                task = asyncio.current_task()
                if task is not None and task.cancelling():
                    # Cancelled because of another answer, a rollback or `close`
                    raise
            elif not is_app_error(error):
                raise
            # The message of an error that needs no traceback
            known = ""
            if isinstance(error, _TooLongError):
                known = str(error)
            elif isinstance(error, RefusedRequest):
                # The model has changed since the prepare
                known = error.args[1]
            elif isinstance(error, RaytxError):
                # Raised on purpose
                known = clipped(redact(error.message))
            self._failed(key, command, error, known)
            return
        if operation.is_async:
            self._provider.answered()
        self._settled_s.pop(key, None)
        self._cancel(key)
        self._resume(self._calls.answered(key, found))

    async def _run_in_turn(
        self, operation: Operation, command: Command, run: Callable[[], Coroutine[Any, Any, Any]]
    ) -> Any:
        begins = operation.is_async and command.kind in (Kind.PREPARE, Kind.PERFORM)
        waits = self._turns.locked() or (begins and self._new_turns.locked())
        async with self._new_turns if begins else nullcontext(), self._turns:
            # A successor may have undone the step meanwhile, and would not do so again
            if waits and self._confirm and operation.calls_outside and command.kind is Kind.PREPARE:
                await self._confirm()
            return await self._run(operation, command, run)

    async def _run(
        self, operation: Operation, command: Command, run: Callable[[], Coroutine[Any, Any, Any]]
    ) -> Any:
        """Make a call that has its turn: the wait for the turn is no part of its time."""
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
        """Undo what a prepare may have done, and return the answer of the call that is final.

        A request of the prepare may still be under way, and take effect after it was undone. So it
        has to be undone again when the last one must have arrived.
        """
        time_s = asyncio.get_running_loop().time
        settled_s = self._settled_s.setdefault(key, time_s() + operation.call_ms_max / 1_000)
        async with self._turns:
            is_final = time_s() >= settled_s
            found = await self._run(operation, command, run)
        if is_final:
            return found
        await asyncio.sleep(settled_s - time_s())
        async with self._turns:
            return await self._run(operation, command, run)

    def _failed(self, key: Key, command: Command, error: BaseException, known: str) -> None:
        code = error.code if isinstance(error, RaytxError) else str(ErrorCode.SERVICE_ERROR)
        message = known or describe_failure(error)
        # A request that cannot be read was not sent to anybody
        if self._operations[command.operation].is_async and not isinstance(error, RefusedRequest):
            # The message goes to other transactions: it has nothing of this one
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
            traceback="" if known else traceback_end(error),
        )
        if waiting := self._calls.failed(key):
            self._cancel(key)
            wait_ms = error.retry_after_ms if isinstance(error, UnknownEffectError) else 0
            self._reply(
                [Outcome(w, call_failed(w.command, code, message, wait_ms)) for w in waiting]
            )


class _TooLongError(TimeoutError):
    """A call has taken longer than it may."""


def _now_ms() -> int:
    return int(asyncio.get_running_loop().time() * 1_000)
