"""Bundles operations between a client and a server, to spread the cost of each call.

A client sends its queued operations in one call, and queues new ones until that call returns. It
starts a second call only when a full bundle is waiting, or when the first call is slow or merely
collects results. So a single operation is sent at once, bundles grow with the load, and a slow
operation does not delay others.

A server starts the operations and answers with the results that are ready. If a call fails, or the
answer comes from a new session (the server restarted, or forgot this client), the outcome of all
outstanding operations is unknown. They are idempotent, so the client resends them.

A call that the client has abandoned may still reach the server and take results that nobody
receives. The server therefore reports how many results it has sent in the session. A client that
has received fewer results resends all outstanding operations.
"""

import asyncio
import itertools
import uuid
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterable
from dataclasses import dataclass
from math import inf
from operator import attrgetter

from raytx.errors import IndefiniteError
from raytx.rpc.transport import ActorPort

CALLS_IN_FLIGHT = 2
# The maximum number of operations in a call, an append or a service's commit. Larger bundles make
# the stages of a busy deployment wait for each other.
BUNDLE_MAX = 512
# The size limit of one call or answer. A larger operation or result is sent on its own.
BUNDLE_BYTES_MAX = 32 * 1024 * 1024
# After this long without a bundle, the next is limited to the channel's `first_bundle_max`.
PAUSE_S = 1.0
GATHER_S_MIN = 0.002
GATHER_S_MAX = 0.05
# A deferrable operation is sent with the next urgent operation, or after this delay.
DEFER_S = 0.01
# A call that has no results returns empty after this time. The client calls again as long as it has
# outstanding operations.
LONG_POLL_S = 10.0
PEER_IDLE_S = 120.0
PROBE_S = 0.1
RECONNECT_S_MIN = 0.02
RECONNECT_S_MAX = 0.1

_session_of = attrgetter("session_id")


class Channel[Op, Result](ABC):
    """Defines the messages between a `BundlingClient` and its server, and receives the results."""

    # The longest time for which new operations are queued behind a call that is in flight.
    gather_s_max = GATHER_S_MAX
    # A lower limit on the first bundle after a pause. Each full bundle raises the limit by half.
    first_bundle_max: int | None = None
    # Returns the key that identifies an operation and its results. A newer operation replaces an
    # older one with the same key. An `attrgetter` is used because it is faster than calling a
    # method for every message.
    key: Callable[[Op | Result], Hashable]
    # Selects the operations that must not queue behind a call, because it may be waiting for them.
    unblocks: Callable[[Op], bool] | None = None

    @abstractmethod
    def encode(self, operations: list[Op]) -> bytes:
        """Make one call's payload; without operations, the call only collects results."""

    @abstractmethod
    def decode(self, answer: bytes) -> tuple[str, list[Result], int]:
        """Decode an answer into its session id, its results, and the count of results sent.

        The session id is "" if the answer has none. The count comes from `BundlingServer.sent`.

        The count may be 0 if the sender retries unanswered operations on its own.
        """

    @abstractmethod
    def deliver(self, results: list[Result]) -> None:
        """Receive the results of a call, in the order of arrival."""

    @abstractmethod
    def settles(self, result: Result, operation: Op, /) -> bool:
        """Return whether a result ends the operation that is outstanding under its key."""

    @abstractmethod
    def size(self, operation: Op) -> int:
        """Return the approximate number of bytes that an operation adds to a call."""

    def finishes(self, _operation: Op, /) -> bool:
        """Return whether an operation finishes existing work rather than starting new work.

        Such an operation may be deferred briefly unless it is urgent, and has priority when a
        bundle overflows.
        """
        return False

    def lost(self, error: IndefiniteError) -> None:
        """Called once per outage, when the server stops answering."""

    def repeated(self, keys: Iterable[Hashable]) -> None:
        """Called when unanswered operations are resent, so the server may run them twice."""


@dataclass(slots=True)
class _Tally:
    """How many results of a session the server has sent, and how many have arrived."""

    session_id: str
    sent: int = 0
    received: int = 0


