"""This process's connection to Ray: a private head of its own, or an existing cluster.

Deployments and clients in one process share the connection. The last of them to leave closes the
connection, but only if raytx opened it. A private head listens on loopback and on free ports, and
keeps its token, sockets and logs readable by this user only. It writes no "current cluster" file,
because that file would redirect other programs to the private head.

A private head gets a new random token of 32 bytes at every start.
"""

import fcntl
import logging
import os
import secrets
import signal
import site
import socket
import tempfile
import threading
import warnings
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import msgspec
import ray
from ray._private import services
from ray._private.authentication.http_token_authentication import get_auth_headers_if_auth_enabled
from ray._private.grpc_utils import init_grpc_channel
from ray._private.node import Node
from ray._private.parameter import RayParams
from ray._private.runtime_env.working_dir import upload_working_dir_if_needed
from ray._raylet import (  # type: ignore[attr-defined]
    DASHBOARD_AGENT_LISTEN_PORT_NAME,
    METRICS_AGENT_PORT_NAME,
    METRICS_EXPORT_PORT_NAME,
    RUNTIME_ENV_AGENT_PORT_NAME,
    AuthenticationMode,
    AuthenticationTokenLoader,
    Config,
    get_authentication_mode,
    persist_port,
)
from ray.core.generated.gcs_service_pb2 import GetClusterIdRequest
from ray.core.generated.gcs_service_pb2_grpc import NodeInfoGcsServiceStub
from ray.exceptions import RayError

from raytx.app_code.import_path import CODE_PATH
from raytx.deploy.loopback import is_loopback
from raytx.deploy.processes import ray_worker, worker_setup
from raytx.deploy.processes.child_process import python_path
from raytx.deploy.processes.fork_server import ForkServer
from raytx.deploy.processes.leftovers import processes_of_head, remove_head
from raytx.deploy.processes.ray_environment import PRELOADED_APP, changes_for_head
from raytx.deploy.processes.ray_logs import keep_logs
from raytx.deploy.record import START_S_MAX, actor_names, poll
from raytx.errors import IndefiniteError, config_error, unreachable_error
from raytx.lending import patches
from raytx.patience import stretched
from raytx.rpc.ray_calls import namespace_of
from raytx.rpc.transport import LOG_ACTOR
from raytx.storage.place import DeploymentRecord, Place
from raytx.storage.processes import ProcessId
from raytx.telemetry.prometheus import TARGETS, agents_of, scrape, write_targets
from raytx.wire.runs import of_start
from raytx.wire.statuses import ActorStatus

PROBE_S_MAX = 10.0
# After this many failed starts in a row, the error names the cause and Ray's logs are kept.
STARTS_MAX = 3
# Ray's default port. If it is taken, the next free port is used.
DASHBOARD_PORT = 8265

# The maximum length of a socket path; see unix(7).
_SOCKET_PATH_MAX = 107
# The length of /session_<date>_<time>_<microseconds>_<pid>/sockets/plasma_store.
_SESSION_SOCKET_LENGTH = 62
_BASE_LENGTH_MAX = (
    _SOCKET_PATH_MAX - _SESSION_SOCKET_LENGTH - len(f"/{ray_worker.HEAD_PREFIX}12345678")
)
_PRELOAD_APP = "raytx.deploy.processes.preload_app"
_AUTH = ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH")

# How many consecutive ports to try, starting at the preferred port.
_TRIES = 100
# The object store can be small, because it stays empty. Ray inlines every message of raytx.
OBJECT_STORE_BYTES = 100 * 1024 * 1024
# With any other address, even one on loopback, Ray's servers listen on all interfaces.
LOOPBACK = "127.0.0.1"
# The parameter for each port of Ray's agents, and the constant with the name of the port's file.
_AGENT_PORTS = {
    "metrics_agent_port": METRICS_AGENT_PORT_NAME,
    "metrics_export_port": METRICS_EXPORT_PORT_NAME,
    "dashboard_agent_listen_port": DASHBOARD_AGENT_LISTEN_PORT_NAME,
    "runtime_env_agent_port": RUNTIME_ENV_AGENT_PORT_NAME,
}
# Clients use this form of the loopback address. `ray.init` and Ray's commands would replace the
# plain form with the default route's address, on which a private head does not listen.
_LOOPBACK_MAPPED = f"[::ffff:{LOOPBACK}]"
# Ignore HTTP_PROXY, as Ray's own processes do.
_CHANNEL_OPTIONS = (("grpc.enable_http_proxy", 0),)


