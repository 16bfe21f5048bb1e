"""Serves an envelope under ASGI.

Each envelope has a thread for the middleware's own statements, which may wait for locks. The app's
pools could not provide it, because all of their threads may be waiting for a prepared row.

This module also keeps a flow's request from waiting for the threads that an ASGI app shares among
all requests. All of those threads may be waiting for a row that the flow's request has locked.
"""

import asyncio
import sys
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextvars import Context, ContextVar, copy_context
from functools import cache, partial, wraps
from typing import Any, Final

from .blocked_loop import BLOCKED, LoopPause, SharedLoop
from .database import Database
from .envelope import PATH, Answer, Envelope, Outcome, Request, Response
from .hazards.rules import Hazard
from .inner_requests import AsgiApp, Budget, Message, Receive, Send, call_asgi
from .lending import patches
from .lending.concurrency.app_tasks import lineage, plain_task, task_with_threads
from .lending.concurrency.daemon_pool import DaemonPool
from .lending.concurrency.greenlets import is_on
from .lending.loan import LOAN, Loan
from .lending.orms.sqlalchemy_connection import mutex_of
from .outer_sessions import sessions_among, without_outer_changes
from .participant import Emit, Participant, Server
from .reception import Reception

_LOCK_TIMEOUT: Final = "55P03"

# How long a job waits for the loop's default executor, which the app may have customized.
_QUEUED_S_MAX: Final = 0.1
_LIMITER: Final[ContextVar[Any]] = ContextVar("raytx_limiter", default=None)
_SPARE: Final[ContextVar[Executor | None]] = ContextVar("raytx_executor", default=None)

SKIPPED: Final = (
    "a flow's requests skip the middlewares around Join ({}): pass `whole_app=True` to Join to "
    "run them, or `whole_app=False` to keep skipping them"
)


