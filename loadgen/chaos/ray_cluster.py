"""Ray clusters on one machine, and the namespaces that separate their nodes."""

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
from typing import Self

import psutil

from raytx.doctor.cluster import HEALTH_CHECKS, SELF_CHECK, SELF_CHECK_MS
from raytx.errors import config_error, unreachable_error
from raytx.storage.processes import ProcessId, end_all, identify

# The Ray resources that mark nodes for actors with a database, and nodes for shards.
STORE = "raytx_store"
SHARD = "raytx_shard"
_STOP_S_MAX = 20.0
_STARTS_MAX = 3
# The Ray head's usual environment, plus health checks that detect a dead node in about 2 s.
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
    ip: str
    process: subprocess.Popen[bytes]
    raylet: ProcessId

    def hosts(self, process: ProcessId) -> bool:
        """Return whether the process is a worker of this node, that is, a child of its raylet."""
        with suppress(psutil.NoSuchProcess):
            return psutil.Process(process.pid).ppid() == self.raylet.pid
        return False

    def processes(self) -> list[ProcessId]:
        return _descendants(self.process)


class RayCluster:
    """The nodes of one cluster, for a `with` block; the first node that is started is the head.

    `address` is the address of the GCS. Processes that use the cluster need the variables in
    `environment`.
    """

    def __init__(self) -> None:
        inherited = {
            name: value for name, value in os.environ.items() if not name.startswith("RAY_")
        }
        self.environment = inherited | ENVIRONMENT | {"RAY_AUTH_TOKEN": secrets.token_hex(32)}
        self.address = ""
        self.nodes: dict[str, RayNode] = {}

    def __enter__(self) -> Self:
        # Sockets need a short path.
        self._directory = Path(tempfile.mkdtemp(prefix="raytx-n"))
        return self

    def __exit__(self, *_: object) -> None:
        for ip in reversed(list(self.nodes)):
            self.end(ip)
        shutil.rmtree(self._directory, ignore_errors=True)

    def start(
        self, ip: str, resources: Sequence[str] = (), command: Sequence[str] = (), **options: object
    ) -> RayNode:
        """Start a node with the command prefix `command`, and wait until it is ready.

        Raises E_UNREACHABLE if the node does not start.

        The `options` are passed to `ray_node.run`.
        """
        usual = {"directory": str(self._directory), "ip": ip, "gcs": self.address}
        options = usual | {"resources": list(resources)} | options
        node = [sys.executable, "-m", "raytx.loadgen.chaos.ray_node", json.dumps(options)]
        log = self._directory / f"node-{ip}.log"
        # Retry the start, because Ray allows a node only 30 s and a busy machine may take longer.
        for _ in range(_STARTS_MAX):
            with log.open("ab") as errors:
                process = subprocess.Popen(  # noqa: S603 - this interpreter, this package
                    [*command, *node],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=errors,
                    env=self.environment,
                    start_new_session=True,
                )
            assert process.stdout is not None
            ready = next((line for line in process.stdout if line.startswith(b"{")), None)
            if ready and (raylets := _descendants(process, "raylet")):
                self.address = self.address or json.loads(ready)["gcs"]
                self.nodes[ip] = RayNode(ip, process, raylets[0])
                return self.nodes[ip]
            _end(process)
        last = log.read_text(errors="replace").strip()[-500:]
        raise unreachable_error(f"no Ray node started at {ip}: {last}")

    def end(self, ip: str) -> None:
        _end(self.nodes.pop(ip).process)


