"""Keeps a worker moving if its `async def` endpoints use a synchronous driver.

An envelope keeps its locks beyond the app's commit(), and needs the event loop to finish. A request
that waits for those locks on the loop would therefore stop the worker. Three rules prevent that:

1. An envelope that is not prepared gives up its transaction if it may be stalling the loop.
2. Only raytx can end a prepared transaction, so the loop pauses between PREPARE and the reply.
3. After a stall, envelopes run alone for a while. Otherwise, none might ever commit.
"""

import asyncio
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future, wait
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from .envelope import Response
from .lending.concurrency.app_tasks import lineage_of
from .lending.drivers.psycopg_names import Error, TransactionStatus
from .lending.link import Link
from .lending.loan import Loan

STALL_S_MAX = 0.1
PREPARE_S_MAX = 1.0
ALONE_S = 30.0
# How long a lone envelope waits for running requests, and how long new ones at first wait for it.
DRAIN_S_MAX = 0.25
HOLD_S_MIN = 1.0
BLOCKED: Final = (
    "a request has blocked the event loop while a flow held a lock that others were waiting for: "
    "declare endpoints that use a synchronous Session with `def` instead of `async def`"
)
_UNPATCHED: Final = (
    "the app runs on gevent with an unpatched psycopg2, so a request that waits for a flow's row "
    "stops its worker: call psycogreen.gevent.patch_psycopg() in each worker, or use psycopg 3"
)
_TICK_S: Final = 0.02
_WAITERS: Final = (
    "SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"
)


class BlockedLoopError(Exception):
    """An envelope has given up its transaction, which it had not prepared."""


class SharedLoop:
    """`may_block` says whether the app has used a synchronous driver on an event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, may_block: Callable[[], bool]) -> None:
        self.loop = loop
        self.may_block = may_block
        self._alone_until_s = 0.0
        self._queue = asyncio.Lock()
        self._hold_s = HOLD_S_MIN
        self._began_s = 0.0
        # The ends of the envelope that runs alone, and of the ordinary requests since its start.
        self._envelope: asyncio.Future[None] | None = None
        self._requests: set[asyncio.Future[None]] = set()

    @property
    def has_stalled(self) -> bool:
        return time.monotonic() < self._alone_until_s

    def wait_for(self, work: Future[Any], link: Link, loan: Loan | None = None) -> bool:
        """Wait in an envelope's thread. Return False if the link was closed to free the loop."""
        has_run = None
        asked_s = 0.0
        while not wait([work], _TICK_S).done:
            if not self.may_block():
                continue
            if has_run is None or has_run.is_set():
                has_run = threading.Event()
                asked_s = time.monotonic()
                self.loop.call_soon_threadsafe(has_run.set)
            elif time.monotonic() - asked_s > STALL_S_MAX:
                with link.exclusive():
                    if self._may_be_cause(link, loan) and not has_run.is_set():
                        self._give_way(link, loan)
                        return False
        return True

    @asynccontextmanager
    async def alone(self, wait_s: float) -> AsyncIterator[bool]:
        """Surround an envelope and its reply. Yield whether it has got the lock in time."""
        try:
            async with asyncio.timeout(wait_s):
                await self._queue.acquire()
        except TimeoutError:
            yield False
            return
        self._envelope = ended = self.loop.create_future()
        self._began_s = time.monotonic()
        try:
            # A long request, such as a stream, delays only one envelope.
            earlier = self._requests
            self._requests = set()
            if earlier:
                await asyncio.wait(earlier, timeout=DRAIN_S_MAX)
            yield True
        finally:
            self._envelope = None
            ended.set_result(None)
            self._queue.release()

    @asynccontextmanager
    async def between_envelopes(self) -> AsyncIterator[None]:
        """Surround an ordinary request."""
        ended = self.loop.create_future()
        self._requests.add(ended)
        try:
            if self._envelope:
                await asyncio.wait([self._envelope], timeout=self._hold_s)
            yield
        finally:
            self._requests.discard(ended)
            ended.set_result(None)

    def _may_be_cause(self, link: Link, loan: Loan | None) -> bool:
        if loan and set(loan.line) & set(lineage_of(asyncio.current_task(self.loop))):
            return False
        if link.status() is TransactionStatus.INTRANS:
            with suppress(Error):
                return bool(link.rows(_WAITERS))
        # A failed transaction cannot ask, but keeps the locks from before its savepoint.
        return link.status() is TransactionStatus.INERROR

    def _give_way(self, link: Link, loan: Loan | None) -> None:
        now_s = time.monotonic()
        self._alone_until_s = now_s + ALONE_S
        # An envelope that has outlasted the hold needs a longer one, or it could never commit.
        self._hold_s = max(HOLD_S_MIN, 2 * (now_s - self._began_s) if self._envelope else 0)
        if loan:
            loan.abandon(BlockedLoopError(BLOCKED))
        # After a mere rollback, a statement on the bare driver would commit.
        link.close()


class LoopPause:
    """Stops the loop while one envelope prepares its transaction."""

    def __init__(self, shared: SharedLoop) -> None:
        self._shared = shared
        self._is_due = asyncio.Event()
        self._has_begun = Future[None]()

    def begin(self, link: Link) -> None:
        """Return, in the envelope's thread, once the loop is waiting for the envelope."""
        if self._shared.may_block():
            self._shared.loop.call_soon_threadsafe(self._is_due.set)
            if not self._shared.wait_for(self._has_begun, link):
                raise BlockedLoopError(BLOCKED)

    async def result_of(self, answer: Future[Response]) -> Response:
        answered = asyncio.wrap_future(answer)
        answered.add_done_callback(lambda _: self._is_due.set())
        try:
            await self._is_due.wait()
        finally:
            self._has_begun.set_result(None)
        return answer.result() if wait([answer], PREPARE_S_MAX).done else await answered


def gevent_warning(link: Link) -> str:
    """No rule can help on gevent, where the envelope has no real thread of its own."""
    monkey = sys.modules.get("gevent.monkey")
    driver = sys.modules.get("psycopg2.extensions")
    if not (monkey and driver and isinstance(getattr(link, "real", None), driver.connection)):
        return ""
    is_blocking = monkey.is_module_patched("socket") and driver.get_wait_callback() is None
    return _UNPATCHED if is_blocking else ""
