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
# `tcpi_notsent_bytes`, and `tcpi_rwnd_limited`: the time for which the peer's window was full.
_BACKLOG: Final = struct.Struct("144xI28xQ")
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
        self.has_backlog = False
        self._full_window_us = 0
        # The socket's TCP_USER_TIMEOUT, while that is lifted.
        self._lifted_ms = 0

    def is_open(self) -> bool:
        return self._identity is not None and _identity_of(self._descriptor) == self._identity

    def traffic(self) -> Traffic:
        """Only Linux counts the bytes, and only for TCP."""
        if sys.platform == "linux":
            with suppress(OSError, struct.error), _borrowed(self._descriptor) as sock:
                info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _COUNTERS.size)
                return Traffic(*_COUNTERS.unpack(info))
        return Traffic()

    def excuse_full_window(self) -> None:
        """Lift TCP_USER_TIMEOUT for as long as the server is too busy to read what has been sent.

        The option is meant for a vanished host, but also counts the time of a full window.
        """
        if sys.platform != "linux":
            return
        with suppress(OSError, struct.error), _borrowed(self._descriptor) as sock:
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BACKLOG.size)
            unsent_bytes, full_window_us = _BACKLOG.unpack(info)
            is_blocked = unsent_bytes > 0 and full_window_us > self._full_window_us
            self.has_backlog = unsent_bytes > 0
            self._full_window_us = full_window_us
            option = socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT
            if is_blocked and not self._lifted_ms:
                self._lifted_ms = sock.getsockopt(*option)
                sock.setsockopt(*option, 0)
            elif self._lifted_ms and not self.has_backlog:
                sock.setsockopt(*option, self._lifted_ms)
                self._lifted_ms = 0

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
    except OSError, ValueError:
        return None


@contextmanager
def _borrowed(descriptor: int) -> Iterator[socket.SocketType]:
    """Yield a socket object of the type that gevent does not replace."""
    sock = socket.SocketType(fileno=descriptor)
    try:
        yield sock
    finally:
        sock.detach()