def _descendants(process: subprocess.Popen[bytes], name: str = "") -> list[ProcessId]:
    found = []
    with suppress(psutil.NoSuchProcess):
        for child in psutil.Process(process.pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if name in ("", child.name()) and (known := identify(child.pid)):
                    found.append(known)
    return found


def _end(process: subprocess.Popen[bytes]) -> None:
    """Make a node exit by closing its stdin, then kill any processes that remain."""
    left = _descendants(process)
    with process:
        assert process.stdin is not None
        process.stdin.close()
        with suppress(subprocess.TimeoutExpired):
            process.wait(_STOP_S_MAX)
        process.kill()
    end_all(left)


class MachineCluster(RayCluster):
    """A cluster whose nodes are simulated machines. Every head has the same `address`."""

    # The nodes share this machine's cores, so disable spare workers and machine monitoring.
    _LEAN = {  # noqa: RUF012 - never changed
        "RAY_enable_worker_prestart": "0",
        "RAY_prestart_worker_first_driver": "0",
        "REPORTER_UPDATE_INTERVAL_MS": "600000",
    }
    # This script restarts a node whenever it exits, until three starts in a row have failed.
    _RESTART = 'failed=0; while [ $failed -lt 3 ]; do "$@" && failed=0 || ((++failed)); done'

    def __init__(self, size: int) -> None:
        super().__init__()
        self.head, *self.workers = (f"127.0.0.{2 + index}" for index in range(size))
        self._port = free_port(self.head)
        self.address = f"{self.head}:{self._port}"
        recommended = HEALTH_CHECKS | {SELF_CHECK: SELF_CHECK_MS}
        self.environment |= self._LEAN
        self.environment |= {f"RAY_{name}": str(value) for name, value in recommended.items()}
        self.machines: dict[str, SimulatedMachine] = {}

    def __enter__(self) -> Self:
        super().__enter__()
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
        super().__exit__()

    def boot(self, ip: str) -> None:
        self.machines[ip] = machine = SimulatedMachine(ip, self._directory)
        command = [*machine.command(), "bash", "-c", self._RESTART, "restart"]
        head = {"gcs": "", "port": self._port} if ip == self.head else {}
        self.start(ip, (), command, end_with_raylet=True, **head)

    def kill(self, ip: str) -> None:
        self.machines.pop(ip).kill()
        if ip in self.nodes:
            self.end(ip)


def free_port(ip: str) -> int:
    """Return a free port below the ephemeral range.

    No other socket is assigned such a port while the head is down.
    """
    while True:
        port = 20_000 + secrets.randbelow(10_000)
        with suppress(OSError), socket.create_server((ip, port)):
            return port


_NAMESPACES = ("--mount", "--pid", "--uts")
# The init process of a simulated machine. When this process exits, the kernel kills all other
# processes of the machine.
_BOOT = """set -e
mount -t tmpfs -o mode=700 tmpfs "$1"
cat /proc/sys/kernel/random/uuid > "$1/boot_id"
mount --bind "$1/boot_id" /proc/sys/kernel/random/boot_id
hostname "$2"
# Without this file in the home directory, Ray asks cloud providers where it is running.
echo {} > "$1/ray_bootstrap_config.yaml"
echo ready
read -r _"""


class SimulatedMachine:
    """A freshly booted machine with an empty disk, which never outlives this process.

    `ip` is the machine's loopback address and also its host name. Each machine sees its own files
    in the directory `disk`. This process can reach those files under the path `home`. Raises
    E_CONFIG if namespaces are not allowed.
    """

    def __init__(self, ip: str, disk: Path) -> None:
        self.ip = ip
        self.disk = disk
        user = ["--map-root-user"] if os.geteuid() else []
        unshare = ["env", "unshare", *user, *_NAMESPACES, "--kill-child", "--mount-proc"]
        self._process = subprocess.Popen(  # noqa: S603 - a fixed script
            [*unshare, "bash", "-c", _BOOT, "boot", str(disk), ip],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        assert self._process.stdout is not None
        if (answer := self._process.stdout.readline().strip()) != "ready":
            self._process.communicate()
            raise config_error(
                f"cannot simulate a machine ({answer}): install util-linux, and run as root or "
                "allow user namespaces"
            )
        (self._first,) = psutil.Process(self._process.pid).children()
        self.home = Path(f"/proc/{self._first.pid}/root{disk}")

    def command(self) -> tuple[str, ...]:
        user = ["--user", "--preserve-credentials"] if os.geteuid() else []
        homes = (f"HOME={self.disk}", f"TMPDIR={self.disk}", f"XDG_STATE_HOME={self.disk}/state")
        enter = ("nsenter", f"--target={self._first.pid}", *user, *_NAMESPACES)
        return (*enter, "env", f"--chdir={self.disk}", *homes)

    def run(self, *words: str, environment: Mapping[str, str]) -> subprocess.CompletedProcess[str]:
        return subprocess.run(  # noqa: S603 - the caller's own command
            [*self.command(), *words], env=environment, capture_output=True, text=True, check=False
        )

    def kill(self) -> None:
        """Kill all of the machine's processes at once and discard its disk. This is idempotent."""
        if self._process.returncode is None:
            self._first.kill()
            self._process.communicate()