class AsgiEndpoint:
    def __init__(
        self,
        app: AsgiApp,
        reception: Reception,
        participant: Participant,
        database: Database,
        *,
        is_django: bool,
        whole_app: bool | None,
        outer_names: Callable[[Any], list[str]],
    ) -> None:
        self._app = app
        self._reception = reception
        self._participant = participant
        self._database = database
        self._is_django = is_django
        # Its attribute `shared` has the loop of this thread, once that has served an envelope.
        self._thread = threading.local()
        self._whole_app = whole_app
        self._outer_names = outer_names
        self._is_placed = False
        self._front: _Front | None = None
        # Names the middlewares that a flow's requests skip, unless the app has chosen that.
        self._skipped = ""

    async def handle(self, scope: Message, receive: Receive, send: Send) -> None:
        """Take any call that reaches Join."""
        if not self._is_placed and _is_middleware(scope):
            self._place_in(scope["app"])
        if scope["type"] == "lifespan":
            await self._lifespan(scope, receive, send)
        elif self._front is None:
            await self._route(self._app, scope, receive, send)
        elif _is_envelope(scope):
            # This one has passed the outer middlewares, for example as the app's very first call.
            await self._serve(self._front.app, scope, receive, send)
        else:
            await self._app(scope, receive, send)

    def _place_in(self, whole: Any) -> None:
        self._is_placed = True
        if self._whole_app:
            whole.middleware_stack = self._front = _Front(whole.middleware_stack, self._route)
        elif self._whole_app is None and (names := self._outer_names(whole)):
            self._skipped = SKIPPED.format(", ".join(names))

    async def _route(self, app: AsgiApp, scope: Message, receive: Receive, send: Send) -> None:
        if _is_envelope(scope):
            await self._serve(app, scope, receive, send)
        elif scope["type"] == "http" and (shared := self._stalled_loop()) and not LOAN.get():
            async with shared.between_envelopes():
                await app(scope, receive, send)
        else:
            await app(scope, receive, send)

    async def _serve(self, app: AsgiApp, scope: Message, receive: Receive, send: Send) -> None:
        headers = {
            name.decode("latin-1"): text.decode("latin-1") for name, text in scope["headers"]
        }
        body = await _read(receive, self._reception.bytes_max + 1)
        found = self._reception.admit(scope["method"], lambda name: headers.get(name, ""), body)
        reply = _Reply(send)
        if not isinstance(found, Envelope):
            await reply.write(found)
        elif self._skipped and found.rules.refuses(Hazard.SKIPPED_MIDDLEWARE):
            message = found.rules.refusal(Hazard.SKIPPED_MIDDLEWARE, self._skipped)
            await reply.write(Answer(Outcome.REFUSED, message).as_response(found.claim))
        elif shared := self._stalled_loop():
            busy = Answer(Outcome.CONFLICT, BLOCKED, _LOCK_TIMEOUT).as_response(found.claim)
            async with shared.alone(found.lock_timeout_ms / 1_000) as is_alone:
                await reply.write(
                    await self._answer(app, scope, found, reply.emit) if is_alone else busy
                )
        else:
            await reply.write(await self._answer(app, scope, found, reply.emit))

    async def _lifespan(self, scope: Message, receive: Receive, send: Send) -> None:
        """Delay the shutdown until the callbacks have run, even if the app has no lifespan."""
        is_supported = False

        async def received() -> Message:
            nonlocal is_supported
            message = await receive()
            is_supported = True
            if message["type"] == "lifespan.shutdown":
                await asyncio.wrap_future(_new_thread().submit(self._participant.close))
            return message

        try:
            await self._app(scope, received, send)
        except Exception:
            if is_supported:
                raise
        if not is_supported:
            for _ in ("startup", "shutdown"):
                await send({"type": f"{(await received())['type']}.complete"})

    async def _answer(
        self, app: AsgiApp, scope: Message, envelope: Envelope, emit: Emit
    ) -> Response:
        shared = self._shared_loop()
        loop = shared.loop
        run = partial(self._run, app, scope)
        factory = loop.get_task_factory()
        if not isinstance(factory, _TaskFactory):
            loop.set_task_factory(_TaskFactory(factory or plain_task))
        answer = partial(self._participant.answer, envelope)
        if self._is_django:
            from asgiref.sync import async_to_sync, sync_to_async  # noqa: PLC0415 - Django has it

            # Django's synchronous code then runs in the envelope's thread, with its connection.
            in_thread = sync_to_async(answer, thread_sensitive=False, executor=_new_thread())
            response: Response = await in_thread(Server(async_to_sync(run).__call__, emit, loop))
            return response

        def call(request: Request, budget: Budget, loan: Loan) -> Response:
            work = asyncio.run_coroutine_threadsafe(run(request, budget, loan), loop)
            shared.wait_for(work, loan.link, loan)
            return work.result()

        inherited = sessions_among([*scope.get("state", {}).values(), *copy_context().values()])
        pause = LoopPause(shared)
        checked = partial(without_outer_changes, inherited, call)
        answered = _new_thread().submit(
            copy_context().run, answer, Server(checked, emit, loop, pause.begin)
        )
        return await pause.result_of(answered)

    async def _run(
        self, app: AsgiApp, scope: Message, request: Request, budget: Budget, loan: Loan
    ) -> Response:
        loan.line = lineage()
        use_own_threads()
        response = await call_asgi(app, scope, request, budget)
        if response.is_success:
            await mutex_of(loan).await_stragglers()
        return response

    def _shared_loop(self) -> SharedLoop:
        loop = asyncio.get_running_loop()
        shared = getattr(self._thread, "shared", None)
        if shared is None or shared.loop is not loop:
            hook_into_executor(loop)
            shared = self._thread.shared = SharedLoop(loop, lambda: self._database.blocks_loop)
        return shared

    def _stalled_loop(self) -> SharedLoop | None:
        shared: SharedLoop | None = getattr(self._thread, "shared", None)
        return shared if shared and shared.has_stalled and is_on(shared.loop) else None


class _Reply:
    """The response to an envelope, which may come in several parts."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._loop = asyncio.get_running_loop()
        self._has_started = False

    async def write(self, part: Response, *, has_more: bool = False) -> None:
        if not self._has_started:
            self._has_started = True
            own = [(name.lower().encode(), value.encode()) for name, value in part.headers]
            await self._send({"type": "http.response.start", "status": part.status, "headers": own})
        await self._send({"type": "http.response.body", "body": part.body, "more_body": has_more})

    def emit(self, part: Response) -> None:
        asyncio.run_coroutine_threadsafe(self.write(part, has_more=True), self._loop).result()


class _Front:
    """Precedes all middlewares of a Starlette app, so that `route` gets each call first."""

    def __init__(self, app: AsgiApp, route: Callable[..., Awaitable[None]]) -> None:
        self.app = app
        self._route = route

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        await self._route(self.app, scope, receive, send)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("app"), name)


class _TaskFactory:
    """Notes which task of a flow's request has started which, so that they can run one by one."""

    def __init__(self, create: Callable[..., Any]) -> None:
        self._create = create

    def __call__(self, loop: asyncio.AbstractEventLoop, work: Any, /, **options: Any) -> Any:
        if LOAN.get() is None:
            return self._create(loop, work, **options)
        context: Context | None = options.pop("context", None)
        return task_with_threads(partial(self._create, loop, work, **options), context)

    def __getattr__(self, name: str) -> Any:
        """Let anyio recognize the factory of eager tasks by its code."""
        return getattr(self._create, name)


