"""A simulated machine's link to a PostgreSQL server, which can be cut without a sign."""

import os
import select
import socket
import tempfile
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

from raytx.loadgen.chaos.ray_cluster import SimulatedMachine
from raytx.orchestrator.errors import config_error

_READ_BYTES = 1 << 16


class DatabaseLink(ExitStack):
    """Relays the Unix sockets in `directory` while `is_up` is set.

    The machine sees the relay in place of that directory, so it uses the same URL as everybody.
    """

    def __init__(self, machine: SimulatedMachine, directory: Path, is_up: threading.Event) -> None:
        super().__init__()
        self._is_up = is_up
        folder = self.enter_context(tempfile.TemporaryDirectory(prefix="raytx-link"))
        for target in filter(Path.is_socket, directory.iterdir()):
            listener = self.enter_context(socket.socket(socket.AF_UNIX))
            listener.bind(f"{folder}/{target.name}")
            listener.listen()
            self.callback(listener.shutdown, socket.SHUT_RDWR)
            threading.Thread(target=self._accept, args=[listener, target], daemon=True).start()
        done = machine.run("mount", "--bind", folder, str(directory), environment=os.environ)
        if done.returncode:
            self.close()
            raise config_error(f"cannot simulate a machine's network: {done.stderr.strip()}")

    def _accept(self, listener: socket.socket, target: Path) -> None:
        with suppress(OSError):
            while True:
                client, _ = listener.accept()
                threading.Thread(target=self._relay, args=[client, target], daemon=True).start()

    def _relay(self, client: socket.socket, target: Path) -> None:
        with client, socket.socket(socket.AF_UNIX) as server, suppress(OSError):
            self._is_up.wait()
            server.connect(str(target))
            ends = {client.fileno(): (client, server), server.fileno(): (server, client)}
            poll = select.poll()
            for number in ends:
                poll.register(number, select.POLLIN)
            while True:
                source, sink = ends[poll.poll()[0][0]]
                self._is_up.wait()
                if not (data := source.recv(_READ_BYTES)):
                    return
                sink.sendall(data)
