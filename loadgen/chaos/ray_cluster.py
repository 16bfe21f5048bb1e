"""A Ray cluster of several nodes on this machine, each of which can be stopped and replaced."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import psutil

from raytx.loadgen.chaos.namespaces import SimulatedMachine
from raytx.orchestrator.deploy.supervisor.ray_head import write_private
from raytx.orchestrator.doctor.cluster import HEALTH_CHECKS, SELF_CHECK, SELF_CHECK_MS
from raytx.orchestrator.errors import ErrorCode, IndefiniteError
from raytx.orchestrator.storage.processes import ProcessId, end_all, identify

# Ray resources of nodes that may run actors with a database, and shards
STORE, SHARD = "raytx_store", "raytx_shard"
_MANY = 1_000
_STOP_S_MAX = 20.0
_STARTS_MAX = 3
# Like the Ray head's own environment, with health checks that notice a dead node in about 2 s
ENVIRONMENT = {
    "RAY_worker_niceness": "0",
    "RAY_timeout_ms_task_wait_for_death_info": "50",
    "RAY_core_worker_internal_heartbeat_ms": "50",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
    "RAY_health_check_initial_delay_ms": "5000",
    "RAY_health_check_period_ms": "500",
    "RAY_health_check_timeout_ms": "1000",
    "RAY_health_check_failure_threshold": "4",
    "RAY_AUTH_MODE": "token",
}


@dataclass(slots=True)
class RayNode:
    """A running node."""

    ip: str
    gcs: str
    raylet: ProcessId
    process: subprocess.Popen[bytes]

    def hosts(self, process: ProcessId) -> bool:
        """Return whether that process is a worker of this node: a raylet is its workers' parent."""
        with suppress(psutil.NoSuchProcess):
            return psutil.Process(process.pid).ppid() == self.raylet.pid
        return False

    def processes(self) -> list[ProcessId]:
        """Return the node's process and all its descendants."""
        try:
            tree = [
                psutil.Process(self.process.pid),
                *psutil.Process(self.process.pid).children(recursive=True),
            ]
        except psutil.NoSuchProcess:
            return []
        return [found for child in tree if (found := identify(child.pid)) is not None]


class Nodes:
    """The nodes of one cluster; the first one that is started is its head.

    Args:
        directory: a private directory with a short path, for sockets, logs and the token.
    """

    def __init__(self, directory: Path) -> None:
        self._directory, token = directory, directory / "token"
        write_private(token, secrets.token_hex(32))
        self.environment: Mapping[str, str] = (
            os.environ | ENVIRONMENT | {"RAY_AUTH_TOKEN_PATH": str(token)}
        )
        self.gcs = ""
        self._all: list[RayNode] = []

    def start(self, ip: str, resources: Sequence[str] = (), command: Sequence[str] = ()) -> RayNode:
        """Start a node and wait until it is ready.

        Args:
            ip: the node's address; every node has its own.
            resources: `STORE`, `SHARD`.
            command: prefix of its command, such as `ip netns exec NAME`.

        Raises:
            IndefiniteError: E_UNREACHABLE: several attempts failed.
        """
        arguments = [
            *command,
            sys.executable,
            "-m",
            "raytx.loadgen.chaos.ray_node",
            "--temp-dir",
            str(self._directory),
            "--ip",
            ip,
            "--gcs",
            self.gcs,
            "--resources",
            json.dumps(dict.fromkeys(resources, _MANY)),
        ]
        # Ray allows a node 30 s for its start, which a busy machine may exceed
        for _ in range(_STARTS_MAX):
            node = self._try(ip, arguments)
            if node is not None:
                self.gcs = self.gcs or node.gcs
                self._all.append(node)
                return node
        last = self._log_path(ip).read_text(errors="replace").strip().rpartition("\n")[2]
        raise IndefiniteError(ErrorCode.UNREACHABLE, f"no Ray node started at {ip}: {last}")

    def _try(self, ip: str, arguments: Sequence[str]) -> RayNode | None:
        with self._log_path(ip).open("ab") as errors:
            process = subprocess.Popen(  # noqa: S603 - this interpreter, this package
                arguments,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=dict(self.environment),
            )
        assert process.stdout is not None
        message: dict[str, Any] = json.loads(process.stdout.readline() or b"{}")
        raylet = identify(message["raylet"]) if message else None
        if raylet is None:
            _end(process)
            return None
        return RayNode(ip, message["gcs"], raylet, process)

    def _log_path(self, ip: str) -> Path:
        return self._directory / f"node-{ip}.log"

    def end(self, node: RayNode) -> None:
        """End a node and everything that is left of it."""
        self._all.remove(node)
        left = node.processes()
        _end(node.process)
        end_all(left)

    def close(self) -> None:
        """End all nodes, the head last."""
        for node in reversed(list(self._all)):
            self.end(node)


def _end(process: subprocess.Popen[bytes]) -> None:
    for pipe in (process.stdin, process.stdout):
        if pipe is not None:
            pipe.close()
    try:
        process.wait(_STOP_S_MAX)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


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
    """Return one below those that the kernel hands out, so it stays free while the head is down."""
    while True:
        port = 20_000 + secrets.randbelow(10_000)
        with suppress(OSError), socket.create_server((ip, port)):
            return port
