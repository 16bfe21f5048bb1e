"""Tells whether a failed call has provably sent nothing, so that its provider cannot know its key.

A refused connection alone is no proof: the handler, or its SDK, may have sent another request
before. So raytx also notes whether the call has written to a connection. It follows the call into
its tasks, and into its jobs in thread pools. Work that goes anywhere else counts as sent: to a
subprocess, to another thread or task, or to one of the `compiled_clients`. So does work that
outlives the call.
"""

import asyncio
import socket
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context, ContextVar
from dataclasses import dataclass, field
from functools import cache, partial, wraps
from logging import LogRecord
from pkgutil import resolve_name
from queue import LifoQueue
from threading import Thread
from typing import Any, Final

from raytx.actors.runtime.providers import compiled_clients
from raytx.actors.runtime.providers.call_errors import has_failed_to_connect
from raytx.lending import patches
from raytx.lending.audit_events import listen_to

_Function = Callable[..., Any]

# How long a call that could not connect waits for its other tasks to fail too.
REST_S_MAX: Final = 1.0

_WRITES: Final = (
    "socket:socket.send",
    "socket:socket.sendall",
    "socket:socket.sendmsg",
    "ssl:SSLSocket.send",
    "ssl:SSLSocket.write",
)
# These give work to another process, thread or task, or wait for its end.
_HAND_OVERS: Final = (
    "asyncio:Queue.put_nowait",
    "concurrent.futures:Future.__init__",
    "multiprocessing.connection:Connection.send",
    "multiprocessing.process:BaseProcess.start",
    "threading:Event.wait",
)
_NEW_PROCESSES: Final = ("os.fork", "os.forkpty", "os.posix_spawn", "os.system", "subprocess.Popen")
_INPUTS_OF_PROCESSES: Final = ("subprocess:Popen.stdin", "asyncio.subprocess:Process.stdin")
_NOTIFIES: Final = ("threading:Condition.notify", "threading:Condition.notify_all")
_NEW_LOOPS: Final = ("asyncio:new_event_loop", "asyncio.events:new_event_loop")
_SUBMIT: Final = "concurrent.futures:ThreadPoolExecutor.submit"
# AnyIO's workers get the context of each job. The other thread only joins those of a loop's pool.
_HARMLESS_THREADS: Final = ("AnyIO worker thread", "(_do_shutdown)")
# Sentry starts its threads with the first report, and they send nothing to a provider.
_SENTRY: Final = "sentry_sdk."
# These build semaphores, queues and futures from conditions.
_USERS_OF_CONDITIONS: Final = (
    "threading",
    "queue",
    "concurrent.futures._base",
    "sentry_sdk._queue",
)
_OF_THE_INTERNET: Final = (socket.AF_INET, socket.AF_INET6)


@dataclass(slots=True)
class SentRequests:
    """What one call may have sent."""

    may_have_sent: bool = False
    # The compiled clients whose use would have been noticed when the call began.
    watched_clients: frozenset[str] = field(default_factory=frozenset)
    # Its tasks, and a token for each unfinished job in a pool. These may yet send something.
    tasks: list[asyncio.Task[Any]] = field(default_factory=list)
    jobs: set[object] = field(default_factory=set)

    async def watch[T](self, call: Callable[[], Awaitable[T]]) -> T:
        """Make the call. Only the app's code may run in it, because raytx uses threads too."""
        _install()
        self.watched_clients = compiled_clients.watch(_noting)
        token = SENT.set(self)
        is_at_rest = False
        try:
            return await call()
        except Exception as error:
            is_at_rest = self.is_unsent(error) and await self._comes_to_rest()
            raise
        finally:
            self.may_have_sent |= not is_at_rest
            self.tasks.clear()
            # The collector closes an abandoned call in whatever context is current.
            with suppress(ValueError):
                SENT.reset(token)

    def is_unsent(self, error: BaseException) -> bool:
        if self.may_have_sent or not has_failed_to_connect(error):
            return False
        return compiled_clients.imported() <= self.watched_clients

    async def _comes_to_rest(self) -> bool:
        """A `gather` raises its first error while its other requests are still connecting."""
        loop = asyncio.get_running_loop()
        if running := [one for one in self.tasks if not one.done() and one.get_loop() is loop]:
            await asyncio.wait(running, timeout=REST_S_MAX)
        return not self.jobs and all(task.done() for task in self.tasks)


SENT: Final[ContextVar[SentRequests | None]] = ContextVar("raytx_sent_requests", default=None)


def follow[T](submit: Callable[[_Function], T], job: _Function) -> T:
    """Give a job to a pool of threads, and go on watching the current call there."""
    if (sent := SENT.get()) is None or sent.may_have_sent:
        return submit(job)
    token = object()
    sent.jobs.add(token)

    def watched(*values: Any, **options: Any) -> Any:
        try:
            return _run_for(sent, job, *values, **options)
        finally:
            sent.jobs.discard(token)

    # The pool's own futures and threads are no sign of unseen work.
    return unwatched(submit, watched)