@dataclass(frozen=True, slots=True)
class Head:
    """The cluster that this process is connected to, at the `address` of its GCS.

    `own` means that this process started the cluster. Only private heads have `temp_dir` and
    `token_path`.
    """

    address: str
    own: bool
    temp_dir: Path | None = None
    token_path: Path | None = None
    dashboard: str = ""


class ReservedPorts:
    """Keeps ports free for a head's servers, which take several seconds to start listening."""

    def __init__(self) -> None:
        self._resources = ExitStack()

    def reserve_any(self) -> int:
        """Reserve and return a free port, so that the kernel gives it to no other socket.

        A server with SO_REUSEADDR can still listen on the port, since the reserving socket does not
        listen.
        """
        holder = self._resources.enter_context(_reusing_socket())
        holder.bind(("", 0))
        return int(holder.getsockname()[1])

    def reserve_from(self, preferred: int) -> int:
        """Return the first free port from this number up that no head has reserved, or else 0."""
        for port in range(preferred, preferred + _TRIES):
            with ExitStack() as attempt, _reusing_socket() as probe, suppress(OSError):
                # Two heads could both bind the port, but only one can bind this abstract name; see
                # unix(7).
                attempt.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0raytx-port-{port}")
                probe.bind(("127.0.0.1", port))
                self._resources.push(attempt.pop_all())
                return port
        return 0

    def release(self) -> None:
        self._resources.close()


def _reusing_socket() -> socket.socket:
    made = socket.socket()
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return made


class RayServers(Node):  # type: ignore[misc]  # Ray is untyped
    """The servers of a private head, which are a subset of the servers that `ray.init` starts.

    The autoscaler, log monitor and API server would take a third of the startup time. The API
    server, which is also the dashboard, takes longer to start than everything else. It is therefore
    started last, if at all. `raylet_started` receives the raylet's pid as soon as there is one.
    """

    def __init__(
        self,
        temp_dir: Path,
        ports: ReservedPorts,
        dashboard_port: int,
        raylet_started: Callable[[int], None],
    ) -> None:
        self._ports = ports
        self._raylet_started = raylet_started
        parameters = RayParams(
            # The CPU count also limits how many workers start at once.
            num_cpus=min(max(os.cpu_count() or 1, 2), 4),
            node_ip_address=LOOPBACK,
            # Ray would mistake any VFIO device for a TPU and query Google's metadata server about
            # it.
            resources={"TPU": 0},
            worker_path=ray_worker.__file__,
            setup_worker_path=worker_setup.__file__,
            object_store_memory=OBJECT_STORE_BYTES,
            temp_dir=str(temp_dir),
            dashboard_port=dashboard_port,
            no_monitor=True,
            include_log_monitor=False,
            **{name: ports.reserve_any() for name in _AGENT_PORTS},
        )
        super().__init__(
            parameters, head=True, shutdown_at_exit=False, spawn_reaper=True, ray_init_cluster=True
        )

    def start_ray_processes(self) -> None:
        """Start the raylet, and wait until it has registered, which Ray would do for only 30 s."""
        self._announce_agent_ports()
        super().start_ray_processes()
        self._raylet_started(self.pids()["raylet"])
        poll(lambda: self.exits() or self.get_gcs_client().get_all_node_info(), bool, START_S_MAX)
        if exits := self.exits():
            raise ChildProcessError(exits)

    def pids(self) -> dict[str, int]:
        return {name: self.all_processes[name][0].process.pid for name in ("gcs_server", "raylet")}

    def kill(self) -> None:
        """Kill the GCS first, which would otherwise tell connected programs of a crashed raylet."""
        for server in self.all_processes.get("gcs_server", ()):
            server.process.kill()
            server.process.wait()
        self.kill_all_processes(check_alive=False, allow_graceful=False, wait=True)

    def exits(self) -> str:
        """Describe the servers that have exited, or return ""."""
        return ", ".join(
            f"{name} exited with code {process.returncode}"
            for name, process in self.dead_processes()
        )

    def _announce_agent_ports(self) -> None:
        """Write the files in which the agents report their ports, so that nothing waits for them.

        The raylet aborts if a file is missing after 15 s. The monitoring agent writes its last file
        only after it has imported every module of Ray's dashboard.
        """
        for parameter, name in _AGENT_PORTS.items():
            port = getattr(self._ray_params, parameter)
            persist_port(self.get_session_dir_path(), self._node_id, name, port)

    def start_api_server(self, **_options: Any) -> None:
        self._webui_url = ""

    def start_dashboard(self) -> None:
        """Start the API server now and wait until it listens.

        Even with usage statistics off, the API server queries cloud metadata addresses to find out
        where it runs, unless `~/ray_bootstrap_config.yaml` exists. The API server therefore gets
        its own home directory that contains this file. Ray offers no argument for setting the API
        server's environment.
        """
        home = Path(self.get_session_dir_path(), "dashboard_home")
        home.mkdir(exist_ok=True)
        (home / "ray_bootstrap_config.yaml").write_text("{}")
        # Packages from `pip install --user` must still be found in the real home directory.
        variables = {"HOME": str(home), "PYTHONUSERBASE": site.getuserbase()}
        start_process = partial(services.start_ray_process, env_updates=variables)
        with patches.installed("ray._private.services:start_ray_process", start_process):
            super().start_api_server(include_dashboard=True, raise_on_failure=True)

    def _get_unused_port(self, _allocated_ports: object = None) -> int:
        """Choose a port and reserve it.

        Without a reservation, another program could take the port before the GCS binds it.
        """
        return self._ports.reserve_any()


