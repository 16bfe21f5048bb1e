"""Sends a process's events to `raytx up --foreground`, which writes them to its own stderr."""

import os
import socket
from contextlib import suppress
from typing import Final, Protocol, Self

# The environment variable with the name of the command's abstract socket.
OUTPUT_SOCKET: Final = "RAYTX_OUTPUT_SOCKET"
# Each packet is one event in JSON. Linux refuses packets above a socket's buffer, 208 KiB.
PACKET_BYTES_MAX: Final = 128 * 1024
# The command reads at once, whatever happens to its output, so only a frozen one takes this long.
_SEND_S_MAX: Final = 0.2


class EventLink(Protocol):
    def send(self, packet: bytes) -> None: ...


class OutputLink:
    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected

    @classmethod
    def open(cls) -> Self | None:
        """Connect, or return None if this process does not belong to such a command."""
        if not (name := os.environ.get(OUTPUT_SOCKET)):
            return None
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        sock.settimeout(_SEND_S_MAX)
        with suppress(OSError):
            sock.connect(f"\0{name}")
            return cls(sock)
        sock.close()
        return None

    def send(self, packet: bytes) -> None:
        """Send an event or drop it. After a drop, nothing waits until the command reads again."""
        with suppress(OSError):
            try:
                self._socket.send(packet, socket.MSG_NOSIGNAL)
            except OSError:
                self._socket.settimeout(0)
            else:
                self._socket.settimeout(_SEND_S_MAX)

    def close(self) -> None:
        self._socket.close()