def _new_thread() -> DaemonPool:
    """The thread is a daemon, because it cannot finish once its event loop has stopped."""
    return DaemonPool("raytx-envelope")


def _is_middleware(scope: Message) -> bool:
    """Whether a Starlette app has called Join as a middleware, and not as one of its routes."""
    app = scope.get("app")
    return getattr(app, "middleware_stack", None) is not None and scope.get("endpoint", app) is app


def _is_envelope(scope: Message) -> bool:
    paths = PATH, scope.get("root_path", "").rstrip("/") + PATH
    return scope["type"] == "http" and scope["path"] in paths and LOAN.get() is None


async def _read(receive: Receive, bytes_max: int) -> bytes:
    body = bytearray()
    has_more = True
    while has_more and len(body) < bytes_max:
        message = await receive()
        body += message.get("body", b"")
        has_more = message.get("more_body", False)
    return bytes(body)


def use_own_threads() -> None:
    """Give the current task and its descendants their own thread limits."""
    _SPARE.set(ThreadPoolExecutor(thread_name_prefix="raytx-request"))
    if to_thread := sys.modules.get("anyio.to_thread"):
        _hook_into_anyio(to_thread)
        usual = to_thread.current_default_thread_limiter()
        _LIMITER.set(sys.modules["anyio"].CapacityLimiter(usual.total_tokens))


def hook_into_executor(loop: asyncio.AbstractEventLoop) -> None:
    # A compiled loop may take no attributes.
    getattr(loop, "__dict__", {})["run_in_executor"] = partial(
        _run_in_executor, loop.run_in_executor
    )


def fulfil(outcome: Future[Any], job: Callable[[], object]) -> None:
    try:
        outcome.set_result(job())
    except BaseException as error:  # noqa: BLE001 - the caller gets it
        outcome.set_exception(error)


@cache
def _hook_into_anyio(to_thread: Any) -> None:
    own = to_thread.run_sync

    @wraps(own)
    async def run_sync(*values: Any, **options: Any) -> Any:
        if LOAN.get() and options.get("limiter") is None:
            options["limiter"] = _LIMITER.get()
        return await own(*values, **options)

    patches.install("anyio.to_thread:run_sync", run_sync)


def _run_in_executor(
    own: Callable[..., Any], executor: Executor | None, func: Callable[..., Any], *values: Any
) -> Any:
    spare = _SPARE.get() if executor is None and LOAN.get() else None
    if not spare:
        return own(executor, func, *values)
    outcome = Future[Any]()
    is_taken = threading.Lock()

    def run_once() -> None:
        if is_taken.acquire(blocking=False) and outcome.set_running_or_notify_cancel():
            fulfil(outcome, partial(func, *values))

    loop = own(None, run_once).get_loop()
    loop.call_later(_QUEUED_S_MAX, lambda: is_taken.locked() or own(spare, run_once))
    return asyncio.wrap_future(outcome, loop=loop)


def names_around(join: type, app: Any) -> list[str]:
    """Name the middlewares that a Starlette app has outside Join, from the outermost."""
    entries = getattr(app, "user_middleware", [])
    kinds = [getattr(entry.cls, "func", entry.cls) for entry in entries]
    # The app may have added a function that returns Join.
    factories = (at for at, kind in enumerate(kinds) if not isinstance(kind, type))
    position = kinds.index(join) if join in kinds else max(factories, default=0)
    return list(map(_name, entries[:position]))


def _name(entry: Any) -> str:
    # Starlette called them `options` before 0.35.
    options = getattr(entry, "kwargs", None) or getattr(entry, "options", {})
    named = options.get("dispatch") or entry.cls
    named = getattr(named, "func", named)
    return getattr(named, "__name__", type(named).__name__)