class _Connection:
    """The process's connection and its number of users.

    `ours` means that raytx called `ray.init` and must call `ray.shutdown`. Closing `undo` stops a
    private head, removes its files, and restores the environment.
    """

    lock = threading.RLock()
    head: Head | None = None
    servers: RayServers | None = None
    users = 0
    ours = False
    undo = ExitStack()


def open_head(
    token_path: Path,
    entries: list[str],
    *,
    dashboard: bool,
    preload: Sequence[str] = (),
    app_path: str = "",
    progress: Callable[[str], None] = lambda _: None,
) -> Head:
    """Use this process's existing connection to Ray, or start a private head.

    Call this function in the main thread, because the kernel kills the head when the thread that
    started the head exits (PR_SET_PDEATHSIG). Workers import from `entries` first. Before a worker
    gets an actor, it imports the modules in `preload` and then the app. `dashboard` does not start
    the dashboard, but only reserves an address. If Ray fails to start several times, this function
    cleans up and raises E_UNREACHABLE.
    """
    with _Connection.lock:
        failures = 0
        while not ray.is_initialized():
            try:
                _start(token_path, entries, preload, app_path, dashboard=dashboard)
            except IndefiniteError as error:
                if (failures := failures + 1) == STARTS_MAX or ray.is_initialized():
                    raise
                progress(f"starting Ray again ({error.message})")
        return _use()


def start_dashboard() -> None:
    """Start the dashboard and wait until it listens (10 s or more), or raise E_UNREACHABLE."""
    servers = _Connection.servers
    if servers is not None:
        try:
            servers.start_dashboard()
        except Exception as error:
            raise unreachable_error(
                f"Ray's dashboard did not start: {first_line(error)}"
            ) from error


def join(address: str, token_path: Path | None, working_dir: str = "") -> Head:
    """Connect to a running cluster (host:port or "auto"), or reuse an existing connection.

    `token_path` is needed only for a private head, because other clusters are configured by the
    environment. Ray ships `working_dir` to this connection's tasks and actors.

    Raises:
        DefiniteError: E_CONFIG if this process is connected to another cluster.
        IndefiniteError: E_UNREACHABLE.
    """
    with _Connection.lock:
        if ray.is_initialized():
            _refuse_other(address)
        else:
            _connect(address, token_path, working_dir)
        return _use()


