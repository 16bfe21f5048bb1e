"""Passes operations and results directly between a client and a server on one event loop.

Bundling spreads the cost of a call between processes. Within one process, it would only make
operations wait for each other. A shortcut loses a message only if one of its ends has ended.

The client still keeps an ordinary call open while it has outstanding operations. That call fails if
the server ends, and the client then sends them all again, as `bundling` describes.
"""

from collections.abc import Callable
from typing import Protocol

from raytx.rpc.bundling import BundlingClient, Channel
from raytx.rpc.transport import ActorPort

Receive = Callable[[bytes], None]


class Shortcut(Protocol):
    """The direct way from one client to the current incarnation of its server."""

    def is_open(self, session_id: str) -> bool:
        """Whether the server is serving, and knows the client's session."""

    def send(self, payload: bytes, receive: Receive) -> None:
        """Deliver a call's payload soon. From then on, `receive` gets all the session's answers."""


class ShortcutClient[Op, Result](BundlingClient[Op, Result]):
    """Uses the shortcut once an ordinary call has begun a session."""

    def __init__(self, port: ActorPort, channel: Channel[Op, Result], shortcut: Shortcut) -> None:
        super().__init__(port, channel)
        self._shortcut = shortcut

    def _pump(self) -> None:
        is_due = self._urgent and self._unsent and not (self._closed or self._broken)
        if is_due and self._shortcut.is_open(self._session_id):
            while self._unsent:
                self._shortcut.send(self._channel.encode(self._take()), self._receive)
        super()._pump()

    def _receive(self, answer: bytes) -> None:
        if not self._closed:
            self._settle(answer, [])
