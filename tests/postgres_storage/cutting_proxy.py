"""A proxy for a server's Unix socket that counts traffic, and can break a connection."""

from __future__ import annotations

import select
import socket
import socketserver
import tempfile
import threading
from contextlib import contextmanager, suppress
from typing import override

from raytx.testing.postgres_server import PORT

TO_SERVER = 0
TO_CLIENT = 1
SOCKET = f".s.PGSQL.{PORT}"
# The server ends each round trip with this message, ReadyForQuery.
READY = b"Z\0\0\0\5"


class Proxy(socketserver.ThreadingUnixStreamServer):
    daemon_threads = True

    def __init__(self, directory, target):
        super().__init__(f"{directory}/{SOCKET}", None)
        self.directory = directory
        self.target = target
        self.passed = [0, 0]
        self.cuts = 0
        self.plan = None
        self._trips = 0

    def round_trips(self, work):
        before = self._trips
        work()
        return self._trips - before

    def cut_after(self, direction, count):
        """Let a given number of bytes pass in one direction, then break that connection."""
        self.plan = direction, self.passed[direction] + count

    def measure(self, work):
        """Count the bytes that some work transfers in each direction."""
        before = list(self.passed)
        work()
        return [now - then for now, then in zip(self.passed, before, strict=True)]

    @override
    def finish_request(self, client, _address):
        with socket.socket(socket.AF_UNIX) as server, suppress(ConnectionError):
            server.connect(f"{self.target}/{SOCKET}")
            ends = [client, server]
            while True:
                direction = ends.index(select.select(ends, [], [])[0][0])
                data = ends[direction].recv(65_536)
                cut_direction, at = self.plan or (None, 0)
                is_cut = direction == cut_direction and self.passed[direction] + len(data) >= at
                if is_cut and data:
                    data = data[: at - self.passed[direction]]
                    self.plan = None
                    self.cuts += 1
                self.passed[direction] += len(data)
                self._trips += direction == TO_CLIENT and data[-6:-1] == READY
                ends[1 - direction].sendall(data)
                if is_cut or not data:
                    return


@contextmanager
def proxy_before(server):
    with tempfile.TemporaryDirectory() as directory, Proxy(directory, server.directory) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