def leave() -> None:
    """Release this user's share of the connection.

    If raytx opened the connection, the last user closes it and stops any private head.
    """
    with _Connection.lock:
        _Connection.users -= 1
        if _Connection.users <= 0:
            if _Connection.ours:
                ray.shutdown()
            abandon()


def abandon() -> None:
    """Kill a private head without `ray.shutdown`, which would wait for a lost server."""
    with _Connection.lock:
        _Connection.head = None
        _Connection.servers = None
        _Connection.ours = False
        _Connection.undo.close()


def is_opened_by_raytx() -> bool:
    return _Connection.ours


def own_processes() -> list[ProcessId]:
    head = _Connection.head
    return processes_of_head(head.temp_dir) if head and head.temp_dir else []


def own_address() -> str:
    own = ray.get_runtime_context().get_node_id()
    return str(next(node["NodeManagerAddress"] for node in ray.nodes() if node["NodeID"] == own))


def is_own_node_alive() -> bool:
    own = ray.get_runtime_context().get_node_id()
    return any(node["Alive"] and node["NodeID"] == own for node in ray.nodes())


def scrape_nodes(timeout_s: float) -> str:
    return scrape(agents_of(ray.nodes()), get_auth_headers_if_auth_enabled({}), timeout_s)


def server_pids() -> dict[str, int]:
    """Return the pids of the private head's GCS and raylet. The cluster is lost if either exits."""
    servers = _Connection.servers
    return {} if servers is None else servers.pids()


def write_private(path: Path, text: str) -> None:
    path.unlink(missing_ok=True)
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with os.fdopen(fd, "w", encoding="utf-8") as file:
        file.write(text)


def _use() -> Head:
    # The user's own code has called `ray.init`.
    if _Connection.head is None:
        context = ray.get_runtime_context()
        _Connection.head = Head(context.gcs_address, own=False)
    _Connection.users += 1
    return _Connection.head


def _refuse_other(address: str) -> None:
    here = ray.get_runtime_context().gcs_address
    if address not in (here, "auto"):
        raise config_error(
            f"this process is connected to the Ray cluster {here}, but the deployment runs on "
            f"{address}. To run it on this program's cluster, stop it, and start it with "
            f'connect(..., address="auto") or `raytx up --address {here}`'
        )


def _start(
    token_path: Path, entries: list[str], preload: Sequence[str], app_path: str, *, dashboard: bool
) -> None:
    temp_dir = _private_directory()
    write_private(token_path, secrets.token_hex(32))
    modules = [*preload, *([_PRELOAD_APP] if app_path else [])]
    _change_environment(
        changes_for_head(os.environ)
        | {"RAY_preload_python_modules": ",".join(modules), PRELOADED_APP: app_path}
        | _authentication(token_path)
    )
    undo = _Connection.undo
    ports = ReservedPorts()
    targets = token_path.with_name(TARGETS)
    undo.callback(token_path.unlink, missing_ok=True)
    undo.callback(targets.unlink, missing_ok=True)
    undo.callback(ports.release)
    undo.callback(remove_head, temp_dir)
    # systemd-tmpfiles spares a directory that is locked; see tmpfiles.d(5).
    descriptor = os.open(temp_dir, os.O_RDONLY)
    undo.callback(os.close, descriptor)
    with suppress(OSError):
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    port = ports.reserve_from(DASHBOARD_PORT) if dashboard else 0
    try:
        with ExitStack() as stack, warnings.catch_warnings():
            # The head and its workers must inherit PYTHONPATH. Restore the variable afterwards, so
            # that other child processes do not inherit the change.
            stack.callback(_set_variables, {"PYTHONPATH": os.environ.get("PYTHONPATH")})
            os.environ["PYTHONPATH"] = python_path(entries)
            # Up to Ray 2.5x the head leaves a file open.
            warnings.simplefilter("ignore", ResourceWarning)
            fork_server = undo.enter_context(closing(ForkServer(temp_dir)))
            _Connection.servers = servers = RayServers(
                temp_dir, ports, port, partial(fork_server.start, modules=preload)
            )
            undo.callback(servers.kill)
        address = servers.gcs_address.replace(LOOPBACK, _LOOPBACK_MAPPED)
        _init(address)
        write_targets(targets, agents_of(ray.nodes()))
    except Exception as error:
        details = keep_logs(temp_dir, token_path.parent)
        abandon()
        raise unreachable_error(f"Ray did not start: {first_line(error)}{details}") from error
    _Connection.ours = True
    url = f"http://{LOOPBACK}:{port}" if port else ""
    _Connection.head = Head(
        address, own=True, temp_dir=temp_dir, token_path=token_path, dashboard=url
    )


