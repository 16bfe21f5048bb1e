"""A Ray cluster of simulated machines, each of which starts Ray again when that has ended."""

from __future__ import annotations

import os
import secrets
import shutil
import socket
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Self

import psutil

from raytx.loadgen.chaos.machines import SimulatedMachine
from raytx.loadgen.chaos.ray_nodes import ENVIRONMENT
from raytx.orchestrator.deploy.cluster_checks import HEALTH_CHECKS, SELF_CHECK, SELF_CHECK_MS
from raytx.orchestrator.errors import ErrorCode, IndefiniteError

# The nodes share this machine's cores: no spare workers, no measuring of the machine
_LEAN = {
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
    "REPORTER_UPDATE_INTERVAL_MS": "600000",
}
# Runs a node again and again, until it has failed to start three times in a row
_RESTART = 'failed=0; while [ $failed -lt 3 ]; do "$@" 2>>ray.log && failed=0 || ((++failed)); done'


class MachineCluster:
    """A `with` block runs the cluster.

    Args:
        size: number of nodes, the head included.

    Attributes:
        head, workers: addresses of the machines.
        address: of the GCS; every head has the same.
        environment: of Ray on the machines that boot from now on, and for commands there.
        machines: by address.
    """

    def __init__(self, size: int) -> None:
        self.head, *self.workers = (f"127.0.0.{2 + index}" for index in range(size))
        self._port = _free_port(self.head)
        self.address = f"{self.head}:{self._port}"
        inherited = {name: one for name, one in os.environ.items() if not name.startswith("RAY_")}
        recommended = HEALTH_CHECKS | {SELF_CHECK: SELF_CHECK_MS}
        checks = {f"RAY_{name}": str(value) for name, value in recommended.items()}
        self.environment = inherited | ENVIRONMENT | _LEAN | checks
        self.environment["RAY_AUTH_TOKEN"] = secrets.token_hex(32)
        self.machines: dict[str, SimulatedMachine] = {}
        self._nodes: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        self._disk = Path(tempfile.mkdtemp(prefix="raytx-m"))
        try:
            self.boot(self.head)
            with ThreadPoolExecutor() as starting:
                list(starting.map(self.boot, self.workers))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for ip in list(self.machines):
            self.kill(ip)
        shutil.rmtree(self._disk)

    def boot(self, ip: str) -> None:
        """Start a machine, and wait until it is a node.

        Raises:
            DefiniteError: E_CONFIG, see `SimulatedMachine`.
            IndefiniteError: E_UNREACHABLE.
        """
        self.machines[ip] = machine = SimulatedMachine(ip, self._disk)
        node = [sys.executable, "-m", "raytx.loadgen.chaos.ray_node", "--ip", ip]
        node += ["--temp-dir", str(self._disk), "--end-with-raylet"]
        node += ["--port", str(self._port)] if ip == self.head else ["--gcs", self.address]
        self._nodes[ip] = process = subprocess.Popen(  # noqa: S603 - this interpreter, this package
            [*machine.command(), "bash", "-c", _RESTART, "restart", *node],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            env=self.environment,
            start_new_session=True,
        )
        assert process.stdout is not None
        if not any(line.startswith(b"{") for line in process.stdout):
            last = (machine.home / "ray.log").read_text(errors="replace").strip()[-500:]
            raise IndefiniteError(ErrorCode.UNREACHABLE, f"no Ray node started at {ip}: {last}")

    def pids(self, ip: str) -> list[int]:
        """Return the processes of a machine's Ray node, actors included, as this one knows them."""
        return [one.pid for one in psutil.Process(self._nodes[ip].pid).children(recursive=True)]

    def kill(self, ip: str) -> None:
        """Kill a machine."""
        self.machines.pop(ip).kill()
        if node := self._nodes.pop(ip, None):
            node.communicate()


def _free_port(ip: str) -> int:
    """Return one below those that the kernel hands out, so it stays free while the head is away."""
    while True:
        port = 20_000 + secrets.randbelow(10_000)
        with suppress(OSError), socket.create_server((ip, port)):
            return port
