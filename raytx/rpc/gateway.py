"""The entry point for programs that are not connected to a deployment's Ray cluster.

The supervisor listens on a socket whose address and token are in the deployment's record. The
gateway tells clients where the actors listen, forwards the few calls that cannot reach them
directly, and tracks which programs use an embedded deployment.
"""

import asyncio
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

import msgspec

from raytx.errors import unreachable_error
from raytx.lending.concurrency.daemon_pool import DaemonPool
from raytx.patience import stretched
from raytx.rpc.framing import ADDRESSES, encode
from raytx.rpc.open_port import OpenPort
from raytx.rpc.server import Endpoint
from raytx.rpc.transport import RETRY_S, ActorPort, MakePort
from raytx.storage.processes import identify
from raytx.storage.system import this_host
from raytx.wire.address import ActorAddress
from raytx.wire.statuses import SentStatus

# The gateway allows larger frames, because it carries payloads that are too long for a connection
# between actors.
FRAME_BYTES_MAX = 2**31 - 1
# The program that started an embedded deployment is assumed to have died if it has not connected
# within this time.
FIRST_USER_S_MAX = 30.0
_USERS_POLL_S = 0.5


class ForwardedCall(msgspec.Struct, frozen=True, array_like=True):
    """A call of an actor's method that the gateway makes for a client."""

    actor: str
    method: str
    payload: Any


class Gateway:
    """Serves a deployment's clients on a dedicated thread.

    A user is a client that has called `stay` and is still connected. `unused` is called when the
    last user leaves, or if no user arrives in time. New users are refused after that. `statuses`
    and `scrape` take a timeout in seconds. If `for_any_host` is true, the gateway listens on the
    node's address instead of a Unix socket.

    `returning` has the pids of the previous gateway's users. Each counts as a user until it has
    reconnected or exited, or `FIRST_USER_S_MAX` has passed.

    A replica's gateway listens on `port`, and carries all calls of its clients. `leads` tells them
    whether the replica is sure that it still has the lease. Their requests wait while it
    `may_be_replaced`, so that they reach the successor instead of being refused for lack of a log.
    `questions` adds methods that may block, and therefore run in a thread.
    """

    def __init__(
        self,
        transport: Callable[[], MakePort],
        statuses: Callable[[float], list[SentStatus]],
        scrape: Callable[[float], str],
        unused: Callable[[], None] | None = None,
        *,
        for_any_host: bool = False,
        returning: Iterable[int] = (),
        port: OpenPort | None = None,
        leads: Callable[[], bool] = lambda: True,
        may_be_replaced: Callable[[], bool] = lambda: False,
        questions: Mapping[str, Callable[[bytes], object]] = {},
    ) -> None:
        self._port = port
        self._is_leading = leads
        self._may_be_replaced = may_be_replaced
        self._clients_host = "" if for_any_host else this_host()
        self._transport = transport
        self._ask_statuses = statuses
        self._unused = unused
        self._scrape_agents = scrape
        self._methods: dict[tuple[str, str], ActorPort] = {}
        self._users: Counter[int] = Counter()
        self._returning = Counter(filter(self._may_return, returning))
        self._over = False
        self._endpoint = Endpoint(
            {
                "call": self._call,
                "statuses": self._statuses,
                "scrape": self._scrape,
                "stay": self._stay,
                "leave": self._leave,
                "users": self._pids,
                "leads": self._leads,
                **{name: partial(_answer, question) for name, question in questions.items()},
            },
            frame_bytes_max=FRAME_BYTES_MAX,
        )
        self._loop = asyncio.new_event_loop()
        self._loop.set_default_executor(DaemonPool("raytx-jobs"))
        self._thread = threading.Thread(
            target=self._loop.run_forever, name="raytx-gateway", daemon=True
        )
        self._thread.start()
        self.address: ActorAddress = asyncio.run_coroutine_threadsafe(
            self._open(), self._loop
        ).result()

    def users(self) -> list[int]:
        """Return one pid for each user, including the users that have yet to reconnect."""
        # Copy instead of asking the loop, which may be blocked in a call to a lost head.
        return [*self._returning.copy().elements(), *self._users.copy().elements()]

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self._close(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _open(self) -> ActorAddress:
        self._make_port = self._transport()
        if self._unused is not None:
            self._await_users(self._loop.time() + stretched(FIRST_USER_S_MAX))
        if self._port is not None:
            return self._port.serve(self._endpoint)
        address: ActorAddress = ADDRESSES.decode(await self._endpoint.address(self._clients_host))
        return address

    def _await_users(self, until_s: float) -> None:
        is_late = self._loop.time() >= until_s
        gone = [pid for pid in self._returning if is_late or not self._may_return(pid)]
        for pid in gone:
            del self._returning[pid]
        if gone or is_late:
            self._end_if_unused()
        if not is_late:
            self._loop.call_later(_USERS_POLL_S, self._await_users, until_s)

    def _may_return(self, pid: int) -> bool:
        """Whether a user is still running, or may be on another host."""
        return not self._clients_host or identify(pid) is not None

    async def _close(self) -> None:
        self._over = True
        if self._port is not None:
            await self._port.close()
        await self._endpoint.close()
        self._make_port.close()
        for _ in range(3):
            # The connections finish closing in the next iterations of the event loop.
            await asyncio.sleep(0)

    async def _call(self, payload: bytes) -> bytes:
        call = _CALLS.decode(payload)
        if self._port is not None and call.method == "endpoint":
            # The actors listen on loopback, which on the client's machine is a stranger's.
            return encode(ActorAddress("", b""))
        while call.method == "exchange" and self._may_be_replaced():  # noqa: ASYNC110 - no event
            await asyncio.sleep(RETRY_S)
        target = call.actor, call.method
        if target not in self._methods:
            self._methods[target] = self._make_port(*target)
        return await self._methods[target].call(call.payload)

    async def _statuses(self, timeout_ms: int) -> bytes:
        return encode(await self._loop.run_in_executor(None, self._ask_statuses, timeout_ms / 1000))

    async def _scrape(self, timeout_ms: int) -> bytes:
        return (await asyncio.to_thread(self._scrape_agents, timeout_ms / 1000)).encode()

    async def _stay(self, pid: int) -> bytes:
        """Count a client as a user until it disconnects. This call is never answered."""
        if self._over:
            raise unreachable_error("the deployment is shutting down")
        self._users[pid] += 1
        self._returning -= Counter([pid])
        try:
            await self._loop.create_future()
        finally:
            self._users[pid] -= 1
            self._end_if_unused()
        return b""

    async def _leave(self, _pid: int) -> bytes:
        """Return whether the deployment stops when this user leaves; if so, refuse new users."""
        ends = self._unused is not None and self._users.total() <= 1 and not self._returning
        if ends:
            self._end()
        return encode(ends)

    async def _leads(self, _: int) -> bytes:
        return b"1" if self._is_leading() else b""

    async def _pids(self, _: int) -> bytes:
        return encode(sorted(+self._users))

    def _end_if_unused(self) -> None:
        if not (self._users.total() or self._returning):
            self._end()

    def _end(self) -> None:
        if self._unused is not None and not self._over:
            self._over = True
            self._unused()


async def _answer(question: Callable[[bytes], object], payload: bytes) -> bytes:
    return encode(await asyncio.to_thread(question, payload))


_CALLS = msgspec.msgpack.Decoder(ForwardedCall)