def _connect(address: str, token_path: Path | None, working_dir: str) -> None:
    _change_environment(
        changes_for_head(os.environ) | _authentication(token_path) if token_path else {}
    )
    environment = {"working_dir": working_dir, "env_vars": {CODE_PATH: os.curdir}}
    try:
        # Check the address first, because `ray.init` retries for minutes after any failure.
        cluster_id(address)
        context = _init(address, environment if working_dir else None)
    except Exception as error:
        abandon()
        if isinstance(error, IndefiniteError):
            raise
        raise unreachable_error(
            f"Ray at {address}: {first_line(error)} (this machine must be one of its nodes)"
        ) from error
    _Connection.ours = True
    _Connection.head = Head(context.address_info["gcs_address"], own=False)


def cluster_id(address: str) -> bytes:
    """Return the id of a head's cluster. The id changes when the head loses its state.

    Raises E_UNREACHABLE, or ConnectionError if "auto" finds no cluster.
    """
    found = services.canonicalize_bootstrap_address(address)
    with init_grpc_channel(found, _CHANNEL_OPTIONS) as channel:
        try:
            ask = NodeInfoGcsServiceStub(channel).GetClusterId
            return bytes(ask(GetClusterIdRequest(), timeout=stretched(PROBE_S_MAX)).cluster_id)
        except grpc.RpcError as error:
            raise unreachable_error(f"Ray at {address} {_refusal(error)}") from None


def _refusal(error: grpc.RpcError) -> str:
    if error.code() is grpc.StatusCode.UNAUTHENTICATED:
        return (
            "requires an authentication token. Set RAY_AUTH_MODE=token, and RAY_AUTH_TOKEN_PATH "
            "to the file that contains the token (Ray's default is ~/.ray/auth_token)"
        )
    return (
        f"does not respond like the head of a cluster ({error.details()}): give the address that "
        "`ray start --head` prints"
    )


def _init(address: str, runtime_env: dict[str, Any] | None = None) -> Any:
    main = threading.current_thread() is threading.main_thread()
    before = signal.getsignal(signal.SIGTERM) if main else None
    # Ray reads this option from the environment only on import, which may have happened already.
    uv_option = "ray._private.ray_constants:RAY_ENABLE_UV_RUN_RUNTIME_ENV"
    with warnings.catch_warnings(), patches.installed(uv_option, replacement=False):
        # Hide Ray's warnings, since raytx's users cannot act on them.
        warnings.simplefilter("ignore")
        context = ray.init(
            address, log_to_driver=False, logging_level=logging.ERROR, runtime_env=runtime_env
        )
    if main and callable(before):
        # Ray replaces the SIGTERM handler, so restore the program's handler.
        signal.signal(signal.SIGTERM, before)
    return context


def _authentication(token_path: Path) -> dict[str, str | None]:
    return dict.fromkeys(_AUTH) | {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN_PATH": str(token_path)}


def _change_environment(changes: dict[str, str | None]) -> None:
    ray_worker.keep_heads_private()
    _Connection.undo.callback(_apply, {name: os.environ.get(name) for name in changes})
    _apply(changes)


def _set_variables(settings: dict[str, str | None]) -> None:
    for name, value in settings.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def _apply(settings: dict[str, str | None]) -> None:
    _set_variables(settings)
    # Ray has already read the environment on import, so make Ray read it again.
    Config.initialize("")
    AuthenticationTokenLoader.instance().reset_cache()


def _private_directory() -> Path:
    """Create a private directory (0700) whose path is short enough for sockets."""
    for base in (tempfile.gettempdir(), "/tmp", "/var/tmp", "/dev/shm"):  # noqa: S108 - mkdtemp makes it private
        if len(base) <= _BASE_LENGTH_MAX:
            with suppress(OSError):
                return Path(tempfile.mkdtemp(prefix=ray_worker.HEAD_PREFIX, dir=base))
    raise config_error(
        "no directory for Ray's sockets: set TMPDIR to a writable directory whose path is at "
        f"most {_BASE_LENGTH_MAX} characters long"
    )


def first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0] or type(error).__name__


