"""Requests that take several exchanges: following a transaction's progress, and sending events.

A shard forgets the callers of a sleeping flow, so the handles of those callers must poll. The
client drops a handle that nobody is waiting for, and the handle registers again when a caller
starts to wait. Idle handles therefore cause no traffic and take no memory in the connection.
"""

# ruff: noqa: SLF001 - this is the other half of the handles

import asyncio
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, Protocol

from raytx.client.handle import (
    AnswerHandle,
    Handle,
    Outcome,
    Pending,
    Waiting,
    error_of,
    from_message,
    resolve,
    waiting_of,
)
from raytx.errors import ErrorCode, IndefiniteError, RaytxError, unreachable_error
from raytx.wire.ids import input_fingerprint
from raytx.wire.messages import (
    ActRequest,
    CancelRequest,
    LookupRequest,
    OutcomeMessage,
    OutcomeStatus,
    SignalRequest,
    SubmitRequest,
    Until,
)

POLL_S_MIN = 0.25
POLL_S_MAX = 5.0
# Retries start quickly, because a flow wakes or a submit becomes durable within milliseconds.
RETRY_S_MIN = 0.02
RETRY_S_MAX = 1.0
# The limit on requests in flight, so that polling many handles leaves capacity for submits. A shard
# may keep a request open while the transaction is running. Such a request stops counting towards
# the limit after `HELD_S`.
QUESTIONS_MAX = 1_024
HELD_S = 1.0

Question = LookupRequest | SignalRequest
Request = SubmitRequest | CancelRequest | ActRequest | Question
# If an event was refused with one of these codes, a second copy of the event may still be accepted.
_TEMPORARY = frozenset({ErrorCode.UNKNOWN, ErrorCode.UNKNOWN_SAGA, ErrorCode.DISK_FULL})


class Shards(Protocol):
    """The connection methods that a `Follower` calls on the event loop."""

    def send_question(self, make: Callable[[int], Question]) -> int:
        """Send a request and return its number. The answer goes to `Follower.receive`."""

    def forget(self, number: int) -> None:
        """Stop sending a request."""

    async def validated(self, number: int) -> None:
        """Wait while the deployment validates the input of a submit."""

    def awaits_admission(self, key: str) -> bool:
        """Return whether an unanswered submit with this key has had to wait for room."""

    def why_waiting(self, number: int = 0) -> str:
        """Return what keeps requests, or the one with this number, from the deployment, or ""."""

    def is_in_doubt(self, number: int) -> bool:
        """Return whether a request was sent twice, in which case another copy may still execute."""

    def unanswered(self, number: int) -> Request | None:
        """Return a handle's request, or None if the request was answered or abandoned."""


class _Goal(NamedTuple):
    """The condition that a polled handle waits for, and the data needed to read the outcome."""

    transaction: str
    key: str
    value_type: Any
    needs_applied: bool


class _Poll:
    """The handles that wait for the same transaction. They share one series of lookups."""

    __slots__ = ("goals", "is_hurried", "pause")

    def __init__(self) -> None:
        self.goals: dict[Pending[Any], _Goal] = {}
        self.is_hurried = False
        self.pause: asyncio.Future[Any] | None = None


class Room:
    """A semaphore whose waiters are cancelled in constant time.

    With `asyncio.Semaphore`, closing a client with 100,000 polls takes quadratic time.
    """

    def __init__(self, size: int) -> None:
        self._free = size
        self._waiters: deque[asyncio.Future[None]] = deque()

    async def __aenter__(self) -> None:
        if self._free:
            self._free -= 1
            return
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        try:
            await waiter
        except asyncio.CancelledError:
            if not waiter.cancelled():
                self._release()
            raise

    async def __aexit__(self, *_: object) -> None:
        self._release()

    def _release(self) -> None:
        while self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return
        self._free += 1


