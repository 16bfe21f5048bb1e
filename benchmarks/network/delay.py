"""A proxy on loopback that adds a delay to each round trip to a PostgreSQL server."""

import select
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

HOST: Final = "127.0.0.1"


@contextmanager
def delaying(target: Path, delay_ms: float) -> Iterator[int]:
    """Run a proxy for a Unix socket in a process of its own, and yield its port."""
    with socket.create_server((HOST, 0), backlog=256) as listener:
        arguments = map(str, (listener.fileno(), target, delay_ms))
        command = [sys.executable, "-I", __file__, *arguments]
        with subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()]):  # noqa: S603 - this file
            yield listener.getsockname()[1]


class _Proxy:
    """Holds each request for the whole round trip, which takes one timer instead of two."""

    def __init__(self, listener: socket.socket, target: str, delay_s: float) -> None:
        self._listener = listener
        self._target = target
        self._delay_s = delay_s
        self._poll = select.epoll()
        self._ends: dict[int, tuple[socket.socket, socket.socket]] = {}
        self._held: deque[tuple[float, socket.socket, bytes]] = deque()
        # A blocking send could deadlock with a server that is answering a long pipeline.
        self._unsent: dict[socket.socket, deque[bytes]] = {}

    def run(self) -> None:
        """Serve until the parent closes stdin."""
        self._poll.register(self._listener, select.EPOLLIN)
        while True:
            # Unlike epoll, select does not round its timeout up to a millisecond.
            wait_s = max(self._held[0][0] - time.monotonic(), 0) if self._held else None
            if 0 in select.select([0, self._poll.fileno()], list(self._unsent), [], wait_s)[0]:
                return
            for number, _ in self._poll.poll(0):
                if number in self._ends:
                    self._receive(*self._ends[number])
                else:
                    self._accept()
            while self._held and self._held[0][0] <= time.monotonic():
                _, sink, data = self._held.popleft()
                self._unsent.setdefault(sink, deque()).append(data)
            self._unsent = {to: rest for to, rest in self._unsent.items() if not _send(to, rest)}

    def _accept(self) -> None:
        client = self._listener.accept()[0]
        server = socket.socket(socket.AF_UNIX)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        server.connect(self._target)
        for source, sink in (client, server), (server, client):
            self._poll.register(source, select.EPOLLIN)
            self._ends[source.fileno()] = source, sink

    def _receive(self, source: socket.socket, sink: socket.socket) -> None:
        data = b""
        with suppress(OSError):
            data = source.recv(1 << 16)
        if not data:
            self._poll.unregister(source)
            del self._ends[source.fileno()]
        if sink.family is socket.AF_UNIX:
            self._held.append((time.monotonic() + self._delay_s, sink, data))
        else:
            self._unsent.setdefault(sink, deque()).append(data)


def _send(sink: socket.socket, chunks: deque[bytes]) -> bool:
    """Return False if the socket is full. An empty chunk ends the connection."""
    try:
        while chunks:
            if not chunks[0]:
                sink.shutdown(socket.SHUT_RDWR)
            chunks[0] = chunks[0][sink.send(chunks[0], socket.MSG_DONTWAIT) :]
            if not chunks[0]:
                chunks.popleft()
    except OSError as error:
        return not isinstance(error, BlockingIOError)
    return True


if __name__ == "__main__":
    _Proxy(socket.socket(fileno=int(sys.argv[1])), sys.argv[2], float(sys.argv[3]) / 1_000).run()
