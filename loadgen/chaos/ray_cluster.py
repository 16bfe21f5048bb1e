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
from enum import StrEnum
from pathlib import Path
from typing import Self

import psutil

from raytx.doctor.cluster import HEALTH_CHECKS, SELF_CHECK, SELF_CHECK_MS
from raytx.orchestrator.errors import DefiniteError, config_error, unreachable_error
from raytx.orchestrator.storage.processes import ProcessId, end_all, identify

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


class Drop(StrEnum):
    """Which packets are dropped: those to a namespace, those from it, or both."""

    TO = "to"
    FROM = "from"
    BOTH = "both"


class Network:
    """Network namespaces 0, 1, ... behind a router that can drop packets, for a `with` block.

    The host's own network is neither reachable nor modified. `name` must be unique on the host and
    at most 8 characters long. Raises E_CONFIG if namespaces cannot be created.
    """

    _SUBNET = "10.231"

    def __init__(self, name: str, size: int) -> None:
        self._name = name
        self._size = size
        self._router = f"{name}-router"
        self._dropped: dict[int, Drop] = {}

    def __enter__(self) -> Self:
        try:
            _ip(f"netns add {self._router}")
            _ip(f"netns exec {self._router} sh -c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
            _ip(f"-n {self._router} link set lo up")
            for index in range(self._size):
                self._connect(index)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        # The links are removed with their namespaces.
        for space in (*range(self._size), "router"):
            with suppress(DefiniteError):
                _ip(f"netns del {self._name}-{space}")

    def ip(self, index: int) -> str:
        return f"{self._SUBNET}.{index}.2"

    def command(self, index: int) -> tuple[str, ...]:
        return ("ip", "netns", "exec", f"{self._name}-{index}")

    def drop(self, index: int, drop: Drop) -> None:
        self._dropped[index] = drop
        self._blackhole("add", index, drop)

    def restore(self, index: int) -> None:
        if index in self._dropped:
            self._blackhole("del", index, self._dropped.pop(index))

    def _blackhole(self, action: str, index: int, drop: Drop) -> None:
        if drop is not Drop.FROM:
            _ip(f"-n {self._router} route {action} blackhole {self.ip(index)}/32")
        if drop is not Drop.TO:
            _ip(f"-n {self._router} rule {action} from {self.ip(index)}/32 blackhole")

    def _connect(self, index: int) -> None:
        router = self._router
        gateway = f"{self._SUBNET}.{index}.1"
        space, near, far = (f"{self._name}{part}{index}" for part in "-re")
        _ip(f"netns add {space}")
        _ip(f"link add {near} netns {router} type veth peer name {far} netns {space}")
        _ip(f"-n {router} addr add {gateway}/24 dev {near}")
        _ip(f"-n {router} link set {near} up")
        _ip(f"-n {space} link set lo up")
        _ip(f"-n {space} addr add {self.ip(index)}/24 dev {far}")
        _ip(f"-n {space} link set {far} up")
        _ip(f"-n {space} route add default via {gateway}")


def _ip(words: str, *more: str) -> None:
    command = ["ip", *words.split(), *more]
    try:
        ended = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - fixed commands
    except FileNotFoundError:
        message = "partitions need the `ip` command: install iproute2"
        raise config_error(message) from None
    if ended.returncode:
        raise config_error(
            f"cannot create the network ({' '.join(command)}: {ended.stderr.strip()}): run as root"
        )