class Follower:
    """Runs a connection's longer requests as tasks on its event loop.

    `start`, `signal`, `fail` and the methods of `Progress` may be called from any thread.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, shards: Shards) -> None:
        self._loop = loop
        self._shards = shards
        self._lock = threading.Lock()
        self._failure = ""
        # The handles to fail when the connection closes.
        self._open: dict[Pending[Any], None] = {}
        # The remaining attributes are used only on the event loop.
        self._tasks: set[asyncio.Task[None]] = set()
        self.polls: dict[str, _Poll] = {}
        self._room = Room(QUESTIONS_MAX)
        # Both maps are keyed by request number. `questions` has the answers that tasks are
        # awaiting. `watchers` has the tasks that await the answer to a handle's own request.
        self.questions: dict[int, asyncio.Future[Any]] = {}
        self.watchers: dict[int, list[asyncio.Future[Any]]] = {}

    def start[T](
        self, work: Callable[[], Awaitable[T]], why_waiting: Callable[[], str] | None = None
    ) -> AnswerHandle[T]:
        """Run a coroutine on the event loop, and return a handle for its result or error.

        `why_waiting` explains a timeout of the handle. By default, only the connection is to blame.
        """
        answer: AnswerHandle[T] = AnswerHandle()
        answer._why_waiting = why_waiting or self.why_waiting
        self.complete(answer, work)
        return answer

    def complete[T](self, handle: Pending[T], work: Callable[[], Awaitable[T]]) -> None:
        """Like `start`, but settle the given handle."""
        self._register(handle, self._spawn, partial(self._settle, handle, work))

    def why_waiting(self, number: int = 0) -> str:
        return self._shards.why_waiting(number)

    def pending(self) -> list[Pending[Any]]:
        with self._lock:
            return list(self._open)

    def accepted(self, handle: Handle) -> AnswerHandle[str]:
        return self.start(partial(self._accepted, handle), handle._reason)

    def waiting(self, handle: Handle) -> AnswerHandle[Waiting | None]:
        return self.start(partial(self._waiting, handle), handle._reason)

    def signal(
        self, make: Callable[[int], SignalRequest], wait_ms: int = 0, timeout_s: float | None = None
    ) -> AnswerHandle[str]:
        """Send an event, retrying for up to `wait_ms` while the transaction is unknown."""
        return self.start(partial(self._signal_in_time, make, wait_ms, timeout_s))

    def poll_until_applied(self, answer: AnswerHandle[Any], outcome: Outcome) -> None:
        goal = _Goal(outcome.transaction, outcome.key, outcome.value_type, needs_applied=True)
        self._poll_on_demand(answer, goal)

    def on_asleep(self, handle: Handle, message: OutcomeMessage) -> None:
        """Start polling for a handle whose request a shard has answered with WAITING."""
        handle._waiting = waiting_of(message)
        handle._id = message.transaction
        goal = _Goal(message.transaction, handle.key, handle._value_type, needs_applied=False)
        self._poll_on_demand(handle, goal)

    def receive(self, message: OutcomeMessage) -> None:
        resolve(self.questions[message.number], message)

    def notify(self, number: int) -> None:
        """Wake the tasks that wait for a handle's request, once it is answered or abandoned."""
        for future in self.watchers.get(number, ()):
            resolve(future)

    def hurry(self, transaction: str) -> None:
        """Poll now, because this client has learned that the transaction has made progress."""
        if (poll := self.polls.get(transaction)) is not None:
            poll.is_hurried = True
            if poll.pause is not None:
                resolve(poll.pause)

    def fail(self, text: str) -> None:
        with self._lock:
            self._failure = text
            handles = list(self._open)
        for handle in handles:
            handle.settle(None, unreachable_error(text))
        self._open = {}

    def leave_to_parent(self, error: RaytxError) -> None:
        # Use a new lock, because a thread of the parent may have held the old lock at the time of
        # the fork.
        self._lock = threading.Lock()
        self._failure = error.message
        for handle in list(self._open):
            handle.leave_to_parent(error)

    def _register(self, handle: Pending[Any], callback: Callable[..., None], *args: Any) -> None:
        with self._lock:
            if not self._failure:
                self._open[handle] = None
                self._loop.call_soon_threadsafe(callback, *args)
                return
        handle.settle(None, unreachable_error(self._failure))

    def _spawn(self, work: Callable[[], Any]) -> None:
        if not self._failure:
            task = self._loop.create_task(work())
            self._tasks.add(task)
            task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            # Raise any unexpected exception, so that it reaches the event loop's exception handler.
            task.result()

    async def _settle[T](self, answer: Pending[T], work: Callable[[], Awaitable[T]]) -> None:
        try:
            answer.settle(await work(), None)
        except RaytxError as error:
            answer.settle(None, error)
        except Exception as error:  # noqa: BLE001 - one request must not fail the client
            failure = unreachable_error(f"the request failed: {type(error).__name__}: {error}")
            failure.__cause__ = error
            answer.settle(None, failure)
        with self._lock:
            self._open.pop(answer, None)

    async def _accepted(self, handle: Handle) -> str:
        """Poll until the transaction is durable, and return its id.

        A failed poll never fails the handle. Only the answer to the submit can do that.

        The submit is never resent, because one copy could be refused while the other commits.
        """
        # The poll names the input's fingerprint.
        await self._shards.validated(handle.number)
        delays = backoff(RETRY_S_MIN, RETRY_S_MAX)
        while handle.transaction is None:
            if (request := self._shards.unanswered(handle.number)) is None:
                raise handle._error or _abandoned()
            message, _ = await self._ask(partial(_until_accepted, request), handle.number)
            if message is not None and message.status is OutcomeStatus.ACCEPTED:
                handle._has_no_caller = message.has_no_caller
                handle._id = message.transaction
            elif message is not None:
                await self._wait(self._loop.create_future(), next(delays), handle.number)
        return handle.transaction

    async def _waiting(self, handle: Handle) -> Waiting | None:
        if self._shards.unanswered(handle.number) is not None:
            # The shard answers the handle's own request when the flow sleeps or is decided.
            await self._wait(self._loop.create_future(), None, handle.number)
        elif handle._waiting is not None and not handle._done:
            transaction = handle._waiting.transaction
            delays = backoff(RETRY_S_MIN, RETRY_S_MAX)
            while (message := await self._look_up(transaction)) is None:  # noqa: ASYNC110 - a retry
                await asyncio.sleep(next(delays))
            _deliver(
                handle,
                _Goal(transaction, handle.key, handle._value_type, needs_applied=False),
                message,
            )
        if handle._done:
            handle._get()
            return None
        if handle._waiting is None:
            raise _abandoned()
        return handle._waiting

    async def _signal_in_time(
        self, make: Callable[[int], SignalRequest], wait_ms: int, timeout_s: float | None
    ) -> str:
        limit_s = timeout_s + wait_ms / 1000 if timeout_s else timeout_s
        with suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                return await self._signal(make, wait_ms)
        why = self.why_waiting()
        detail = f" ({why})" if why else ""
        raise unreachable_error(
            f"no answer within {timeout_s:g} s{detail}, so the event may or may not "
            "have been accepted: send it again"
        )

    async def _signal(self, make: Callable[[int], SignalRequest], wait_ms: int) -> str:
        until_s = self._loop.time() + wait_ms / 1000
        delays = backoff(RETRY_S_MIN, RETRY_S_MAX)
        is_in_doubt = False
        key = make(0).key
        while True:
            # The event overtakes a submit that waits for admission.
            is_early = self._shards.awaits_admission(key)
            message, was_repeated = await self._ask(make)
            is_early |= self._shards.awaits_admission(key)
            assert message is not None
            is_in_doubt |= was_repeated
            if message.status is OutcomeStatus.ACCEPTED:
                self.hurry(message.transaction)
                return message.transaction
            left_s = until_s - self._loop.time()
            is_overtaking = is_early and message.code == ErrorCode.UNKNOWN
            if message.status is OutcomeStatus.RETRY or is_overtaking:
                await asyncio.sleep(next(delays))
            elif message.code == ErrorCode.UNKNOWN and left_s > 0:
                await asyncio.sleep(min(next(delays), left_s))
            elif is_in_doubt and (message.code in _TEMPORARY or message.retry_after_ms):
                raise unreachable_error(
                    "the event was sent again after a lost connection, and one copy was refused "
                    f"({error_of(message)}); the other may still be accepted: send it again"
                )
            else:
                raise error_of(message)

    def _poll_on_demand(self, handle: Pending[Any], goal: _Goal) -> None:
        handle._demand = partial(self._demanded, goal)
        if handle._callbacks:
            # The shard has only just answered, so the first lookup can wait.
            self._register(handle, self._join, handle, goal, POLL_S_MIN)

    def _demanded(self, goal: _Goal, handle: Pending[Any]) -> None:
        self._register(handle, self._join, handle, goal, 0.0)

    def _join(self, handle: Pending[Any], goal: _Goal, after_s: float) -> None:
        poll = self.polls.get(goal.transaction)
        if poll is None:
            poll = self.polls[goal.transaction] = _Poll()
            self._spawn(partial(self._poll, goal.transaction, poll, after_s))
        poll.goals[handle] = goal

    async def _poll(self, transaction: str, poll: _Poll, delay_s: float) -> None:
        """Poll a transaction at increasing intervals while any of its handles is awaited."""
        delays = backoff(POLL_S_MIN, POLL_S_MAX)
        last = None
        while True:
            if delay_s and not poll.is_hurried:
                poll.pause = self._loop.create_future()
                await self._wait(poll.pause, delay_s)
            poll.is_hurried = False
            if not self._keep_wanted(poll):
                break
            message = await self._look_up(transaction)
            # Reset the backoff whenever the transaction makes progress.
            if (state := message and (message.status, message.wait)) != last or not delay_s:
                last = state
                delays = backoff(POLL_S_MIN if message else RETRY_S_MIN, POLL_S_MAX)
            delay_s = next(delays)
            if message is not None:
                for handle, goal in list(poll.goals.items()):
                    _deliver(handle, goal, message)
            if all(handle._done for handle in poll.goals):
                delay_s = 0
        del self.polls[transaction]

    def _keep_wanted(self, poll: _Poll) -> bool:
        """Drop the handles that nobody waits for, and return whether any handle is left."""
        with self._lock:
            for handle in [pending for pending in poll.goals if not pending._take_interest()]:
                del poll.goals[handle]
                self._open.pop(handle, None)
        return bool(poll.goals)

    async def _look_up(self, transaction: str) -> OutcomeMessage | None:
        """Look up a transaction, and return its wait, its outcome or E_UNKNOWN.

        None means that the caller should retry.
        """
        message, _ = await self._ask(
            lambda number: LookupRequest(number, key="", transaction=transaction)
        )
        assert message is not None
        is_refused = message.status is OutcomeStatus.REJECTED and message.code != ErrorCode.UNKNOWN
        return None if is_refused or message.status is OutcomeStatus.RETRY else message

    async def _ask(
        self, make: Callable[[int], Question], unless: int = 0
    ) -> tuple[OutcomeMessage | None, bool]:
        """Return a shard's answer, and whether another copy of the request may still execute.

        `unless` is the number of a handle's own request. If that request is answered first, the
        returned answer is None.
        """
        future: asyncio.Future[OutcomeMessage | None] = self._loop.create_future()
        number = 0
        try:
            async with self._room:
                number = self._shards.send_question(make)
                self.questions[number] = future
                await self._wait(future, HELD_S, unless)
            await self._wait(future, None, unless)
            return future.result(), self._shards.is_in_doubt(number)
        finally:
            if self.questions.pop(number, None) is not None:
                self._shards.forget(number)

    async def _wait(
        self, future: asyncio.Future[Any], limit_s: float | None, unless: int = 0
    ) -> None:
        """Wait for a future. Its result is None if request number `unless` is answered first."""
        if unless and self._shards.unanswered(unless) is None:
            resolve(future)
        if future.done():
            return
        if unless:
            self.watchers.setdefault(unless, []).append(future)
        try:
            await asyncio.wait([future], timeout=limit_s)
        finally:
            if unless:
                self.watchers[unless].remove(future)
                if not self.watchers[unless]:
                    del self.watchers[unless]


