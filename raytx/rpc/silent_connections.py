"""Replaces a connection to an actor that has gone silent, as soon as a new one would work.

After a network partition, a connection may stay dead for much longer than the network did. Silence
alone proves nothing, because the actor may be busy or suspended, and giving up its calls would only
add to its work. So a caller that hears nothing pings the actor. If that ping gets no answer either,
the caller keeps trying new connections. Once one of those is answered while the old one still is
not, the old one is closed. Its calls then fail, and their callers send them again.
"""

import asyncio
from contextlib import suppress
from typing import Any, NamedTuple

from raytx.errors import IndefiniteError, unreachable_error
from raytx.rpc.transport import ActorConnections, ActorPort, retrieve_exception
from raytx.telemetry.event_log import log_event

# The interval between looks at a connection with calls in flight, and between new connections.
LOOK_S = 0.2
# How long a new connection may take to answer.
PROBE_S_MAX = 2.0
# How much later than a new connection the old one may answer.
GRACE_S = 0.1


class WatchedConnections:
    """A `MakePort` that watches its connection to each actor."""

    def __init__(self, connections: ActorConnections) -> None:
        self._connections = connections
        self._links: dict[str, _Link] = {}

    def __call__(self, actor: str, method: str) -> ActorPort:
        if actor not in self._links:
            self._links[actor] = _Link(actor, self._connections.renewed())
        return _WatchedPort(self._links[actor], method)

    def close(self) -> None:
        for link in self._links.values():
            link.close()


class _Link:
    """The present connection to one actor."""

    def __init__(self, actor: str, connection: ActorConnections) -> None:
        self._actor = actor
        self._connection = connection
        self._ports: dict[str, ActorPort] = {}
        self._in_flight = 0
        self._answered = 0
        self._watch: asyncio.Task[None] | None = None

    async def call(self, method: str, payload: Any) -> bytes:
        port = self._ports.get(method)
        if port is None:
            port = self._ports[method] = self._connection(self._actor, method)
        if self._watch is None:
            self._watch = asyncio.create_task(self._watch_calls())
        connection = self._connection
        self._in_flight += 1
        try:
            answer = await port.call(payload)
        except asyncio.CancelledError:
            # Closing a connection cancels its attempt to connect, which must not end the caller.
            caller = asyncio.current_task()
            if connection is self._connection or (caller and caller.cancelling()):
                raise
            raise unreachable_error(f"{self._actor}: the connection was replaced") from None
        finally:
            self._in_flight -= 1
        self._answered += 1
        return answer

    def close(self) -> None:
        if self._watch is not None:
            self._watch.cancel()
        self._connection.close()

    async def _watch_calls(self) -> None:
        """Run until the connection has been idle for one interval."""
        try:
            while True:
                answered = self._answered
                await asyncio.sleep(LOOK_S)
                if self._answered != answered:
                    continue
                if not self._in_flight:
                    return
                await self._ping()
        finally:
            self._watch = None

    async def _ping(self) -> None:
        """Return when the connection has answered or failed, or has been replaced."""
        ping = asyncio.ensure_future(self._connection(self._actor, "ping").call(b""))
        ping.add_done_callback(retrieve_exception)
        probes: set[asyncio.Task[None]] = set()
        try:
            while not (await asyncio.wait([ping], timeout=LOOK_S))[0]:
                probe = asyncio.create_task(self._probe(ping))
                probes.add(probe)
                probe.add_done_callback(probes.discard)
        finally:
            for task in (ping, *probes):
                task.cancel()

    async def _probe(self, ping: asyncio.Future[bytes]) -> None:
        old = self._connection
        new = old.renewed()
        # A long message keeps the ping waiting too, but then the connection makes progress.
        progress = old.progress()
        try:
            with suppress(IndefiniteError, TimeoutError):
                await asyncio.wait_for(new(self._actor, "ping").call(b""), PROBE_S_MAX)
                await asyncio.sleep(GRACE_S)
                if not ping.done() and self._connection is old and old.progress() == progress:
                    self._switch_to(new)
                    ping.cancel()
        finally:
            if self._connection is not new:
                new.close()

    def _switch_to(self, new: ActorConnections) -> None:
        old = self._connection
        if new is not old:
            message = "a new connection was answered, while the old one stayed silent"
            log_event("reconnected", level="WARNING", service=self._actor, message=message)
            self._connection = new
            self._ports = {}
            old.close()


class _WatchedPort(NamedTuple):
    link: _Link
    method: str

    def call(self, payload: Any) -> Any:
        return self.link.call(self.method, payload)
