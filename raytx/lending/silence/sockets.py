"""Reaches a driver's socket from another thread, although the driver may close it at any time."""

import os
import select
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

# `tcpi_bytes_acked` and `tcpi_bytes_received` in Linux's `struct tcp_info`.
_COUNTERS: Final = struct.Struct("120xQQ")
# As on raytx's own connections, these options detect a vanished server within seconds.
_TCP_OPTIONS: Final = {"KEEPIDLE": 2, "KEEPINTVL": 1, "KEEPCNT": 3, "USER_TIMEOUT": 5_000}


class Traffic(NamedTuple):
    sent_bytes: int = 0
    received_bytes: int = 0


class DriverSocket:
    """Does nothing once the descriptor has been closed, or reused for another file.

    It keeps no duplicate, which would hold the connection open after the driver has closed it.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._identity = _identity_of(descriptor)

    def is_open(self) -> bool:
        return self._identity is not None and _identity_of(self._descriptor) == self._identity

    def traffic(self) -> Traffic:
        """Only Linux counts the bytes, and only for TCP."""
        if sys.platform == "linux":
            with suppress(OSError, struct.error), _borrowed(self._descriptor) as sock:
                info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _COUNTERS.size)
                return Traffic(*_COUNTERS.unpack(info))
        return Traffic()

    def has_input(self) -> bool:
        poll = select.poll()
        poll.register(self._descriptor, select.POLLIN)
        return bool(poll.poll(0))

    def shut_down(self) -> None:
        """Make the driver's present and future calls fail."""
        # Closing a duplicate of some other file would release the process's locks on that file.
        if not self.is_open():
            return
        with suppress(OSError):
            copy = os.dup(self._descriptor)
            try:
                if _identity_of(copy) == self._identity:
                    with _borrowed(copy) as sock:
                        sock.shutdown(socket.SHUT_RDWR)
            finally:
                os.close(copy)


def detect_lost_host(descriptor: int) -> None:
    # A Unix socket has no such options.
    with suppress(OSError), _borrowed(descriptor) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _TCP_OPTIONS.items():
            if option := getattr(socket, f"TCP_{name}", None):
                sock.setsockopt(socket.IPPROTO_TCP, option, value)


def _identity_of(descriptor: int) -> object:
    """MacOS has no inodes for TCP, so the local address counts too."""
    try:
        inode = os.fstat(descriptor).st_ino
        with _borrowed(descriptor) as sock:
            return inode, sock.getsockname()
    except (OSError, ValueError):
        return None


@contextmanager
def _borrowed(descriptor: int) -> Iterator[socket.SocketType]:
    """Yield a socket object of the type that gevent does not replace."""
    sock = socket.SocketType(fileno=descriptor)
    try:
        yield sock
    finally:
        sock.detach()