def unwatched[T](function: Callable[..., T], /, *values: Any, **options: Any) -> T:
    """Call a function that sends no request, although it may use a thread."""
    result: T = _run_for(None, function, *values, **options)
    return result


@cache
def _install() -> None:
    wrappers: dict[str, Callable[[_Function], _Function]] = {
        **dict.fromkeys(_WRITES, partial(_noting, counts=_is_connection)),
        **dict.fromkeys(_HAND_OVERS, _noting),
        **dict.fromkeys(_NOTIFIES, _noting_signals),
        **dict.fromkeys(_NEW_LOOPS, _with_visible_writes),
        "asyncio:BaseEventLoop.create_task": _noting_tasks,
        "platform:platform": _not_noting,
        "queue:Queue.put": partial(_noting, counts=_is_work),
        "threading:Thread.start": _noting_threads,
        _SUBMIT: _passing_on,
    }
    for target, wrap in wrappers.items():
        patches.install(target, wrap(resolve_name(target)))
    for target in _INPUTS_OF_PROCESSES:
        patches.install(target, property(_noting(_get_stdin), _set_stdin))
    listen_to(_NEW_PROCESSES, lambda _event, _arguments: _note())


def _note() -> None:
    if (sent := SENT.get()) is not None:
        sent.may_have_sent = True


def _noting(function: _Function, counts: Callable[..., bool] | None = None) -> _Function:
    """Wrap a function whose use is a request, or only if `counts` says so of its arguments."""

    @wraps(function)
    def noted(*values: Any, **options: Any) -> Any:
        sent = SENT.get()
        if sent and not sent.may_have_sent and (counts is None or counts(*values, **options)):
            sent.may_have_sent = True
        return function(*values, **options)

    return noted


def _not_noting(describe_machine: _Function) -> _Function:
    """SDKs such as Stripe's describe the machine in a header, which starts `uname` once."""

    @wraps(describe_machine)
    def describe(*values: Any, **options: Any) -> Any:
        return unwatched(describe_machine, *values, **options)

    return describe


def _is_connection(sender: socket.socket, /, *_values: Any, **_options: Any) -> bool:
    """A Unix socket with a path may lead to a proxy. An event loop wakes itself through a pair."""
    if sender.type != socket.SOCK_STREAM:
        return False
    try:
        return sender.family in _OF_THE_INTERNET or bool(sender.getpeername())
    except OSError:
        return False


def _is_work(queue: object, item: object, *_values: Any, **_options: Any) -> bool:
    """Clients keep their idle connections in a `LifoQueue`, and AnyIO's jobs have a context."""
    has_context = type(item) is tuple and bool(item) and isinstance(item[0], Context)
    return not (has_context or isinstance(item, LogRecord) or isinstance(queue, LifoQueue))


def _noting_signals(notify: _Function) -> _Function:
    @wraps(notify)
    def noted(*values: Any, **options: Any) -> Any:
        if SENT.get() and sys._getframe(1).f_globals.get("__name__") not in _USERS_OF_CONDITIONS:  # noqa: SLF001
            _note()
        return notify(*values, **options)

    return noted


def _noting_tasks(own_create_task: _Function) -> _Function:
    @wraps(own_create_task)
    def create_task(*values: Any, **options: Any) -> Any:
        task = own_create_task(*values, **options)
        if (sent := SENT.get()) is not None and not sent.may_have_sent:
            sent.tasks.append(task)
        return task

    return create_task


def _noting_threads(own_start: _Function) -> _Function:
    @wraps(own_start)
    def start(thread: Thread) -> None:
        if SENT.get() and not _is_harmless(thread):
            _note()
        unwatched(own_start, thread)

    return start


def _is_harmless(thread: Thread) -> bool:
    target = getattr(thread, "_target", None)
    module = getattr(target, "__module__", None) or ""
    return thread.name.endswith(_HARMLESS_THREADS) or module.startswith(_SENTRY)


def _with_visible_writes(new_event_loop: _Function) -> _Function:
    """Keep a plain handler's `asyncio.run` off uvloop, which Ray makes the default."""

    @wraps(new_event_loop)
    def new_loop() -> Any:
        return asyncio.SelectorEventLoop() if SENT.get() else new_event_loop()

    return new_loop


def _passing_on(own_submit: _Function) -> _Function:
    """Unlike `asyncio.to_thread`, a pool does not give its job the caller's context."""

    @wraps(own_submit)
    def submit(pool: Any, job: _Function, /, *values: Any, **options: Any) -> Any:
        return follow(lambda watched: own_submit(pool, watched, *values, **options), job)

    return submit


def _run_for(sent: SentRequests | None, job: _Function, /, *values: Any, **options: Any) -> Any:
    token = SENT.set(sent)
    try:
        return job(*values, **options)
    finally:
        SENT.reset(token)


def _get_stdin(process: object) -> object:
    try:
        return vars(process)["stdin"]
    except KeyError:
        raise AttributeError("stdin") from None


def _set_stdin(process: object, stdin: object) -> None:
    vars(process)["stdin"] = stdin
