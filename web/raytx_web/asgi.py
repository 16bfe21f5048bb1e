"""Serves an envelope under ASGI.

Each envelope has a thread for the middleware's own statements, which may wait for locks. The app's
pools could not provide it, because all of their threads may be waiting for a prepared row.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future
from contextvars import Context, copy_context
from functools import partial
from typing import Any

from .envelope import Envelope, Request, Response
from .inner_requests import AsgiApp, Budget, Message, call_asgi
from .lending.app_tasks import lineage, plain_task, task_with_threads
from .lending.loan import LOAN, Loan
from .lending.sqlalchemy_connection import turns_of
from .participant import Participant
from .reception import Reception

Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]


class AsgiEndpoint:
    def __init__(
        self, app: AsgiApp, reception: Reception, participant: Participant, *, is_django: bool
    ) -> None:
        self._app, self._reception, self._participant = app, reception, participant
        self._is_django = is_django

    async def serve(self, scope: Message, receive: Receive, send: Send) -> None:
        headers = {
            name.decode("latin-1"): text.decode("latin-1") for name, text in scope["headers"]
        }
        body = await _read(receive, self._reception.bytes_max + 1)
        found = self._reception.admit(scope["method"], lambda name: headers.get(name, ""), body)
        response = await self._answer(scope, found) if isinstance(found, Envelope) else found
        encoded = [(name.lower().encode(), value.encode()) for name, value in response.headers]
        await send({"type": "http.response.start", "status": response.status, "headers": encoded})
        await send({"type": "http.response.body", "body": response.body})

    async def lifespan(self, scope: Message, receive: Receive, send: Send) -> None:
        """Delay the shutdown until the callbacks have run, even if the app has no lifespan."""
        is_supported = False

        async def received() -> Message:
            nonlocal is_supported
            is_supported, message = True, await receive()
            if message["type"] == "lifespan.shutdown":
                await asyncio.wrap_future(_NewThread().submit(self._participant.close))
            return message

        try:
            await self._app(scope, received, send)
        except Exception:
            if is_supported:
                raise
        if not is_supported:
            for _ in ("startup", "shutdown"):
                await send({"type": f"{(await received())['type']}.complete"})

    async def _answer(self, scope: Message, envelope: Envelope) -> Response:
        loop, run = asyncio.get_running_loop(), partial(self._run, scope)
        if not isinstance(factory := loop.get_task_factory(), _TaskFactory):
            loop.set_task_factory(_TaskFactory(factory or plain_task))
        answer = partial(self._participant.answer, envelope)
        if self._is_django:
            from asgiref.sync import async_to_sync, sync_to_async  # noqa: PLC0415 - Django has it

            # Django's synchronous code then runs in the envelope's thread, with its connection.
            in_thread = sync_to_async(answer, thread_sensitive=False, executor=_NewThread())
            response: Response = await in_thread(async_to_sync(run).__call__, loop)
            return response

        def call(request: Request, budget: Budget, loan: Loan) -> Response:
            return asyncio.run_coroutine_threadsafe(run(request, budget, loan), loop).result()

        return await asyncio.wrap_future(
            _NewThread().submit(copy_context().run, answer, call, loop)
        )

    async def _run(self, scope: Message, request: Request, budget: Budget, loan: Loan) -> Response:
        loan.line = lineage()
        response = await call_asgi(self._app, scope, request, budget)
        if response.is_success:
            await turns_of(loan).await_stragglers()
        return response


class _TaskFactory:
    """Notes which task of a flow's request has started which, so that they can take turns."""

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


class _NewThread(Executor):
    """Its threads are daemons, because they cannot finish once their event loop has stopped."""

    def submit(self, job: Callable[..., Any], /, *values: Any, **options: Any) -> Future[Any]:
        outcome: Future[Any] = Future()
        outcome.set_running_or_notify_cancel()

        def run() -> None:
            try:
                outcome.set_result(job(*values, **options))
            except BaseException as error:  # noqa: BLE001 - the caller gets it
                outcome.set_exception(error)

        threading.Thread(target=run, name="raytx-envelope", daemon=True).start()
        return outcome


async def _read(receive: Receive, bytes_max: int) -> bytes:
    body, has_more = bytearray(), True
    while has_more and len(body) < bytes_max:
        message = await receive()
        body += message.get("body", b"")
        has_more = message.get("more_body", False)
    return bytes(body)