def backoff(first_s: float, last_s: float) -> Iterator[float]:
    while True:
        yield first_s
        first_s = min(2 * first_s, last_s)


def _deliver(handle: Pending[Any], goal: _Goal, message: OutcomeMessage) -> None:
    if message.status is OutcomeStatus.WAITING:
        if isinstance(handle, Handle):
            handle._waiting = waiting_of(message)
    elif message.status is OutcomeStatus.REJECTED:
        # The transaction existed, so a definite error would wrongly say that nothing happened.
        text = (
            f"the log no longer has transaction {goal.transaction}: it ended longer ago than the "
            "retention period, or was lost in a failover"
        )
        handle.settle(None, IndefiniteError(ErrorCode.UNKNOWN, text))
    elif message.applied or not goal.needs_applied:
        handle.settle(*from_message(message, goal.key, goal.value_type))


def _until_accepted(request: Request, number: int) -> LookupRequest:
    if isinstance(request, SubmitRequest):
        fingerprint = input_fingerprint(request.flow, request.input)
        return LookupRequest(number, request.key, fingerprint=fingerprint, until=Until.ACCEPTED)
    key = "" if isinstance(request, ActRequest) else request.key
    return LookupRequest(number, key, request.transaction, until=Until.ACCEPTED)


def _abandoned() -> IndefiniteError:
    return unreachable_error("the request was abandoned before it was answered")