class BundlingClient[Op, Result]:
    """Sends operations to one server, on one event loop."""

    def __init__(self, port: ActorPort, channel: Channel[Op, Result]) -> None:
        self._port = port
        self._channel = channel
        self._outstanding: dict[Hashable, Op] = {}
        self._unsent: dict[Hashable, Op] = {}
        self._calls: set[asyncio.Task[None]] = set()
        self._session_id = ""
        self._tally = _Tally("")
        # The bundle of each call in flight that carries operations, keyed by the bundle's `id`.
        self._carrying: dict[int, list[Op]] = {}
        # A moving average of the duration of calls that carry operations.
        self._round_s = GATHER_S_MIN
        # The bundle of a call that is now only collecting results. The server answers a client's
        # oldest call first, so an earlier collecting call has already taken this bundle's results.
        # New operations do not wait for this bundle's call.
        self._collector: list[Op] | None = None
        # Whether a caller is waiting for an operation that has not been sent yet.
        self._urgent = False
        self._deferral: asyncio.TimerHandle | None = None
        self._gathered: asyncio.TimerHandle | None = None
        self._bundle_max = BUNDLE_MAX
        self._taken_s = -inf
        self._broken = False
        self._closed = False

    @property
    def outstanding(self) -> int:
        return len(self._outstanding)

    @property
    def operations(self) -> list[Op]:
        return list(self._outstanding.values())

    def send(self, operations: Iterable[Op], *, urgent: bool = False) -> None:
        """Queue operations; they are sent at once unless a call is in flight.

        Operations that finish work are deferred, unless they are `urgent`.
        """
        self._urgent |= urgent
        key_of = self._channel.key
        outstanding = self._outstanding
        unsent = self._unsent
        for operation in operations:
            key = key_of(operation)
            outstanding[key] = unsent[key] = operation
            if not self._urgent and not self._channel.finishes(operation):
                self._urgent = True
        self._pump()

    def resend(self, keys: Iterable[Hashable]) -> None:
        operations = [self._outstanding[key] for key in keys if key in self._outstanding]
        if operations:
            self.send(operations)

    def forget(self, key: Hashable) -> None:
        self._outstanding.pop(key, None)
        self._unsent.pop(key, None)

    async def close(self) -> None:
        """End the session; the outcome of outstanding operations stays unknown."""
        self._closed = True
        self._stop_gathering()
        if self._deferral is not None:
            self._deferral.cancel()
        for call in list(self._calls):
            call.cancel()
        await asyncio.gather(*self._calls, return_exceptions=True)

    def _pump(self) -> None:
        if self._closed or self._broken or not self._outstanding:
            return
        while self._unsent and len(self._calls) < CALLS_IN_FLIGHT:
            if not self._urgent:
                self._deferral = self._deferral or asyncio.get_running_loop().call_later(
                    DEFER_S, self._end_deferral
                )
                break
            is_gathering = self._carrying and any(
                bundle is not self._collector for bundle in self._carrying.values()
            )
            if is_gathering and (unblocks := self._channel.unblocks):
                is_gathering = not any(map(unblocks, self._unsent.values()))
            if is_gathering and len(self._unsent) < BUNDLE_MAX:
                delay_s = min(max(2 * self._round_s, GATHER_S_MIN), self._channel.gather_s_max)
                self._gathered = self._gathered or asyncio.get_running_loop().call_later(
                    delay_s, self._send_beside
                )
                break
            self._start(self._take())
        if len(self._outstanding) > len(self._unsent) and not self._calls:
            self._start([])

    def _end_deferral(self) -> None:
        self._deferral = None
        self._urgent = True
        self._pump()

    def _send_beside(self) -> None:
        """Start a second call for operations that have waited too long for the first call."""
        self._gathered = None
        is_usable = not self._closed and not self._broken
        if self._unsent and is_usable and len(self._calls) < CALLS_IN_FLIGHT:
            self._start(self._take())

    def _take(self) -> list[Op]:
        bundle = list(self._unsent.values())
        size = self._channel.size
        now_s = asyncio.get_running_loop().time()
        if now_s - self._taken_s >= PAUSE_S:
            self._bundle_max = self._channel.first_bundle_max or BUNDLE_MAX
        self._taken_s = now_s
        count = len(bundle)
        if count <= self._bundle_max and count_that_fits(bundle, size, BUNDLE_BYTES_MAX) == count:
            self._unsent.clear()
            self._urgent = False
            if self._deferral is not None:
                self._deferral.cancel()
                self._deferral = None
            return bundle
        # The sort is stable, so operations of the same priority keep their order.
        bundle.sort(key=lambda operation: not self._channel.finishes(operation))
        bundle = bundle[: self._bundle_max]
        self._bundle_max = min(self._bundle_max * 3 // 2, BUNDLE_MAX)
        bundle = bundle[: count_that_fits(bundle, size, BUNDLE_BYTES_MAX)]
        for operation in bundle:
            del self._unsent[self._channel.key(operation)]
        return bundle

    def _start(self, bundle: list[Op]) -> None:
        if bundle:
            self._carrying[id(bundle)] = bundle
        call = asyncio.get_running_loop().create_task(self._call(bundle))
        self._calls.add(call)
        call.add_done_callback(self._ended)

    def _ended(self, call: asyncio.Task[None]) -> None:
        self._calls.discard(call)
        tally = self._tally
        # Results count as lost only when no call is in flight, because the answer to such a call
        # may still contain them.
        if tally.received < tally.sent and not self._calls:
            tally.received = tally.sent
            self._send_again()
        self._pump()
        if not call.cancelled() and (error := call.exception()) is not None:
            # This is a bug in the channel, so pass it to the event loop's exception handler.
            raise error

    async def _call(self, bundle: list[Op]) -> None:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        try:
            try:
                answer = await self._port.call(self._channel.encode(bundle))
            finally:
                # Remove the bundle before reconnecting, because operations that count as in flight
                # are not resent to a new session.
                self._carrying.pop(id(bundle), None)
        except IndefiniteError as error:
            await self._reconnect(error)
            return
        has_collected = not bundle or bundle is self._collector
        if not has_collected:
            self._round_s += (loop.time() - began_s - self._round_s) / 8
        self._stop_gathering()
        if self._settle(answer, bundle) and has_collected:
            self._collector = next(iter(self._carrying.values()), None)

    def _stop_gathering(self) -> None:
        if self._gathered is not None:
            self._gathered.cancel()
            self._gathered = None

    def _settle(self, answer: bytes, bundle: list[Op]) -> bool:
        """Deliver a call's results, and return whether there were any."""
        session_id, results, sent = self._channel.decode(answer)
        if sent:
            if session_id != self._tally.session_id:
                self._tally = _Tally(session_id)
            self._tally.sent = max(self._tally.sent, sent)
            self._tally.received += len(results)
        key_of = self._channel.key
        settles = self._channel.settles
        outstanding = self._outstanding
        for result in results:
            key = key_of(result)
            operation = outstanding.get(key)
            if operation is not None and settles(result, operation):
                del outstanding[key]
                if self._unsent:
                    self._unsent.pop(key, None)
        if session_id and session_id != self._session_id:
            # A new session knows only the operations of this call. Other calls in flight will
            # report their own session when they return.
            if self._session_id:
                self._send_again(but=itertools.chain(bundle, *self._carrying.values()))
            self._session_id = session_id
        if results:
            self._channel.deliver(results)
        return bool(results)

    def _send_again(self, but: Iterable[Op] = ()) -> None:
        """Queue the outstanding operations again, in their original order."""
        spared = set(map(id, but))
        unsent = self._unsent
        self._unsent = {
            key: operation
            for key, operation in self._outstanding.items()
            if key in unsent or id(operation) not in spared
        }
        self._urgent = True
        self._channel.repeated(self._unsent.keys() - unsent.keys())

    async def _reconnect(self, error: IndefiniteError) -> None:
        """Probe until the server answers, then resend all outstanding operations.

        If several calls have failed, only one of them reconnects. A probe that does not fail
        promptly counts as accepted, because the server holds a call while its operation is slow.
        """
        if self._broken:
            return
        self._broken = True
        self._session_id = ""
        self._channel.lost(error)
        delay = RECONNECT_S_MIN
        while True:
            await asyncio.sleep(delay)
            delay = min(delay * 2, RECONNECT_S_MAX)
            first = list(itertools.islice(self._outstanding.values(), 1))
            self._channel.repeated(map(self._channel.key, first))
            probe = asyncio.ensure_future(self._port.call(self._channel.encode(first)))
            try:
                await asyncio.wait([probe], timeout=PROBE_S)
            except asyncio.CancelledError:
                # Cancel the probe, or its exception would never be retrieved.
                probe.cancel()
                raise
            if not probe.done() or not isinstance(probe.exception(), IndefiniteError):
                break
        self._broken = False
        self._send_again()
        self._pump()
        try:
            self._settle(await probe, first)
        except IndefiniteError as again:
            await self._reconnect(again)


class _Peer[Result]:
    __slots__ = ("fresh", "push", "ready", "seen_s", "sent", "session_id", "waiting")

    def __init__(self, session_id: str) -> None:
        self.session_id = session_id
        # Whether the client has yet to make its first call.
        self.fresh = True
        self.ready: list[Result] = []
        # Takes the results instead of the waiting calls, if the client has a shortcut.
        self.push: Callable[[list[Result]], None] | None = None
        self.waiting: deque[asyncio.Future[list[Result]]] = deque()
        self.seen_s = 0.0
        self.sent = 0


class BundlingServer[Result]:
    """Holds each client's ready results and waiting calls, on one event loop.

    A session lasts from a client's first call until the server forgets the client. Every answer
    names the session, so the client notices when the server has forgotten its earlier operations.
    `busy` is true while a round is being made durable. Results are imminent then, so a newer call
    does not make an older call return.
    """

    def __init__(
        self,
        size: Callable[[Result], int] = lambda _: 0,
        new_id: Callable[[], str] = lambda: uuid.uuid4().hex,
    ) -> None:
        self.busy = False
        self._size = size
        self._new_id = new_id
        self._peers: dict[str, _Peer[Result]] = {}
        self._deadlines = Deadlines[list[Result]](_release)

    def open(self, peer_name: str) -> None:
        """Register a client before handling its operations, so that it receives early refusals."""
        if peer_name not in self._peers:
            now_s = asyncio.get_running_loop().time()
            self._drop_idle(now_s)
            self._peers[peer_name] = _Peer(self._new_id())
            self._peers[peer_name].seen_s = now_s

    def session_id(self, peer_name: str) -> str:
        peer = self._peers.get(peer_name)
        return "" if peer is None else peer.session_id

    def has_session(self, session_id: str) -> bool:
        return session_id in map(_session_of, self._peers.values())

    def push_to(self, peer_name: str, push: Callable[[list[Result]], None]) -> None:
        """Give a client's results to a function from now on; see `shortcuts`."""
        peer = self._peers.get(peer_name)
        if peer is None:
            return
        peer.push = push
        if peer.ready:
            self._push(peer)

    def sent(self, peer_name: str) -> int:
        """Return how many results have been sent so far in a client's session."""
        peer = self._peers.get(peer_name)
        return 0 if peer is None else peer.sent

    async def collect(self, peer_name: str, *, empty: bool = False) -> list[Result]:
        """Return a client's results as soon as there are any.

        The result is empty if the client makes a newer call, or if `LONG_POLL_S` passes. A client's
        first call returns at once if it has no operations (`empty`).
        """
        loop = asyncio.get_running_loop()
        self.open(peer_name)
        peer = self._peers[peer_name]
        peer.seen_s = loop.time()
        fresh = peer.fresh
        peer.fresh = False
        if peer.ready or (fresh and empty):
            return self._portion(peer)
        waiter: asyncio.Future[list[Result]] = loop.create_future()
        peer.waiting.append(waiter)
        self._deadlines.add(waiter, LONG_POLL_S)
        self._release_older(peer)
        try:
            return await waiter
        finally:
            self._deadlines.discard(waiter)
            if waiter in peer.waiting:
                peer.waiting.remove(waiter)

    def put(self, peer_name: str, results: list[Result]) -> None:
        """Queue results, which are sent with the oldest waiting call or else the next call."""
        peer = self._peers.get(peer_name)
        if peer is None:
            return
        peer.ready.extend(results)
        if peer.push is not None:
            # Results that become ready in the same iteration of the loop share a message.
            asyncio.get_running_loop().call_soon(self._push, peer)
            return
        while peer.ready and peer.waiting:
            waiter = peer.waiting.popleft()
            if not waiter.done():
                waiter.set_result(self._portion(peer))

    def idle(self) -> None:
        """End the round, and let older calls return empty, so that their clients can send again."""
        self.busy = False
        for peer in self._peers.values():
            self._release_older(peer)

    def drop(self, peer_name: str) -> None:
        """Forget a client that was fenced."""
        peer = self._peers.pop(peer_name, None)
        if peer:
            for waiter in peer.waiting:
                _release(waiter)

    def _push(self, peer: _Peer[Result]) -> None:
        while peer.ready and peer.push is not None:
            peer.push(self._portion(peer))

    def _portion(self, peer: _Peer[Result]) -> list[Result]:
        count = count_that_fits(peer.ready, self._size, BUNDLE_BYTES_MAX) if peer.ready else 0
        portion = peer.ready[:count]
        peer.ready = peer.ready[count:]
        peer.sent += count
        return portion

    def _release_older(self, peer: _Peer[Result]) -> None:
        while not self.busy and len(peer.waiting) > 1:
            _release(peer.waiting.popleft())

    def _drop_idle(self, now_s: float) -> None:
        for name in [
            n for n, p in self._peers.items() if not p.waiting and now_s - p.seen_s > PEER_IDLE_S
        ]:
            del self._peers[name]


def _release[Result](waiter: asyncio.Future[list[Result]]) -> None:
    if not waiter.done():
        waiter.set_result([])


def count_that_fits[Item](
    items: Collection[Item], size: Callable[[Item], int], bytes_max: int
) -> int:
    """Return how many leading items fit into the byte limit, but at least one."""
    if sum(map(size, items)) <= bytes_max:
        return len(items)
    sums = itertools.accumulate(map(size, items))
    return max(sum(1 for _ in itertools.takewhile(lambda so_far: so_far <= bytes_max, sums)), 1)


class Deadlines[T]:
    """Calls `expire` with each future that is still pending at its deadline; used on one loop.

    Nearly every call is answered in time, and a timer of its own would cost more than a short call.
    """

    def __init__(self, expire: Callable[[asyncio.Future[T]], None]) -> None:
        self._expire = expire
        self._due_s: dict[asyncio.Future[T], float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_s = inf

    def add(self, future: asyncio.Future[T], timeout_s: float) -> None:
        loop = future.get_loop()
        self._due_s[future] = due_s = loop.time() + timeout_s
        if due_s < self._timer_due_s:
            self._set_timer(loop, due_s)

    def discard(self, future: asyncio.Future[T]) -> None:
        self._due_s.pop(future, None)

    def _set_timer(self, loop: asyncio.AbstractEventLoop, due_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due_s = due_s
        self._timer = loop.call_later(due_s - loop.time(), self._check, loop)

    def _check(self, loop: asyncio.AbstractEventLoop) -> None:
        # A timer may fire slightly before its time.
        now_s = max(loop.time(), self._timer_due_s)
        self._timer = None
        self._timer_due_s = inf
        for future in [future for future, due_s in self._due_s.items() if due_s <= now_s]:
            del self._due_s[future]
            if not future.done():
                self._expire(future)
        if self._due_s:
            self._set_timer(loop, min(self._due_s.values()))