def find_actor(namespace: str, name: str) -> Any:
    """Return the Ray handle of an actor; raises E_UNREACHABLE if it is not running."""
    # Without a connection, Ray would start a new cluster just to look for the actor.
    if not ray.is_initialized():
        raise unreachable_error(f"actor {name}: this process is not connected to Ray any more")
    try:
        return ray.get_actor(name, namespace=namespace_of(name, namespace))
    except (ValueError, RayError, ConnectionError) as error:
        raise unreachable_error(f"actor {name}: {first_line(error)}") from None


def has_actor(namespace: str, name: str) -> bool:
    """Return whether an actor is running, or whether Ray will restart the actor."""
    try:
        find_actor(namespace, name)
    except IndefiniteError:
        return False
    return True


def kill_actors(namespace: str, names: list[str]) -> None:
    if not ray.is_initialized():
        return
    for name in names:
        with suppress(ValueError, RayError, ConnectionError):
            ray.kill(ray.get_actor(name, namespace=namespace_of(name, namespace)), no_restart=True)


def kill_run(record: DeploymentRecord) -> None:
    """Kill a run's actors, and any that an interrupted reload has left."""
    kill_actors(record.namespace, actor_names(record))
    kill_other_runs(record.namespace)


def kill_other_runs(namespace: str) -> None:
    """Kill the shards and services that this run has replaced, or that were to replace it."""
    with suppress(RayError, ConnectionError):
        if not ray.is_initialized():
            return
        for actor in ray.util.list_named_actors(all_namespaces=True):
            name = actor["name"]
            found = actor["namespace"]
            if of_start(found) == of_start(namespace) and found != namespace_of(name, namespace):
                kill_actors(found, [name])


def upload_folder(folder: str) -> str:
    """Send a folder to the cluster, and return the URI that actors can use as `working_dir`."""
    # Ray accepts a local folder only for a whole job. A supervisor's job outlives its code.
    with tempfile.TemporaryDirectory() as scratch:
        found = upload_working_dir_if_needed({"working_dir": folder}, True, scratch)
    return str(found["working_dir"])


def serves_other_data(place: Place, record: DeploymentRecord) -> bool:
    """Whether a record's log is serving from other files, so that this data is only their copy."""
    try:
        asked = find_actor(record.namespace, LOG_ACTOR).status.remote()
        status = msgspec.msgpack.decode(
            ray.get(asked, timeout=stretched(PROBE_S_MAX)), type=ActorStatus
        )
    except IndefiniteError, RayError:
        return False
    return status.state == "serving" and not place.has_open_log()


def remove_actors(record: DeploymentRecord) -> None:
    """Remove the actors that a killed supervisor left on a cluster, or raise E_UNREACHABLE."""
    join(record.address, None)
    try:
        kill_run(record)
        # `kill_run` ignores errors, so check that the head was there to carry it out.
        cluster_id(record.address)
    finally:
        leave()


def exposure_warnings(address: str) -> list[str]:
    return warnings_of(address, with_token=get_authentication_mode() == AuthenticationMode.TOKEN)


def warnings_of(address: str, *, with_token: bool) -> list[str]:
    if with_token or is_loopback(address.rpartition(":")[0]):
        return []
    text = (
        f"Ray's authentication is off, and {address} is not on loopback: anyone who can reach "
        "that port can run code as this user. Start the cluster with RAY_AUTH_MODE=token, or "
        "restrict access to its ports"
    )
    return [text]
