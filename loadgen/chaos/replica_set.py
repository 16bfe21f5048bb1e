"""Replicas on simulated machines, and the ways to lose the active one."""

from __future__ import annotations

import http.client
import os
import select
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from pathlib import Path

import psutil

from raytx.deploy.record import START_S_MAX, STOP_S_MAX, poll
from raytx.errors import config_error, unreachable_error
from raytx.loadgen.chaos.deploys import Releases
from raytx.loadgen.chaos.fault_plan import FaultKind
from raytx.loadgen.chaos.ray_cluster import SimulatedMachine, free_port
from raytx.storage.engines import place_at
from raytx.testing.postgres_server import PostgresServer

TAKEOVERS = (FaultKind.NODE, FaultKind.FREEZE, FaultKind.CUT, FaultKind.ROLLOUT)
# The exit code of a replica that has lost the lease.
EXIT_LOST = 3
_PROBE_S_MAX = 10.0
_READ_BYTES = 1 << 16


class SimulatedReplica(ExitStack):
    """`raytx up --listen` on a machine of its own, which ends when this stack is closed.

    The machine is cut off from the `linked` servers while `is_linked` is clear.
    """

    def __init__(self, ip: str, log: Path) -> None:
        super().__init__()
        self.ip = ip
        self.port = free_port(ip)
        self.log = log
        self.is_linked = threading.Event()
        self._frozen = list[psutil.Process]()
        self.is_linked.set()

    def start(
        self, options: Sequence[str], environment: Mapping[str, str], linked: Sequence[Path]
    ) -> None:
        # Sockets need a short path.
        disk = self.enter_context(tempfile.TemporaryDirectory(prefix="rtx"))
        self.machine = machine = SimulatedMachine(self.ip, Path(disk))
        self.callback(machine.kill)
        for directory in linked:
            self.enter_context(DatabaseLink(machine, directory, self.is_linked))
        up = [sys.executable, "-m", "raytx.cli.main", "up", "--foreground", *options]
        with self.log.open("ab") as output:
            self.process = subprocess.Popen(  # noqa: S603 - this interpreter, this package
                [*machine.command(), *up, "--listen", f"{self.ip}:{self.port}"],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=environment,
                start_new_session=True,
            )
        self.callback(self.process.wait)
        self.callback(machine.kill)
        self.callback(self.heal)

    def probe(self, path: str = "/ready", **headers: str) -> tuple[int, str]:
        """Return the status and text of a page; the status is 0 if there is no answer."""
        connection = http.client.HTTPConnection(self.ip, self.port, _PROBE_S_MAX)
        with suppress(OSError), closing(connection):
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            return response.status, response.read().decode().strip()
        return 0, ""

    def is_ready(self) -> bool:
        if (code := self.process.poll()) is not None:
            last = self.log.read_text(errors="replace")[-1_000:]
            raise unreachable_error(f"the instance on {self.ip} has exited with {code}: {last}")
        return self.probe()[0] == http.HTTPStatus.OK

    def processes(self) -> list[psutil.Process]:
        """Return the command, followed by all that it has started."""
        return list(psutil.Process(self.process.pid).children(recursive=True))

    def terminate(self) -> None:
        self.processes()[0].terminate()

    def freeze(self) -> None:
        # nsenter stops together with its child.
        self._frozen = [*self.processes(), psutil.Process(self.process.pid)]
        for process in self._frozen[:-1]:
            with suppress(psutil.NoSuchProcess):
                process.suspend()

    def heal(self) -> None:
        self.is_linked.set()
        while self._frozen:
            with suppress(psutil.NoSuchProcess):
                self._frozen.pop(0).resume()

    def exit_code(self) -> int | None:
        return poll(self.process.poll, lambda code: code is not None, STOP_S_MAX)


class ReplicaSet(ExitStack):
    """The replicas of one deployment, for a `with` block. A wait that fails raises E_UNREACHABLE.

    `folder` gets their output, and `options` are those of `raytx up`. A cut separates a replica
    from the `servers`, but neither from its clients nor from the databases of its services.
    """

    def __init__(
        self,
        url: str,
        app: str,
        folder: Path,
        options: Sequence[str] = (),
        servers: Sequence[PostgresServer] = (),
    ) -> None:
        super().__init__()
        self.place = place_at(url)
        self.releases = Releases(folder, app)
        self.members: list[SimulatedReplica] = []
        self._options = ["--data", url, "--app", self.releases.app_path, *options]
        self._folder = folder
        self._linked = [server.directory for server in servers]
        self._numbers = count()
        self._problems = list[str]()

    def start(self) -> SimulatedReplica:
        """Start a replica with the newest release, without waiting for it."""
        number = next(self._numbers)
        used = {replica.ip for replica in self.members}
        ip = next(ip for last in count(2) if (ip := f"127.0.0.{last}") not in used)
        replica = self.enter_context(SimulatedReplica(ip, self._folder / f"replica-{number}.log"))
        replica.start(self._options, self.releases.environment(os.environ), self._linked)
        self.members.append(replica)
        return replica

    def add(self, replicas: int = 1) -> None:
        """Start replicas at the same time, and wait until every member is ready."""
        for _ in range(replicas):
            self.start()
        for replica in self.members:
            _await(replica.is_ready, f"the instance on {replica.ip} has not become ready")

    def active(self) -> SimulatedReplica:
        host = record.host if (record := self.place.running()) else ""
        for replica in self.members:
            if replica.ip == host:
                return replica
        raise unreachable_error("no instance is active")

    def remove(self, replica: SimulatedReplica, exits_with: int | None = None) -> None:
        """Kill a replica's machine, after waiting for the exit code if one is expected."""
        if exits_with is not None and (code := replica.exit_code()) != exits_with:
            self._problems.append(f"{replica.log}: the exit code is {code}, not {exits_with}")
        replica.close()
        self.members.remove(replica)

    @contextmanager
    def lose_active(self, kind: FaultKind) -> Iterator[int]:
        """Yield the time of the fault once a standby has taken over; afterwards, end the fault."""
        old = self.active()
        faults = {
            FaultKind.NODE: (old.machine.kill, None),
            FaultKind.FREEZE: (old.freeze, EXIT_LOST),
            FaultKind.CUT: (old.is_linked.clear, EXIT_LOST),
            FaultKind.ROLLOUT: (old.terminate, 0),
        }
        cause, exit_code = faults[kind]
        at_ns = time.monotonic_ns()
        cause()
        _await(lambda: self.active() is not old, f"no standby has taken over after a {kind}")
        yield at_ns
        old.heal()
        self.remove(old, exit_code)

    @contextmanager
    def takeover(self, kind: FaultKind) -> Iterator[int]:
        """Like `lose_active`, with replacements. A rollout first gives the standbys new code."""
        if kind is FaultKind.ROLLOUT:
            self.releases.write_next()
            for standby in set(self.members) - {self.active()}:
                self.add()
                standby.terminate()
                self.remove(standby, 0)
        with self.lose_active(kind) as at_ns:
            yield at_ns
        self.add()

    def problems_after_down(self) -> list[str]:
        """Wait for the remaining replicas, and name all that have exited in the wrong way."""
        while self.members:
            self.remove(self.members[0], 0)
        return self._problems


def _await(is_done: Callable[[], bool], failure: str) -> None:
    if not poll(is_done, bool, START_S_MAX):
        raise unreachable_error(failure)


class DatabaseLink(ExitStack):
    """A simulated machine's link to a PostgreSQL server, which can be cut without a sign.

    It relays the Unix sockets in `directory` while `is_up` is set. The machine sees the relay in
    place of that directory, so it uses the same URL as everybody.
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
